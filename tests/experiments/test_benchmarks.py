"""The tools that the benchmarks share: processes, turns, ratios and tables. No test depends on timing."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from click.testing import CliRunner
from support.launched_scripts import wait_until
from support.processes import check_no_child_left

from stretto.cli.bench import bench
from stretto.errors import ScriptFailed, UnknownName, UsageError
from stretto.experiments.benchmarks import allreduce, overlap, tables, training_step
from stretto.experiments.benchmarks.processes import BenchmarkGroup, find_open_mpi, run_group, why_no_mpi
from stretto.experiments.benchmarks.timing import Row, Spread, ratio, rows, spread, take_turns
from stretto.lab import Laboratory


class FakeGroup:
    """A group with one process and a second one whose times are later by ``others`` seconds."""

    def __init__(self, others: float = 0.0) -> None:
        self.others = others
        self.barriers = 0

    def barrier(self) -> None:
        self.barriers += 1

    def gather(self, values: Any) -> list[list[float]]:
        begin, end = values
        return [[begin, end], [begin + self.others, end + self.others]]


def test_contenders_take_turns_and_the_order_rotates() -> None:
    order: list[str] = []
    turns = {name: (lambda name=name: order.append(name)) for name in "ABC"}
    seconds = take_turns(FakeGroup(), turns, rounds=3, warm_up=0)
    assert "".join(order) == "ABC" + "BCA" + "CAB"
    assert {name: len(s) for name, s in seconds.items()} == {"A": 3, "B": 3, "C": 3}


def test_warm_up_rounds_are_not_counted() -> None:
    ran: list[int] = []
    seconds = take_turns(FakeGroup(), {"A": lambda: ran.append(1)}, rounds=4, warm_up=2)
    assert (len(ran), len(seconds["A"])) == (6, 4)


def test_a_turn_begins_at_a_barrier_and_preparation_is_not_measured() -> None:
    group, seen = FakeGroup(), list[tuple[str, int]]()
    take_turns(
        group,
        {"A": lambda: seen.append(("turn", group.barriers))},
        rounds=1,
        before=lambda name: seen.append(("before", group.barriers)),
        after=lambda name: seen.append(("after", group.barriers)),
        warm_up=0,
    )
    assert seen == [("before", 0), ("turn", 1), ("after", 1)]


def test_a_turn_lasts_from_the_last_begin_to_the_last_end() -> None:
    late = take_turns(FakeGroup(others=5.0), {"A": lambda: None}, rounds=1, warm_up=0)["A"][0]
    assert 0 <= late < 1  # the difference between the clocks does not count


def test_a_ratio_compares_turns_of_the_same_round() -> None:
    assert ratio([1.0, 10.0, 100.0], [2.0, 20.0, 200.0]) == Spread(0.5, 0.5, 0.5, 3)


def test_a_spread_has_median_quartiles_and_count() -> None:
    assert spread([4.0, 1.0, 3.0, 2.0, 5.0], scale=10) == Spread(30.0, 20.0, 40.0, 5)


def test_rows_have_the_median_ratios_to_the_contenders_that_were_measured() -> None:
    ours, gloo = rows(2, "16 MB", {"ours": [1.0, 1.0, 9.0], "Gloo": [4.0, 4.0, 4.0]}, ("Gloo", "Open MPI"))
    assert {name: found.median for name, found in ours.ratios.items()} == {"Gloo": 0.25} and not gloo.ratios


def test_a_page_shows_the_command_above_each_table() -> None:
    row = Row(agents=2, case="4 KB", contender="tcp", ms=spread([0.1, 0.2, 0.3]))
    section = tables.compared("All-reduce", "stretto bench allreduce", "about", [row], ("Gloo",))
    text = tables.page([section], tables.machine())
    assert (
        text.index("## All-reduce") < text.index("`stretto bench allreduce`") < text.index("| 2 | 4 KB | tcp | 0.200 ")
    )
    assert "| - |" in text  # there is no measurement of Gloo


def test_the_maximum_difference_is_found_in_every_slice() -> None:
    x = torch.zeros(3 * (1 << 18) + 5)
    y = x.clone()
    assert allreduce.max_difference(x, y) == 0
    y[-1] = 0.25
    assert allreduce.max_difference(x, y) == 0.25


def test_overlap_is_computed_for_each_round() -> None:
    seconds = {"no exchange": [1.0, 1.0], "tcp": [1.0, 1.5], "tcp alone": [0.5, 0.5]}
    assert overlap.hidden(seconds, "tcp") == Spread(0.5, 0.25, 0.75, 2)


def test_the_models_have_the_size_in_their_name() -> None:
    with torch.device("meta"):
        sizes = {name: sum(p.numel() for p in case.make().parameters()) for name, case in training_step.MODELS.items()}
    assert sizes.pop("cnn") == 421_642
    assert all(name.endswith(f"-{size / 1e6:.0f}m") for name, size in sizes.items())


def _numbers(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    for _ in range(50):
        group.barrier()
        group.gather((float(group.rank),))
        group.gather((0.0, float(group.rank)))
    group.report(group.gather((float(group.rank), options["x"])))


def test_all_processes_gather_the_same_numbers_and_the_first_reports() -> None:
    assert list(run_group(3, _numbers, {"x": 7.0})) == [[[0.0, 7.0], [1.0, 7.0], [2.0, 7.0]]]


def _one_fails(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    if group.rank == 1:
        raise RuntimeError("a wrong mean")
    group.barrier()


def test_a_process_that_fails_ends_the_benchmark_at_once(capfd: pytest.CaptureFixture[str]) -> None:
    with check_no_child_left(), pytest.raises(ScriptFailed):
        list(run_group(3, _one_fails, {}))
    assert "a wrong mean" in capfd.readouterr().err


def _pids(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    communicator = group.communicator("tcp", "tcp")
    group.report([int(pid) for (pid,) in group.gather((float(os.getpid()),))])
    time.sleep(60)
    communicator.close()


@pytest.mark.network
def test_closing_the_results_ends_all_processes() -> None:
    found = run_group(2, _pids, {}, runs=("tcp",))
    pids = next(found)
    assert all(Path(f"/proc/{pid}").exists() for pid in pids)
    found.close()
    assert not any(Path(f"/proc/{pid}").exists() for pid in pids)


def _waits(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    group.report("started")
    time.sleep(60)


def test_a_time_limit_ends_the_processes_without_an_error() -> None:
    with check_no_child_left():
        assert list(run_group(2, _waits, {}, limit=1.0)) in (["started"], [])


def _mean_of_ranks(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    agent = group.agent("run", "tcp")
    group.report([agent.mean(float(group.rank)), len(set(agent.members.hosts))])
    agent.leave()


@pytest.mark.network
@pytest.mark.skipif(
    os.geteuid() != 0 or not os.path.exists("/dev/net/tun"), reason="an emulated network needs root and /dev/net/tun"
)
def test_the_processes_join_a_run_on_emulated_hosts_again_and_again() -> None:
    with check_no_child_left(), Laboratory(2) as lab:
        for _ in range(2):
            assert list(run_group(2, _mean_of_ranks, {}, runs=("run",), lab=lab)) == [[0.5, 2]]


@pytest.mark.proof
@pytest.mark.slow
@pytest.mark.network
def test_the_benchmark_of_all_reduce_measures_all_contenders() -> None:
    section = allreduce.run([2], ["tcp", "shm"], ["4 KB"], "stretto bench allreduce", lambda line: None)
    who = {row.contender for row in section.data}
    assert {"tcp", "tcp, through the communicator", "shm, through the communicator", "Gloo"} <= who
    assert all(row.ms.count >= 20 for row in section.data)
    assert ("Open MPI" in who) == (why_no_mpi() is None)
    assert "Open MPI" in who or "not installed" in section.about


def test_the_mpirun_of_mpich_is_not_taken_for_that_of_open_mpi(tmp_path, monkeypatch):
    for name, version in {"mpich": "HYDRA build details:", "open": "mpirun (Open MPI) 5.0.11"}.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "mpirun").write_text(f"#!/bin/sh\necho '{version}'\n")
        (tmp_path / name / "mpirun").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path / "mpich"))
    monkeypatch.setattr("sys.executable", str(tmp_path / "python"))
    assert find_open_mpi() is None
    monkeypatch.setattr("sys.executable", str(tmp_path / "open/python"))
    assert find_open_mpi() == str(tmp_path / "open/mpirun")


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["allreduce", "--agents", "1"], UsageError),
        (["allreduce", "--agents", "two"], UsageError),
        (["allreduce", "--sizes", "5MB"], UnknownName),
        (["allreduce", "--link", "smh"], UnknownName),
        (["step", "--models", "transformer"], UnknownName),
        (["step", "--json", "/no/such/place.json"], UsageError),
        (["all", "--folder", "/no/such/place"], UsageError),
    ],
)
def test_invalid_options_are_refused_before_anything_starts(arguments: list[str], error: type[Exception]) -> None:
    result = CliRunner().invoke(bench, arguments)
    assert isinstance(result.exception, error)


@pytest.mark.proof
@pytest.mark.slow
@pytest.mark.network
def test_a_benchmark_writes_its_rows_as_json(tmp_path: Path) -> None:
    path = tmp_path / "found.json"
    result = CliRunner().invoke(
        bench, ["allreduce", "--agents", "2", "--link", "shm", "--sizes", "4KB", "--json", str(path)]
    )
    assert result.exit_code == 0, result.output
    found = json.loads(path.read_text())
    assert found["machine"]["cores"] >= 1
    assert {row["contender"] for row in found["section"]["data"]} >= {"shm, through the communicator", "Gloo"}


@pytest.mark.proof
@pytest.mark.slow
@pytest.mark.network
def test_ctrl_c_leaves_no_process_behind() -> None:
    command = [sys.executable, "-c", "from stretto.cli import main; main(['bench', 'allreduce', '--sizes', '100MB'])"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True) as run:
        wait_until(lambda: len(_descendants(run.pid)) > 3)  # (the first child only asks mpirun for its version)
        started = _descendants(run.pid)
        run.send_signal(signal.SIGINT)
        assert run.wait(timeout=60) != 0
    wait_until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in started))


def _descendants(pid: int) -> set[int]:
    return {process.pid for process in psutil.Process(pid).children(recursive=True)}
