"""The launcher shows a failure once, and leaves nothing running, however it ends."""

from __future__ import annotations

import math
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import psutil
import pytest
from support.launched_scripts import (
    COMMUNICATOR,
    PEER_LOST,
    RANK,
    coordinators,
    pid_writer,
    running_pids,
    script,
    wait_until,
)

from stretto.core.words import Words
from stretto.errors import DataError, ScriptFailed, UsageError
from stretto.launch.endings import Ending, save_ending
from stretto.launch.local import LaunchOptions, run_agents
from stretto.launch.output import read_message
from stretto.launch.roles import Role, RoleFile
from stretto.launch.supervisor import Supervisor
from stretto.membership.standing import Standing, save_standing

pytestmark = pytest.mark.slow


def test_every_line_is_prefixed_with_the_number_of_its_agent(capfd: pytest.CaptureFixture[str]) -> None:
    code = run_agents(
        script(RANK, "import sys; print('hello'); print('careful', file=sys.stderr); print('end', end='')"), 3
    )
    out, err = capfd.readouterr()
    assert code == 0
    assert sorted(out.splitlines()) == sorted(f"{r}| {word}" for r in range(3) for word in ("hello", "end"))
    assert sorted(err.splitlines()) == [f"{r}| careful" for r in range(3)]


def test_a_single_agent_writes_to_the_launchers_output_itself(capfd: pytest.CaptureFixture[str]) -> None:
    assert run_agents(script("print('hello')"), 1) == 0
    assert capfd.readouterr().out == "hello\n"


