"""The pages of the manual are named by their titles, and their commands and recipes work."""

from __future__ import annotations

import re
import shlex
import sys
from pathlib import Path

import click
import pytest

from stretto.autotune.auto import parse_strategy_or_auto
from stretto.cli import stretto
from stretto.launch import torchrun
from stretto.launch.local import run_agents

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
PAGES = [DOCS / "tutorial.md", *(p for kind in ("how-to", "explanation", "details") for p in DOCS.glob(f"{kind}/*.md"))]
TEXTS = {path: path.read_text(encoding="utf-8") for path in (ROOT / "README.md", *sorted(PAGES))}


def blocks(text: str, languages: str) -> list[str]:
    return re.findall(rf"```(?:{languages})\n(.*?)```", text, re.DOTALL)


def test_each_page_is_named_by_its_title_and_is_in_the_navigation() -> None:
    navigation = (ROOT / "mkdocs.yml").read_text(encoding="utf-8")
    for path in PAGES:
        assert TEXTS[path].partition("\n")[0].lower().replace(",", "") == f"# {path.stem.replace('-', ' ')}"
        assert f" {path.relative_to(DOCS)}\n" in navigation


def test_no_table_is_wide_and_no_line_is_long() -> None:
    for path, text in TEXTS.items():
        assert not [line for line in text.splitlines() if len(line) > 400 or line.count("|---") > 6], path


@pytest.mark.slow
def test_every_command_has_the_options_that_the_pages_give_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    shell = "".join(block for text in TEXTS.values() for block in blocks(text, "bash|console")).replace("\\\n", "")
    shell = re.sub(r"\$\{\w+:\+(.*?)\}", r"\1", shell)  # as if the variable were set
    lines = re.findall(r"^(?:\$ )?stretto (.*)", shell, re.MULTILINE)
    assert lines
    for line in lines:
        command: click.Command | None = stretto
        words = shlex.split(line.partition(" > ")[0], comments=True)
        while isinstance(command, click.Group):
            command = command.get_command(click.Context(command), words.pop(0))
        assert command is not None, line
        if command.name == "torchrun":
            torchrun.parse_arguments(words)
        else:
            command.make_context(line, words)


def test_every_strategy_in_the_pages_can_be_parsed() -> None:
    texts = {found for text in TEXTS.values() for found in re.findall(r'(?:\bstrategy[= ]|switch\()"(.*?)"', text)}
    assert texts
    for text in texts:
        assert text.startswith(("fed", "ddp")) or parse_strategy_or_auto(text)  # (federated learning; Lightning)


VALIDATED_SCRIPT = """
import sys, torch, stretto
from torch.nn import functional as F
torch.manual_seed(0)
x, y = torch.randn(101, 8), torch.randint(2, (101,))
validation_set = x[64:], y[64:]
model = torch.nn.Linear(8, 2)
agent = stretto.join()
model, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), lr=0.05), strategy=sys.argv[1])
train_loader = agent.shard((x[:64], y[:64]), batch_size=16)
agent.checkpoint("checkpoints")
{recipe}
agent.barrier()
weights = torch.load("best.pt")
x, y = validation_set
expected = F.cross_entropy(F.linear(x, weights["weight"], weights["bias"]), y).item()
print("result", epoch, best, expected)
"""


@pytest.mark.slow
@pytest.mark.network
@pytest.mark.usefixtures("forked_agents")
@pytest.mark.sampled(1, among="diloco")
@pytest.mark.parametrize("strategy", ["allreduce", "diloco(codec=int4)", "asp"])
def test_the_recipe_for_early_stopping_keeps_the_best_model_also_after_a_resume(
    strategy: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    validate, loop, *_ = blocks(TEXTS[DOCS / "how-to" / "validate-a-model.md"], "python")
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(VALIDATED_SCRIPT.format(recipe=validate + loop))
    lines = list[str]()
    for _ in range(2):  # the second run resumes, and passes through all epochs again
        assert run_agents([sys.executable, "train.py", strategy], 2, on_line=lines.append) == 0, lines
    results = [line.partition("| result ")[2] for line in lines if "| result " in line]
    assert len(results) == 4 and len(set(results)) == 1, lines
    epoch, best, of_saved_model = map(float, results[0].split())
    assert epoch < 99
    assert best == pytest.approx(of_saved_model, rel=1e-5)


LATE_RANK_0 = """
import os, time
class Late:
    def __init__(self, loader):
        self.loader, self.epoch = loader, 0
    def __iter__(self):
        self.epoch += 1
        while agent.rank == 0 and not os.path.exists(f"drawn{self.epoch}"):
            time.sleep(0.001)
        for number, batch in enumerate(self.loader, 1):
            if number == 4:
                open(f"drawn{self.epoch}", "w").close()
            yield batch
train_loader = Late(train_loader)
"""


@pytest.mark.slow
@pytest.mark.network
@pytest.mark.usefixtures("forked_agents")
def test_the_recipe_for_early_stopping_saves_also_if_rank_0_gets_no_batch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    validate, loop, *_ = blocks(TEXTS[DOCS / "how-to" / "validate-a-model.md"], "python")
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(VALIDATED_SCRIPT.format(recipe=LATE_RANK_0 + validate + loop))
    lines = list[str]()
    assert run_agents([sys.executable, "train.py", "asp"], 2, on_line=lines.append) == 0, lines
    (result,) = {line.partition("| result ")[2] for line in lines if "| result " in line}
    _, best, of_saved_model = map(float, result.split())
    assert best == pytest.approx(of_saved_model, rel=1e-5)
