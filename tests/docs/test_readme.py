"""The quick start of the README trains, as it is printed there; its figures and its translation are true."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from statistics import median

import pytest

from benchmarks.finished_runs import FinishedRuns
from benchmarks.headline import gpu_pace, train_paced
from benchmarks.headline.settings import ALONE, DDP, JOINED, SLOW, TORCHFT
from benchmarks.headline.trainings import Result, Training
from stretto.launch.local import run_agents

README = Path(__file__).parents[2] / "README.md"
BEFORE = """
import torch
from torch.nn import functional as F
from torch.utils.data import TensorDataset
torch.manual_seed(0)
x = torch.randn(640, 8)
dataset = TensorDataset(x, (x.sum(1) > 0).long())
model = torch.nn.Linear(8, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
"""
AFTER = (
    "\nprint((model(dataset.tensors[0]).argmax(1) == dataset.tensors[1]).float().mean().item() > 0.9, agent.digest())\n"
)


@pytest.mark.network
@pytest.mark.usefixtures("forked_agents")
def test_the_quick_start_trains_in_two_agents(tmp_path: Path) -> None:
    _, quick = re.findall(r"```python\n(.*?)```", README.read_text(encoding="utf-8"), re.DOTALL)
    script, said = tmp_path / "train.py", list[str]()
    script.write_text(BEFORE + quick + AFTER)
    assert run_agents([sys.executable, str(script)], 2, environ={"STRETTO_SUMMARY": "1"}, on_line=said.append) == 0
    ends = [line.partition("| ")[2] for line in said if "| True " in line]
    assert len(ends) == 2 and len(set(ends)) == 1, said
    assert any("640 samples, each exactly once in each of 5 epochs" in line for line in said)


def numbers(text: str) -> set[str]:
    return set(re.findall(r"\d+(?:[.,]\d+)*", re.sub(r"\]\(.*?\)", "", text)))


def test_each_figure_is_in_the_section_of_the_benchmarks_that_it_links_to() -> None:
    _, *sections = (README.parent / "docs" / "benchmarks.md").read_text(encoding="utf-8").split("\n## ")
    measured = {text.partition("\n")[0].lower().replace(" ", "-"): numbers(text) for text in sections}
    claims = [text for text in README.read_text(encoding="utf-8").split("\n\n") if "benchmarks.md#" in text]
    assert claims
    for claim in claims:
        (anchor,) = re.findall(r"benchmarks\.md#([\w-]+)", claim)
        assert numbers(claim) <= measured[anchor], claim


def headline_rows() -> dict[str, list[Result | None]]:
    """Return the results of each row, beginning with the script alone. Of several tries, the best loss counts."""
    trainings = FinishedRuns(README.parent / "benchmarks/headline/results/compare.jsonl", Training).all

    def best(title: str, system: str) -> Result | None:
        tries = [one.result for one in trainings if (one.setting.title, one.setting.system) == (title, system)]
        return min(tries, key=lambda result: result.loss, default=None)

    titles = {one.setting.title for one in trainings if one.setting.machines > 1}
    return {title: [best("1 host", ALONE), *(best(title, one) for one in (JOINED, DDP, TORCHFT))] for title in titles}


def test_the_benchmarks_have_the_measured_times_and_losses() -> None:
    text = (README.parent / "docs/benchmarks.md").read_text(encoding="utf-8")
    rows = headline_rows()
    assert len(rows) == 5
    for title, row in rows.items():
        cells = (f"{result.seconds:.0f} s, {result.loss:.3f}" if result else "not run" for result in row)
        assert f"| {title} | {' | '.join(cells)} |" in text


def test_the_speedups_of_shared_steps_are_the_measured_ones_and_near_their_forecasts() -> None:
    text = (README.parent / "docs/benchmarks.md").read_text(encoding="utf-8")
    trainings = FinishedRuns(README.parent / "benchmarks/headline/results/shared-steps.jsonl", Training).all
    alone = {one.setting.task: one.result.seconds for one in trainings if one.setting.system == ALONE}
    joined = [(one.result, alone[one.setting.task]) for one in trainings if one.setting.system == JOINED]
    assert len(joined) == 10
    for result, seconds in joined:
        speedup = seconds / result.seconds
        assert f"| {speedup:.2f} ({result.forecast:.2f}, {result.estimate}) |" in text
        assert [result.forecast, result.estimate] == pytest.approx([speedup] * 2, rel=0.15)


def test_the_times_of_short_steps_are_the_measured_ones() -> None:
    text = (README.parent / "docs/benchmarks.md").read_text(encoding="utf-8")
    paces = FinishedRuns(README.parent / "benchmarks/headline/results/gpu-pace.jsonl", gpu_pace.Pace).all

    def show(recipe: str, system: str, place: str) -> str:
        runs = gpu_pace.select(paces, recipe, system, place)
        shown = f"{median(run.milliseconds for run in runs):,.0f}"
        if any(gpu_pace.ONE_MACHINE in run.exchange for run in runs):
            return f"[{shown}]"
        return f"({shown})" if any(re.search("local|epochs", run.exchange) for run in runs) else shown

    for name, recipe in train_paced.RECIPES.items():
        pairs = (f"{show(name, JOINED, place)} / {show(name, DDP, place)}" for place in gpu_pace.PLACES)
        assert f"| {recipe.title} | {show(name, ALONE, gpu_pace.ONE_HOST)} | {' | '.join(pairs)} |" in text


def test_the_speedups_follow_from_the_measurements() -> None:
    trainings = FinishedRuns(README.parent / "benchmarks/headline/results/beside-ddp.jsonl", Training).all
    seconds = {(bool(x.setting.task.work), x.setting.system, x.setting.link): x.result.seconds for x in trainings}
    shown = re.findall(r"^\| (Plain loop|`Trainer`), (.*?) \| (\S+). \| (\S+). \|$", README.read_text("utf-8"), re.M)
    assert len(shown) == 4
    for name, link, *cells in shown:
        is_plain = name == "Plain loop"
        alone = seconds[is_plain, ALONE, SLOW]
        assert cells == [f"{alone / seconds[is_plain, system, link]:.1f}" for system in (JOINED, DDP)]


def test_the_counts_of_public_programs_are_those_of_their_page() -> None:
    page = (README.parent / "docs/details/joined-programs.md").read_text(encoding="utf-8")
    counts = [page.count(f"| {result}") for result in ("works |", "runs", "is refused")]
    (line,) = re.findall(r".*public programs.*", README.read_text(encoding="utf-8"))
    sharing = len(re.findall(r"\| steps \| \d", page))
    assert list(map(int, re.findall(r"\d+", line))) == [sum(counts), *counts, sharing]


def test_the_translation_has_the_same_code_links_and_numbers() -> None:
    def facts(path: Path) -> tuple[object, ...]:
        text = re.sub(r" +# .*", "", path.read_text(encoding="utf-8"))
        code = sorted(re.findall(r"```.*?```|`.*?`", text, re.DOTALL))
        return code, re.findall(r"\]\((?!README)(.*?)\)", text), numbers(text)

    assert facts(README.with_name("README.zh.md")) == facts(README)
