"""The command line: it checks its options before it starts anything, and prints errors in one line."""

from __future__ import annotations

import importlib
import io
import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from rich.table import Table
from support.jobs import PROOF, job, outcome, progress

from stretto import cli
from stretto.cli import _live_table, _output, _training_jobs
from stretto.cli.compare import canonical_text, cost_table, make_row, progress_table, without_codec
from stretto.cli.train import print_summary
from stretto.core import registry
from stretto.errors import ScriptFailed
from stretto.launch.local import LaunchOptions
from stretto.workloads import WORKLOADS
from stretto.workloads.result import Job, ProgressPipe, Result, combine, write_outcome


@pytest.fixture
def stretto(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Callable[..., tuple[int, str, str]]:
    """Runs a command in this process; returns its exit code, standard output and standard error."""
    monkeypatch.delenv("STRETTO_DATA", raising=False)

    def run(*arguments: str) -> tuple[int, str, str]:
        with pytest.raises(SystemExit) as end:
            cli.main(arguments)
        captured = capsys.readouterr()
        return int(end.value.code or 0), captured.out, captured.err

    return run


@pytest.fixture
def successful_agents(monkeypatch: pytest.MonkeyPatch) -> list[Job]:
    """Starts no processes: each agent sends a progress message and leaves a result at once. Returns the jobs."""
    jobs: list[Job] = []

    def run_agents(command: list[str], agents: int, **_: Any) -> int:
        job = msgspec.json.decode(command[-1], type=Job)
        jobs.append(job)
        news = ProgressPipe(Path(job.folder))
        for rank in range(agents):
            news.send(progress(rank=rank))
            write_outcome(Path(job.folder), outcome(rank))
        news.close()
        return 0

    monkeypatch.setattr(_training_jobs, "run_agents", run_agents)
    return jobs


def test_run_starts_a_module_as_python_does(
    stretto: Callable[..., tuple[int, str, str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[list[str]] = []
    monkeypatch.setattr("stretto.cli.run.run_agents", lambda command, *_, **__: started.append(command) or 0)
    stretto("run", "-n", "2", "-m", "project.train", "--epochs", "3")
    assert started == [[sys.executable, "-m", "project.train", "--epochs", "3"]]


@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        ("train s", ["shakespeare"]),
        ("train --strategy strea", ["streaming_diloco"]),
        ("compare fa", ["fashion-mnist"]),
        ("do", ["doctor"]),
    ],
)
def test_the_shell_completes_commands_workloads_and_strategies(
    typed: str, offered: list[str], stretto: Callable[..., tuple[int, str, str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("_STRETTO_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_WORDS", f"stretto {typed}")
    monkeypatch.setenv("COMP_CWORD", str(len(typed.split())))
    assert [line.partition(",")[2] for line in stretto()[1].splitlines()] == offered


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (["trian"], 2, "no command is named 'trian'; did you mean train"),
        (["train", "digit"], 2, "no workload is named 'digit'; did you mean digits"),
        (["train", "--model", "cn"], 2, "no model of digits is named 'cn'; did you mean cnn"),
        (["train", "--strategy", "allreduc"], 2, "no strategy is named 'allreduc'; did you mean allreduce"),
        (["train", "--link", "tpc"], 2, "no link is named 'tpc'; did you mean tcp"),
        (["train", "--agents", "0"], 2, "0 agents cannot train; give --agents 1 or more"),
        (["train", "--agents", "-3"], 2, "-3 agents cannot train"),
        (["train", "--agents", "many"], 2, "'many' is not a valid integer"),
        (["train", "--agents", "1438"], 2, "more agents than samples: 1438 agents, 1437 samples"),
        (["train", "--epochs", "0"], 2, "--epochs 0: give at least 1"),
        (["train", "--seconds", "nan"], 2, "--seconds nan: give more than 0"),
        (["train", "--target", "95"], 2, "--target 95: accuracy is from 0 to 1"),
        (["train", "--batch-size", "0"], 2, "--batch-size 0"),
        (["train", "--json", "/nowhere/r.json"], 2, "/nowhere does not exist"),
        (["train", "--json", "/"], 2, "that is a directory"),
        (["train", "mnist", "--data", "/nowhere"], 5, "/nowhere does not exist"),
        (["train", "--nonsense"], 2, "No such option"),
        (["compare", "--strategies", ";"], 2, "nothing to compare"),
        (["train", "--strategy", "allreduce(topology=native, codec=int8)"], 2, "use topology=auto with a codec"),
        (["compare", "--strategies", "allreduce; allreduc"], 2, "no strategy is named 'allreduc'"),
        (["run", "--agents", "0", __file__], 2, "0 agents"),
        (["run", "no-such-script.py"], 2, "there is no script no-such-script.py"),
        (["run", "--agentz", "4", "train.py"], 2, "--agentz"),
        (["run", "--host", "a", __file__], 2, "give --cluster FILE too"),
        (["run", "--cluster", "/nowhere.toml", __file__], 2, "cannot read /nowhere.toml"),
        (["run"], 2, "Missing argument 'SCRIPT'"),
        (["run", "--restarts", "-1", __file__], 2, "--restarts -1: give 0 or more"),
        (["run", "--min-agents", "5", __file__], 2, "--min-agents 5 of 4 agents: give 1 to 4"),
        (["train", "--min-agents", "0"], 2, "--min-agents 0 of 4 agents"),
        (["train", "--checkpoint", "a", "--checkpoint-every", "0"], 2, "--checkpoint-every 0: give more than 0"),
        (["train", "--checkpoint-every", "5"], 2, "give --checkpoint PATH too"),
    ],
)
def test_an_invalid_command_line_is_one_line_and_an_exit_code(
    stretto: Any, monkeypatch: pytest.MonkeyPatch, arguments: list[str], code: int, words: str
) -> None:
    def start_nothing(*_: Any, **__: Any) -> int:
        raise AssertionError("started agents before everything was checked")

    monkeypatch.setattr(_training_jobs, "run_agents", start_nothing)
    got, out, err = stretto(*arguments)
    assert (got, out) == (code, "")
    assert err.startswith("stretto: ") and err.count("\n") == 1 and words in err


def test_a_missing_data_file_is_named(stretto: Any, tmp_path: Path) -> None:
    code, _, err = stretto("train", "fashion-mnist", "--data", str(tmp_path))
    assert code == 5 and "lacks train-images-idx3-ubyte" in err and err.count("\n") == 1


@pytest.mark.slow
def test_the_run_command_does_not_import_torch() -> None:
    script = (
        "import sys; from stretto import cli\ntry: cli.main(['run', '--help'])\nfinally: print('torch' in sys.modules)"
    )
    answer = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert answer.stdout.endswith("False\n")


def test_help_names_every_command_without_importing_torch() -> None:
    script = "import sys; from stretto import cli\ntry: cli.main(['--help'])\nfinally: print('torch' in sys.modules)"
    answer = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert all(f"  {name} " in answer.stdout for name in cli.COMMANDS)
    assert answer.stdout.endswith("False\n")


@pytest.mark.parametrize("command", ["demo", "train", "run", "compare"])
def test_every_command_has_a_help_page(stretto: Any, command: str) -> None:
    code, out, _ = stretto(command, "--help")
    assert code == 0 and f"Usage: stretto {command}" in out and "--json" in out


def test_the_help_of_each_workload_says_what_to_type(stretto: Any) -> None:
    for name, workload in WORKLOADS.items():
        code, out, _ = stretto("train", name, "--help")
        assert code == 0 and f"stretto predict {name} {workload.examples.new}" in out
        assert (f"stretto train {name} --data {workload.examples.data}" in out) == workload.takes_data
        assert len(workload.models) == 1 or all(model in out for model in workload.models)


def test_train_computes_with_the_threads_that_the_environment_names(
    stretto: Any, successful_agents: list[Job], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", "7")
    assert stretto("train", "--agents", "2", "--epochs", "1")[0] == 0 and successful_agents[0].threads == 7


def test_train_writes_a_result_with_the_documented_keys(
    stretto: Any, successful_agents: list[Job], tmp_path: Path
) -> None:
    path = tmp_path / "r.json"
    code, out, err = stretto("train", "--agents", "2", "--epochs", "1", "--json", str(path))
    assert (code, err) == (0, "")
    assert "accuracy 90.0 %" in out and PROOF in out and "checksums of 2 agents are equal: d" in out
    result = json.loads(path.read_text())
    assert (
        (result["proof"], result["finished"], result["samples"]) == (PROOF, [0, 1], 8)
        and result["computing"] == [1.5, 1.5]
        and result["strategy"] == "allreduce"
    )
    assert {
        "workload",
        "model",
        "agents",
        "link",
        "seed",
        "samples",
        "seconds",
        "digests",
        "versions",
        "machine",
    } <= set(result)
    (job,) = successful_agents
    assert (job.batch_size, job.epochs) == (64, 1) and not Path(job.folder).exists()


def test_the_summary_of_a_tagger_has_a_row_for_each_type(capsys: pytest.CaptureFixture[str]) -> None:
    metrics = {"[bold]PER": {"F1": 0.4, "precision": 1.0, "recall": 0.25, "support": 1200}}
    print_summary(_output.console(None), combine(job(), [outcome(0, metrics_by_type=metrics)]))
    assert "precision recall F1 in the test data [bold]PER 1.0000 0.2500 0.4000 1,200" in " ".join(
        capsys.readouterr().out.split()
    )


def test_json_is_the_only_text_on_standard_output(stretto: Any, successful_agents: list[Job]) -> None:
    code, out, err = stretto("train", "--json", "-")
    assert code == 0 and json.loads(out)["agents"] == 4
    assert "accuracy" in err


def test_a_missed_target_is_a_failure_with_a_result(stretto: Any, successful_agents: list[Job]) -> None:
    code, out, err = stretto("train", "--target", "0.99", "--json", "-")
    assert code == 1 and json.loads(out)["reached"] is False
    assert "stretto: accuracy 0.900 after 2.0 s; --target 0.99 was not reached" in err


def test_the_error_of_a_failed_run_replaces_an_earlier_result(
    stretto: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(_training_jobs, "run_agents", lambda *_, **__: 0)
    (tmp_path / "result.json").write_text('{"accuracy": 0.99}')
    assert stretto("train", "--json", str(tmp_path / "result.json"))[0] == 6
    written = json.loads((tmp_path / "result.json").read_text())
    assert written.keys() == {"error", "exit_code"} and written["exit_code"] == 6
    assert "ended without a result" in written["error"]


def test_a_failing_agent_is_reported_once_and_leaves_no_folder(stretto: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    folders: list[Path] = []

    def run_agents(command: list[str], agents: int, *, on_line: Any, **_: Any) -> int:
        folders.append(Path(msgspec.json.decode(command[-1], type=Job).folder))
        on_line("1| ValueError: [bold] loss")
        raise ScriptFailed("agent 1 ended with exit code 1")

    monkeypatch.setattr(_training_jobs, "run_agents", run_agents)
    code, out, err = stretto("train")
    assert (code, err) == (6, "stretto: agent 1 ended with exit code 1\n")
    assert "1| ValueError: [bold] loss" in out
    assert not folders[0].exists()


def test_it_is_an_error_if_no_agent_leaves_a_result(stretto: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_training_jobs, "run_agents", lambda *_, **__: 0)
    code, _, err = stretto("train", "--agents", "2")
    assert code == 6 and "all 2 agents ended without a result" in err


def test_the_result_covers_agents_that_finished_and_names_the_others(
    stretto: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_agents(command: list[str], agents: int, **_: Any) -> int:
        folder = Path(msgspec.json.decode(command[-1], type=Job).folder)
        for rank in (0, 2):
            write_outcome(folder, outcome(rank))
        return 0

    monkeypatch.setattr(_training_jobs, "run_agents", run_agents)
    code, out, err = stretto("train", "--agents", "3", "--json", "-")
    assert code == 0 and json.loads(out)["agents"] == 2
    assert "the result covers 2 of 3 agents: agent 1 did not finish" in err


def test_launch_options_reach_the_launcher(stretto: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    given: list[LaunchOptions] = []

    def run_agents(command: list[str], agents: int, *, options: LaunchOptions, **_: Any) -> int:
        given.append(options)
        return 130

    monkeypatch.setattr(_training_jobs, "run_agents", run_agents)
    monkeypatch.setattr(importlib.import_module("stretto.cli.run"), "run_agents", run_agents)
    options = "--restarts", "3", "--min-agents", "2", "--checkpoint", "runs/a", "--checkpoint-every", "60"
    stretto("train", *options)
    stretto("run", *options, __file__)
    assert given == 2 * [LaunchOptions(restarts=3, min_agents=2, checkpoint="runs/a", checkpoint_every=60.0)]


def test_run_says_if_the_script_has_not_joined(stretto: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("STRETTO_TRACE", raising=False)
    for event in "", "{}\n":

        def run_agents(*_: Any, environ: dict[str, str], event: str = event, **__: Any) -> int:
            return 0 * Path(environ["STRETTO_TRACE"]).write_text(event)

        monkeypatch.setattr(importlib.import_module("stretto.cli.run"), "run_agents", run_agents)
        code, _, err = stretto("run", "--agents", "3", __file__)
        assert code == 0 and ("has not called stretto.join(), so each of 3 processes" in err) == (not event)


def test_an_interrupted_command_exits_with_130(stretto: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_training_jobs, "run_agents", lambda *_, **__: 130)
    code, _, err = stretto("train")
    assert (code, err.strip()) == (130, "stretto: interrupted")


def test_compare_interleaves_strategies_over_seeds(stretto: Any, successful_agents: list[Job]) -> None:
    code, out, _ = stretto(
        "compare", "--strategies", "allreduce; allreduce(topology=ring)", "--seeds", "2", "--json", "-"
    )
    result = json.loads(out)
    names = [row["strategy"] for row in result["rows"]]
    assert code == 0 and len(result["runs"]) == 4 and names[0] == "allreduce" and len(names) == 2
    assert [(j.strategy, j.seed) for j in successful_agents] == [(n, s) for s in (0, 1) for n in names]


def test_compare_continues_after_a_strategy_failed(
    stretto: Any, successful_agents: list[Job], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    well, page = _training_jobs.run_agents, tmp_path / "compare.html"

    def run_agents(command: list[str], agents: int, **given: Any) -> int:
        if "star" in command[-1]:
            raise ScriptFailed("agent 1 failed")
        return well(command, agents, **given)

    monkeypatch.setattr(_training_jobs, "run_agents", run_agents)
    strategies = "allreduce(topology=star); allreduce"
    code, out, err = stretto(
        "compare", "--strategies", strategies, "--against", "ddp", "--seeds", "1", "--out", str(page)
    )
    assert code == 1 and "1 of 3 runs failed" in err and "allreduce(topology=star), seed 0: failed: agent 1" in out
    assert [job.strategy for job in successful_agents] == ["allreduce", "ddp"]
    assert "agent 1 failed" in page.read_text() and "ddp</li>" in page.read_text()


def test_compare_refuses_unknown_variants_of_ddp(stretto: Any) -> None:
    assert "no peer is named 'dpp'; did you mean ddp" in stretto("compare", "--against", "dpp")[2]


def test_rows_have_the_median_and_the_range() -> None:
    job = Job(workload="digits", model="mlp", strategy="allreduce", link="auto", batch_size=1, seed=0, folder="")
    made = make_row("allreduce", [combine(job, [outcome(0, accuracy=a)]) for a in (0.7, 0.9, 0.8)])
    assert (made.accuracy.median, made.accuracy.least, made.accuracy.most) == (0.8, 0.7, 0.9)
    assert progress_table([made]).row_count == cost_table([made]).row_count == 1


def run_result(sent: int, codec_seconds: float, *, seconds: float = 1.0, ratio: int = 0) -> list[Result]:
    """Returns the result of one run of 100 steps on a network of 1 MB/s; ``sent``: bytes per step."""
    job = Job(workload="digits", model="mlp", strategy="allreduce", link="tcp", batch_size=1, seed=0, folder="")
    changes = {
        "allreduce_steps": 100,
        "seconds": seconds,
        "sent_training": 100 * sent,
        "codec_seconds": 100 * codec_seconds,
    }
    return [combine(job, [outcome(0, rate=1e6, dense=100 * ratio, coded=100 * bool(ratio), **changes)])]


@pytest.mark.parametrize(
    ("cost", "before", "seconds", "words"),
    [
        (
            0.003,
            9000,
            0.9,
            "takes 3 ms per step and saves 8 ms at 8 Mbit/s: it pays off (measured: 9 ms per step, 10",
        ),
        (0.009, 9000, 1.1, "saves 8 ms at 8 Mbit/s: slower than no compression (measured: 11 ms per step, 10 ms"),
        (
            0.003,
            9000,
            1.2,
            "saves 8 ms at 8 Mbit/s: it should pay off, but the step times contradict this (measured",
        ),
        (
            0.009,
            9000,
            0.8,
            "saves 8 ms at 8 Mbit/s: it should not pay off, but the step times contradict this (",
        ),
        (0.003, 0, 1.1, "saves nothing at 8 Mbit/s: slower than no compression"),
        (0.003, None, 1.1, "takes 3 ms per step and saves 9 ms at 8 Mbit/s: it should pay off (not measured"),
    ],
    ids=[
        "it pays off",
        "it does not pay off",
        "measured slower than estimated",
        "measured faster than estimated",
        "no traffic without the codec",
        "no runs without the codec",
    ],
)
def test_the_verdict_says_whether_a_codec_pays_off(cost: float, before: int | None, seconds: float, words: str) -> None:
    without = [] if before is None else 3 * run_result(before, 0.0)
    made = make_row("allreduce(codec=int8)", 3 * run_result(1000, cost, seconds=seconds, ratio=10), without)
    assert words in made.verdict
    assert make_row("allreduce", run_result(9000, 0.0)).verdict == ""


@pytest.mark.parametrize("seeds", [1, 2])
def test_the_verdict_of_few_seeds_is_only_an_estimate(seeds: int) -> None:
    coded, plain = run_result(1000, 0.003, seconds=0.5, ratio=10), run_result(9000, 0.0)
    verdict = make_row("allreduce(codec=int8)", seeds * coded, seeds * plain).verdict
    assert "it should pay off, but fewer than 3 seeds cannot confirm this" in verdict


def test_a_codec_is_not_said_to_pay_off_within_the_spread_of_the_seeds() -> None:
    coded = [run for seconds in (0.7, 0.8, 1.05) for run in run_result(1000, 0.003, seconds=seconds, ratio=10)]
    plain = [run for seconds in (1.0, 1.1, 1.2) for run in run_result(9000, 0.0, seconds=seconds)]
    assert "within the spread of the seeds" in make_row("allreduce(codec=int8)", coded, plain).verdict


def test_a_strategy_is_compared_with_itself_without_its_codec() -> None:
    assert without_codec("allreduce(topology=ring, codec=feedback(sign))") == "allreduce(topology=ring)"
    assert without_codec("diloco(64, codec=int8)") == canonical_text("diloco(64)")
    assert without_codec("streaming_diloco(codec=int4)") == "streaming_diloco"
    assert without_codec("delayed(allreduce(codec=int8))") == ""


@pytest.mark.parametrize("width", [80, 100])
def test_comparison_tables_do_not_truncate_names_and_numbers(width: int) -> None:
    from rich.console import Console

    paper = io.StringIO()
    made = make_row(
        "allreduce(codec=feedback(sign))", [*run_result(123456, 0.01, ratio=10), *run_result(123456, 0.02, ratio=10)]
    )
    Console(file=paper, width=width).print(progress_table([made]), cost_table([made]))
    assert "…" not in paper.getvalue() and "123.5" in paper.getvalue() and "15.00" in paper.getvalue()


def test_demo_fails_if_samples_were_not_trained(stretto: Any, successful_agents: list[Job]) -> None:
    code, out, err = stretto("demo", "--seed", "1")
    assert successful_agents[0].seed == 1
    assert code == 4 and "report this" in err  # these agents trained eight samples, not 1437 thirty times
    assert "agents are equal" in out


def test_a_terminal_gets_a_table_and_everything_else_gets_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    from rich.console import Console

    screen = Console(force_terminal=True, width=100, file=open(os.devnull, "w"))  # noqa: SIM115
    shown = _live_table.progress_view(screen, "title", 2)
    assert isinstance(shown, _live_table.LiveTable)
    shown.show(progress())
    assert shown.table().row_count == 2
    monkeypatch.setenv("TERM", "dumb")
    assert isinstance(_live_table.progress_view(Console(force_terminal=True), "title", 2), _live_table.PlainLines)
    assert isinstance(_live_table.progress_view(Console(force_terminal=False), "title", 2), _live_table.PlainLines)


def test_a_line_is_printed_when_the_accuracy_changes(capsys: pytest.CaptureFixture[str]) -> None:
    with _live_table.progress_view(_output.console(None), "digits", 2) as seen:
        for number in range(50):
            seen.show(progress(seconds=1 + number / 100, accuracy=0.5))
        seen.show(progress(rank=1))
        seen.show(progress(seconds=3.0, accuracy=0.75))
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "digits" and [("50.0 %" in li, "75.0 %" in li) for li in lines[1:]] == [
        (True, False),
        (False, True),
    ]


NAMES = ["[/b]", "[bold]x", "a [red]b[/red] c", "[link=x]", ":zap:", "a\\[b]"]


def test_brackets_and_colons_are_printed_unchanged(capsys: pytest.CaptureFixture[str]) -> None:
    """Brackets and colons are markup to Rich: a path with them ended a command, or vanished from what it said."""
    console = _output.console(None)
    table = Table("strategy", title=" ".join(NAMES))
    for name in NAMES:
        console.print(f"{name} has the curves")
        _output.printer(console)(name)
        table.add_row(name)
    console.print(table)
    out = capsys.readouterr().out
    assert [out.count(name) for name in NAMES] == [4] * len(NAMES)


def test_the_variable_no_color_turns_colours_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NO_COLOR", "1")
    console = _output.console(None)
    assert console.no_color


def test_importing_the_strategies_registers_them() -> None:
    import stretto.strategies  # noqa: F401

    assert "allreduce" in registry.names("strategy")
