"""The quick start of the README trains, as it is printed there; its figures and its translation are true."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from statistics import median

import pytest

from benchmarks.finished_runs import FinishedRuns
from benchmarks.headline import gpu_pace, time_to_loss, train_paced
from benchmarks.headline.settings import ALONE, DDP, GIGABIT, JOINED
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
    (quick,) = re.findall(r"```python\n(.*?)```", README.read_text(encoding="utf-8"), re.DOTALL)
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


def test_the_speedups_and_the_models_follow_from_the_measurements() -> None:
    paces = FinishedRuns(README.parent / "benchmarks/headline/results/gpu-pace.jsonl", gpu_pace.Pace).all
    rows = re.findall(r"^\| (.*?) \| ([\d.]+). \| ([\d.]+). \| .* \| (.*) \|$", README.read_text("utf-8"), re.M)
    expected = set()
    for name, recipe in train_paced.RECIPES.items():
        alone, joined, ddp = (gpu_pace.select(paces, name, system, GIGABIT) for system in (ALONE, JOINED, DDP))
        exchanges = " ".join(run.exchange for run in joined)
        model = "another" if "local" in exchanges else "nearly the same" if "bits" in exchanges else "same"
        usual, *others = (median(run.milliseconds for run in runs) for runs in (alone, joined, ddp))
        expected.add((recipe.title, *(f"{usual / other:.2f}" for other in others), model))
    assert set(rows) == expected


def test_the_times_to_the_same_loss_and_their_picture_are_the_measured_ones() -> None:
    folder = README.parent / "benchmarks/headline/results"
    results = FinishedRuns(folder / "time-to-loss.jsonl", time_to_loss.Result).all
    assert "\n".join(time_to_loss.list_overview(results)) in (README.parent / "docs/benchmarks.md").read_text("utf-8")
    assert time_to_loss.draw_chart(results) == (folder / "time-to-loss.svg").read_text("utf-8")


def test_the_counts_of_public_programs_are_those_of_their_page() -> None:
    page = (README.parent / "docs/details/joined-programs.md").read_text(encoding="utf-8")
    kinds = "steps", "one machine", "refused"
    counts = [len(re.findall(rf"` \S+ \| ({kind})\b", page)) for kind in kinds]
    on_request = len(re.findall(r"one machine \| [^|]* \| steps", page))
    (line,) = re.findall(r".*public programs.*", README.read_text(encoding="utf-8"))
    assert list(map(int, re.findall(r"\d+", line))) == [sum(counts), *counts, on_request]
    assert "**fails**" not in page and not re.search(r"` \S+ \| (epochs|nothing)\b", page)


def test_the_translation_has_the_same_code_links_and_numbers() -> None:
    def facts(path: Path) -> tuple[object, ...]:
        text = re.sub(r" +# .*", "", path.read_text(encoding="utf-8"))
        code = sorted(re.findall(r"```.*?```|`.*?`", text, re.DOTALL))
        return code, re.findall(r"\]\((?!README)(.*?)\)", text), numbers(text)

    assert facts(README.with_name("README.zh.md")) == facts(README)
