"""The benchmark of step times: what it runs, what it keeps, what its page shows, and its hosts."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from benchmarks.headline import step_times
from benchmarks.headline.pinned_hosts import TokenBucketHosts
from benchmarks.headline.step_page import SEARCH, Run, Trial
from benchmarks.headline.step_recipes import RECIPES
from benchmarks.headline.step_rows import ROWS, Variant
from stretto.core.linux import has_exited
from stretto.errors import UnknownName, UsageError
from stretto.experiments.benchmarks.tables import machine

STEP_MS = {"alone": 900, "exact": 800, "int4": 400}
DDP_MS = {"PowerSGD": 1000, "float16": 800, "exact": 1600}
Measure = Callable[[str], list[Trial]]


@pytest.fixture
def measure(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Measure:
    """Runs the program with made-up times, in which buckets of 5 MB are best, and returns its trials."""
    trials = []

    def make_up(_: object, trial: Trial) -> Run:
        trials.append(trial)
        variant = trial.variant
        milliseconds = DDP_MS[variant.hook] + abs(variant.bucket_mb - 5) if variant else STEP_MS[trial.system]
        return Run(trial, milliseconds, 10.0, 0.0, (), "a command", machine())

    def run(arguments: str) -> list[Trial]:
        trials.clear()
        monkeypatch.setattr(sys, "argv", ["program", "--data=data", f"--folder={tmp_path}", *arguments.split()])
        step_times.main()
        return trials

    monkeypatch.setattr(step_times.Runner, "measure", make_up)
    return run


def test_ddp_is_searched_once_and_the_systems_then_take_turns(measure: Measure) -> None:
    trials = measure("--rows gpt-10g")
    assert [trial.system for trial in trials] == [SEARCH] * 3 + ["ddp-exact", "exact"] * 3
    assert trials[-2].variant == Variant("exact", 5)
    assert [trial.system for trial in measure("--rows gpt-10g --runs 1")] == ["ddp-exact", "exact"]
    assert len(measure("--rows gpt-10g --runs 1 --search-again")) == 5


def test_no_variant_runs_twice_in_a_repetition_or_if_the_link_rules_it_out(measure: Measure) -> None:
    trials = measure("--rows gpt-0.25g --runs 1")
    assert [trial.system for trial in trials] == [SEARCH] * 4 + ["ddp-float16", "int4"]
    assert {trial.variant.hook for trial in trials if trial.variant} == {"PowerSGD", "float16"}


def test_a_single_variant_needs_no_search(measure: Measure) -> None:
    trials = measure("--rows gpt-1g --systems ddp --hooks float16 --buckets 7 --runs 1 --steps 4")
    assert trials == [Trial("gpt-1g", "ddp", 4, Variant("float16", 7))]
    assert len(measure("--quick")) == 2


def test_a_row_replaces_its_runs_and_the_page_shows_only_what_was_measured(measure: Measure, tmp_path: Path) -> None:
    measure("--rows gpt-1*g")
    assert "| gpt-1g | the script alone" in (tmp_path / "step-times.md").read_text(encoding="utf-8")
    measure("--rows gpt-1g --systems int4 --runs 2")
    page = (tmp_path / "step-times.md").read_text(encoding="utf-8")
    assert "| gpt-10g | Stretto, exact | 0.50 | -800.0 | - | - | - | - |" in page
    assert "| gpt-1g | Stretto, 4 bits | 2 × 24 | 400 |" in page
    assert "| gpt-1g | the script alone" not in page and "mlp-10g" not in page


def test_options_that_select_nothing_are_refused(measure: Measure) -> None:
    with pytest.raises(UnknownName, match="did you mean gpt-10g"):
        measure("--rows gpt-10")
    with pytest.raises(UsageError, match="no hook for ddp-exact"):
        measure("--rows gpt-10g --hooks float16")


@pytest.mark.parametrize(
    ("name", "bits", "speedup"),
    [("paced-resnet50-1g-2hosts", 4, 1.26), ("paced-bert-1g-4hosts", 4, 0.48), ("paced-bert-10g-2hosts", 8, 1.97)],
)
def test_the_ceiling_hides_the_exchange_behind_the_backward_pass(name: str, bits: int, speedup: float) -> None:
    row = ROWS[name]
    assert RECIPES[row.recipe].pace.milliseconds[-1] / row.time_ceiling(bits) == pytest.approx(speedup, abs=0.005)


@pytest.mark.network
@pytest.mark.slow
@pytest.mark.skipif(
    os.geteuid() != 0 or not os.path.exists("/dev/net/tun") or not shutil.which("tc"),
    reason="these hosts need root, /dev/net/tun and iproute2",
)
@pytest.mark.parametrize("count", [2, 4])
def test_hosts_have_one_core_and_a_limited_link_and_end_after_an_error(count: int) -> None:
    listen = "import socket; s = socket.create_server(('', 5000)); print(flush=True); input()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with pytest.raises(KeyboardInterrupt), TokenBucketHosts(count, 250e6, 0.02) as lab:
        server = lab.start(count - 1, [sys.executable, "-c", listen], **pipes)
        server.stdout.readline()
        connect = f"import socket; socket.create_connection(('{lab.address(count - 1)}', 5000))"
        assert lab.start(0, [sys.executable, "-c", connect]).wait() == 0
        assert not any(link.received for link in lab.stats())
        assert "rate 250Mbit" in lab.start(0, ["tc", "qdisc", "show", "dev", "eth0"], **pipes).communicate()[0]
        assert len(os.sched_getaffinity(server.pid)) == 1
        raise KeyboardInterrupt
    assert has_exited(server.pid)
    server.communicate()