def test_agents_get_their_identity_from_the_environment(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    names = "STRETTO_SIZE", "STRETTO_LOCAL_RANK", "STRETTO_COORDINATOR", "STRETTO_LINK", "OMP_NUM_THREADS"
    tell = f"print(*(os.environ[name] for name in {names}), len(os.environ['STRETTO_SECRET']))"
    run_agents(
        script(RANK, tell),
        2,
        first_rank=2,
        size=6,
        coordinator="10.0.0.1:29400",
        secret="s" * 32,
        link="tcp",
    )
    out = capfd.readouterr().out
    assert sorted(out.splitlines()) == ["2| 6 0 10.0.0.1:29400 tcp 1 32", "3| 6 1 10.0.0.1:29400 tcp 1 32"]


def test_a_failure_is_shown_once_with_its_agent_and_ends_the_others(capfd: pytest.CaptureFixture[str]) -> None:
    fail = "import time\nif rank == 1: raise ValueError('the cause')\ntime.sleep(600)\n"
    with pytest.raises(ScriptFailed, match="agent 1 ended with exit code 1"):
        run_agents(script(RANK, fail), 4)
    err = capfd.readouterr().err
    assert err.count("Traceback") == 1 and "1| ValueError: the cause" in err
    assert err.startswith("stretto: agent 1 failed: ValueError: the cause\n")
    assert "agents 0, 2, 3 ended because agent 1 failed" in err


def test_an_error_of_stretto_is_shown_with_the_scripts_own_lines_only(
    capfd: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    path = tmp_path / "train.py"
    path.write_text("import stretto\n\n\nstretto.parse('allreduc', 'strategy')\n", encoding="utf-8")
    with pytest.raises(ScriptFailed):
        run_agents([sys.executable, str(path)], 2)
    lines = capfd.readouterr().err.splitlines()
    assert "failed: UnknownName: no strategy is named 'allreduc'" in lines[0]
    assert [line for line in lines if "File" in line] == [f'{lines[1][0]}|   File "{path}", line 4, in <module>']


def test_a_traceback_that_all_agents_have_is_shown_once(capfd: pytest.CaptureFixture[str]) -> None:
    log = "import traceback\ntry: raise KeyError('harmless')\nexcept KeyError: traceback.print_exc()\n"
    assert run_agents(script(log), 3) == 0
    err = capfd.readouterr().err
    assert err.count("Traceback") == 1 and err.count("KeyError: 'harmless' (traceback as above)") == 2


def test_a_finished_agent_is_not_reported_as_ended_by_a_failure(
    capfd: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    """Agent 0 finishes just when it would be ended; agent 2 would run on."""
    act = (
        "import signal\nif rank == 0: signal.signal(signal.SIGTERM, lambda *_: os._exit(0))\n"
        f"open({str(tmp_path)!r} + f'/ready-{{rank}}', 'w').close()\n"
        f"while len(os.listdir({str(tmp_path)!r})) < 3: pass\n"
        "if rank == 1: raise ValueError('the cause')\nimport time; time.sleep(600)\n"
    )
    with pytest.raises(ScriptFailed, match="agent 1 ended"):
        run_agents(script(RANK, act), 3)
    assert "stretto: agent 2 ended because agent 1 failed" in capfd.readouterr().err.splitlines()


def test_the_traceback_of_a_joined_command_is_shown_although_another_machine_exits_first(tmp_path: Path) -> None:
    gate, said = str(tmp_path / "gate"), list[str]()
    cause = "import time, traceback\ntry: raise ValueError('the cause')\nexcept ValueError: traceback.print_exc()\n"
    first = f"import os, time\nwhile not os.path.exists({gate!r}): time.sleep(0.01)\nos._exit(1)"
    with Supervisor(lambda line, _: said.append(line), piped=True, restarts=0, runs_commands=True) as run:
        run.start(0, script(first), {"STRETTO_STATE": str(run.folder)})
        run.start(1, script(f"{cause}open({gate!r}, 'w').close(); time.sleep(600)"), {"STRETTO_STATE": str(run.folder)})
        with pytest.raises(ScriptFailed):
            run.wait()
    assert "1| ValueError: the cause" in said


@pytest.mark.parametrize("first", [0, 1])
def test_the_leader_explains_an_error_of_all_commands_whichever_machine_exits_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first: int
) -> None:
    """Machine 0 is the leader. The traceback of a third machine would only repeat the error."""
    monkeypatch.setattr("stretto.launch.process_poller._HOLD_SECONDS", math.inf)
    said = list[str]()
    with Supervisor(
        lambda line, _: said.append(line), piped=True, restarts=0, runs_commands=True, set_aside=lambda *_: None
    ) as run:
        for machine in range(3):
            fail = (
                "import os, sys, time, traceback\n"
                f"try: raise ValueError('a bug on {machine}')\nexcept ValueError: traceback.print_exc()\n"
                f"if {machine == 0}: print('stretto: what to do next', file=sys.stderr, flush=True)\n"
                f"open({str(tmp_path / str(machine))!r}, 'w').close()\n"
                f"while {machine != first} or len(os.listdir({str(tmp_path)!r})) < 3: time.sleep(0.01)\n"
                "os._exit(1)"
            )
            run.start(machine, script(fail), {"STRETTO_STATE": str(run.folder)})
            RoleFile(run.folder, machine).save(Role(is_shown=machine == 0))
        with pytest.raises(ScriptFailed):
            run.wait()
    assert said.count("0| stretto: what to do next") == said.count("0| ValueError: a bug on 0") == 1
    assert "2| ValueError: a bug on 2" not in said


def test_consequences_of_a_failure_in_other_agents_are_not_shown(
    capfd: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The others fail first, as they do if the cause takes its time to exit."""
    monkeypatch.setattr("stretto.launch.supervisor._CAUSE_SECONDS", 20.0)
    gate = tmp_path / "gate"
    fail = (
        f"import time, os.path\ngate = {str(gate)!r}\n"
        "if rank == 1:\n    try: raise ValueError('the cause')\n    finally: open(gate, 'w').close(); time.sleep(0.4)\n"
        "while not os.path.exists(gate): time.sleep(0.01)\n"
        "raise PeerLost('agent 1 left')\n"
    )
    with pytest.raises(ScriptFailed, match="agent 1 ended"):
        run_agents(script(RANK, PEER_LOST, fail), 3)
    err = capfd.readouterr().err
    assert err.count("Traceback") == 1 and "the cause" in err and "PeerLost" not in err
    assert "agents 0, 2 ended because agent 1 failed" in err


def test_if_all_agents_lost_each_other_one_traceback_is_shown(capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(ScriptFailed):
        run_agents(script(RANK, PEER_LOST, "raise PeerLost('the network is gone')"), 3)
    err = capfd.readouterr().err
    assert err.count("Traceback") == 1 and "because" not in err


def test_a_traceback_that_was_caught_and_logged_is_shown(capfd: pytest.CaptureFixture[str]) -> None:
    log = "import traceback\ntry: raise KeyError('harmless')\nexcept KeyError: traceback.print_exc()\n"
    assert run_agents(script(RANK, log), 2) == 0
    assert capfd.readouterr().err.count("KeyError: 'harmless'") == 2


def test_an_agent_killed_from_outside_is_named_with_its_signal() -> None:
    with pytest.raises(
        ScriptFailed,
        match="agent 0 was killed by SIGKILL; start the run again, and check whether the machine ran out of m",
    ):
        run_agents(script(RANK, "import signal\nos.kill(os.getpid(), signal.SIGKILL)"), 1)


def test_a_failure_also_ends_child_processes_of_all_agents(tmp_path: Path) -> None:
    fail = (
        "import time, os.path\n"
        f"while not all(os.path.exists(f'{tmp_path}/{{r}}') for r in range(3)): time.sleep(0.01)\n"
        "if rank == 2: sys.exit(3)\ntime.sleep(600)\n"
    )
    with pytest.raises(ScriptFailed, match="agent 2 ended with exit code 3"):
        run_agents(script(RANK, COMMUNICATOR, pid_writer(tmp_path), fail), 3)
    wait_until(lambda: running_pids(tmp_path) == [])


def test_agents_that_ignore_sigterm_are_killed(tmp_path: Path) -> None:
    deaf = "import signal, time\nsignal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
    fail = (
        f"import os.path\nwhile not all(os.path.exists(f'{tmp_path}/{{r}}') for r in range(2)): time.sleep(0.01)\n"
        "if rank == 0: sys.exit(1)\ntime.sleep(600)\n"
    )
    with pytest.raises(ScriptFailed):
        run_agents(script(RANK, deaf, COMMUNICATOR, pid_writer(tmp_path), fail), 2)
    wait_until(lambda: running_pids(tmp_path) == [])


def test_the_communicator_of_a_finished_agent_may_run_on_for_a_moment(capfd: pytest.CaptureFixture[str]) -> None:
    communicator = "import subprocess; subprocess.Popen(['/bin/sh', '-c', 'sleep 0.3; echo goodbye'])"
    assert run_agents(script(communicator), 2) == 0
    assert sorted(capfd.readouterr().out.splitlines()) == ["0| goodbye", "1| goodbye"]


def test_child_processes_left_by_finished_agents_are_killed(tmp_path: Path) -> None:
    assert run_agents(script(RANK, COMMUNICATOR, pid_writer(tmp_path)), 2) == 0
    wait_until(lambda: running_pids(tmp_path) == [])


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_a_signal_ends_all_agents_and_sets_the_exit_code(tmp_path: Path, number: int, code: int) -> None:
    """The signal goes to this process, whose main thread is the launcher. Before it comes a signal that is meant for
    scripts.
    """
    command = script(RANK, COMMUNICATOR, pid_writer(tmp_path), "import time; time.sleep(600)")

    def interrupt() -> None:
        wait_until(lambda: len(list(tmp_path.glob("[0-9]*"))) == 3)
        os.kill(os.getpid(), signal.SIGUSR1)
        os.kill(os.getpid(), number)

    other = threading.Thread(target=interrupt)
    other.start()
    assert run_agents(command, 3) == code
    other.join()
    wait_until(lambda: running_pids(tmp_path) == [])


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_no_agent_outlives_the_launcher(tmp_path: Path, number: int) -> None:
    """The signal goes to the launcher's whole process group: Ctrl-C, or ``kill -9``."""
    agent = tmp_path / "agent.py"
    agent.write_text(RANK + COMMUNICATOR + pid_writer(tmp_path) + "import time; time.sleep(600)\n")
    launcher = "import sys; from stretto.launch.local import run_agents; sys.exit(run_agents(sys.argv[1:], 3))"
    process = subprocess.Popen(
        [sys.executable, "-c", launcher, sys.executable, "-I", "-S", str(agent)],
        process_group=0,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    wait_until(lambda: len(list(tmp_path.glob("[0-9]*"))) == 3)
    assert len(running_pids(tmp_path)) == 6
    (coordinator,) = coordinators()
    state = psutil.Process(running_pids(tmp_path)[0]).environ()["STRETTO_STATE"]
    assert os.path.isdir(state)
    os.killpg(process.pid, number)
    assert process.wait() == (130 if number == signal.SIGINT else -signal.SIGKILL)
    wait_until(lambda: running_pids(tmp_path) == [] and not coordinator.is_running() and not os.path.exists(state))


def test_agents_share_a_private_folder_that_is_removed_with_the_launch(tmp_path: Path) -> None:
    look = (
        "import stat; state = os.environ['STRETTO_STATE']\n"
        "print(state, oct(stat.S_IMODE(os.stat(state).st_mode)))\n"
        "open(f'{state}/vote-{rank}', 'w').close()\n"
    )
    lines: list[str] = []
    run_agents(script(RANK, look), 2, on_line=lines.append)
    (words,) = {tuple(line.split()[1:]) for line in lines}
    assert words[1] == "0o700" and not os.path.exists(words[0])


def test_fault_tolerance_options_are_passed_to_agents() -> None:
    lines: list[str] = []
    names = "STRETTO_MIN_AGENTS", "STRETTO_CHECKPOINT", "STRETTO_CHECKPOINT_EVERY"
    care = LaunchOptions(min_agents=1, checkpoint="runs/a", checkpoint_every=0.5)
    run_agents(script(f"import os; print(*map(os.environ.get, {names}))"), 1, options=care, on_line=lines.append)
    assert lines == ["0| 1 runs/a 0.5"]


def test_lines_can_be_passed_to_the_caller() -> None:
    lines: list[str] = []
    run_agents(script("import sys; print('a'); print('b', file=sys.stderr)"), 1, on_line=lines.append)
    assert sorted(lines) == ["0| a", "0| b"]


def test_an_error_in_on_line_leaves_nothing_running(tmp_path: Path) -> None:
    def refuse(line: str) -> None:
        raise RuntimeError(line)

    command = script(RANK, COMMUNICATOR, pid_writer(tmp_path), "import time; print('go', flush=True); time.sleep(600)")
    with pytest.raises(RuntimeError, match="0\\| go"):
        run_agents(command, 1, on_line=refuse)
    wait_until(lambda: running_pids(tmp_path) == [])


def test_only_the_final_state_of_a_progress_bar_is_shown(capfd: pytest.CaptureFixture[str]) -> None:
    run_agents(script("print('10%\\r50%\\r100%\\r')"), 2)
    assert sorted(capfd.readouterr().out.splitlines()) == ["0| 100%", "1| 100%"]


def test_invalid_launches_raise_usage_errors() -> None:
    with pytest.raises(UsageError, match="no program 'pyhton'"):
        run_agents(["pyhton", "train.py"], 2)
    with pytest.raises(UsageError, match="cannot start 0 agents"):
        run_agents(script("pass"), 0)
    with pytest.raises(UsageError, match=r"secret of the coordinator at 10\.0\.0\.1:29400"):
        run_agents(script("pass"), 2, coordinator="10.0.0.1:29400")


SAVES_SLOWLY = """
import signal, time
def save(*_):
    open(f"{folder}/saving-{rank}", "w").close()
    while not os.path.exists(f"{folder}/saved"): time.sleep(0.01)
    print("saved with", "its child" if communicator.poll() is None else "no child", file=sys.stderr)
    sys.exit(143)
signal.signal(signal.SIGTERM, save)
"""


@pytest.mark.parametrize("is_impatient", [False, True])
def test_a_signal_gives_agents_time_to_save_and_a_second_one_ends_them(
    tmp_path: Path, is_impatient: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("stretto.launch.supervisor._TERMINATE_SECONDS", 0.0)
    monkeypatch.setattr("stretto.launch.process_poller._LINGER_SECONDS", 0.0)
    command = script(RANK, COMMUNICATOR, SAVES_SLOWLY, pid_writer(tmp_path), "time.sleep(600)")

    def interrupt() -> None:
        wait_until(lambda: len(list(tmp_path.glob("[0-9]*"))) == 2)
        os.kill(os.getpid(), signal.SIGINT)
        wait_until(lambda: len(list(tmp_path.glob("saving-*"))) == 2)
        os.kill(os.getpid(), signal.SIGINT) if is_impatient else (tmp_path / "saved").touch()

    lines: list[str] = []
    other = threading.Thread(target=interrupt)
    other.start()
    assert run_agents(command, 2, options=LaunchOptions(checkpoint="runs/1"), on_line=lines.append) == 130
    other.join()
    assert lines[0].startswith("stretto: stopping; the agents save a checkpoint first")
    assert sorted(lines[1:]) == ([] if is_impatient else ["0| saved with its child", "1| saved with its child"])


def test_that_the_training_waits_is_not_said_if_an_error_is_the_cause(tmp_path: Path) -> None:
    act = (
        f"import sys, time\ngate = {str(tmp_path / 'gate')!r}\n"
        """waits = '{"kind": "TrainingWaits", "missing": [1]}'\n"""
        "if rank == 0: print(waits, file=open(os.environ['STRETTO_MESSAGES'], 'w'), flush=True); open(gate, 'w')\n"
        "if rank == 0: time.sleep(600)\n"
        "while not os.path.exists(gate): time.sleep(0.01)\nraise ValueError('the cause')\n"
    )
    lines: list[str] = []
    with pytest.raises(ScriptFailed):
        run_agents(script(RANK, act), 2, on_line=lines.append)
    assert lines[0] == "stretto: agent 1 failed: ValueError: the cause" and "waits" not in "".join(lines)


@pytest.mark.parametrize("is_failing", [False, True])
def test_that_the_training_waits_is_not_said_while_a_script_that_has_failed_exits(is_failing: bool) -> None:
    lines: list[str] = []
    with Supervisor(lambda line, _: lines.append(line), piped=True) as supervisor:
        supervisor.start(0, script("import time; time.sleep(600)"), {"STRETTO_STATE": str(supervisor.folder)})
        save_ending(supervisor.folder, 0, Ending(steps=3, first=0, failed=is_failing))
        supervisor._waiting_notices.append((time.monotonic() - 5, 0, "stretto: training waits for agent 0"))
        supervisor.poll()
    assert lines == ([] if is_failing else ["stretto: training waits for agent 0"])


@pytest.mark.parametrize("goes_on", [False, True])
def test_that_the_training_waits_is_said_unless_it_has_gone_on(goes_on: bool) -> None:
    lines: list[str] = []
    with Supervisor(lambda line, _: lines.append(line), piped=True) as supervisor:
        supervisor.start(0, script("pass"), {"STRETTO_STATE": str(supervisor.folder)})
        supervisor._on_line(read_message('{"kind": "TrainingWaits", "missing": [1]}', Words(), "0| "), True)
        save_standing(supervisor.folder, 0, Standing("member", 2) if goes_on else None)
        supervisor._show_waiting_notices(math.inf)
    assert lines == ([] if goes_on else ["0| stretto: training waits for agent 1 to report its progress"])


def test_an_agent_that_cannot_save_its_last_checkpoint_ends_no_other_one(tmp_path: Path) -> None:
    act = (
        f"import sys, time\ngate = {str(tmp_path / 'gate')!r}\n"
        "if rank == 1:\n"
        """    open(os.environ['STRETTO_STATE'] + '/standing-1', 'w').write('{"state": "left", "view": 1}')\n"""
        "    open(gate, 'w'); sys.exit(5)\n"
        "while not os.path.exists(gate): time.sleep(0.01)\ntime.sleep(0.3); print('model saved')\n"
    )
    lines: list[str] = []
    with pytest.raises(DataError, match="agent 1 could not save its last checkpoint"):
        run_agents(script(RANK, act), 2, on_line=lines.append)
    assert lines == ["0| model saved"]
