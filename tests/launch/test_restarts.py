"""Killed agents are restarted as long as others have the model."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from support.launched_scripts import KILL, PEER_LOST, RANK, count_starts, script, wait_until

from stretto.errors import ScriptFailed, TurnedAway
from stretto.launch.agent_process import RestartPolicy
from stretto.launch.local import LaunchOptions, run_agents
from stretto.membership.control_channel import process_state

pytestmark = pytest.mark.slow

HEARD = "def heard():\n    while not os.path.exists(f'{folder}/heard'): time.sleep(0.01)\n"
"""Defines a function for agents that waits until the launcher has printed the words given to :func:`tell_agents`."""


def tell_agents(folder: Path, words: str, lines: list[str]) -> Callable[[str], None]:
    """Return a function that records what the launcher prints, and tells the agents when it has printed ``words``."""

    def on_line(line: str) -> None:
        lines.append(line)
        if words in line:
            (folder / "heard").touch()

    return on_line


@pytest.fixture
def long_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    """No agent is started a third time before the others have done their part."""
    monkeypatch.setattr(RestartPolicy, "delay", property(lambda policy: 100.0 if policy.quick_deaths > 1 else 0.0))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT])
def test_a_killed_agent_is_restarted_with_its_number_while_others_train(tmp_path: Path, number: int) -> None:
    lines: list[str] = []
    act = f"if rank == 1 and life == 1: kill({number:d})\nif rank != 1: wait(1, 2)\nprint('life', life)\n"
    assert run_agents(script(RANK, KILL, count_starts(tmp_path), act), 3, on_line=lines.append) == 0
    name = signal.Signals(number).name
    assert lines.count(f"stretto: agent 1 was killed by {name}; restarted (1st time)") == 1
    assert sorted(line for line in lines if "| " in line) == ["0| life 1", "1| life 2", "2| life 1"]


ACTING_FAILED = "class ActingFailed(Exception): __module__ = 'stretto.errors'\n"


def test_an_agent_whose_environment_fails_is_restarted_while_others_train(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("stretto.launch.supervisor._SAME_FAULT_SECONDS", 0.0)
    lines: list[str] = []
    act = "if rank == 1 and life == 1: raise ActingFailed('the motor is stuck')\nwait(1, 2)\nprint('life', life)\n"
    assert run_agents(script(RANK, ACTING_FAILED, count_starts(tmp_path), act), 2, on_line=lines.append) == 0
    assert "1| stretto.errors.ActingFailed: the motor is stuck" in lines
    assert sorted(line for line in lines if "| life" in line) == ["0| life 1", "1| life 2"]


def test_child_processes_of_a_killed_agent_are_gone_before_its_restart(tmp_path: Path) -> None:
    """Its communicator would keep its sockets, and its number in the run."""
    communicator = "import subprocess\nif rank == 1 and life == 1: old = subprocess.Popen(['sleep', '600']).pid\n"
    tell = "if rank == 1 and life == 1: open(f'{folder}/communicator', 'w').write(str(old)); kill()\n"
    look = (
        "def alive(pid):\n"
        "    try: return open(f'/proc/{pid}/stat').read().split()[2] != 'Z'\n"
        "    except OSError: return False\n"
        "if rank == 1: print('alive' if alive(open(f'{folder}/communicator').read()) else 'gone')\nelse: wait(1, 2)\n"
    )
    lines: list[str] = []
    run_agents(script(RANK, KILL, count_starts(tmp_path), communicator, tell, look), 2, on_line=lines.append)
    assert "1| gone" in lines


def test_without_restarts_the_others_go_on_without_a_killed_agent(tmp_path: Path) -> None:
    lines: list[str] = []
    command = script(RANK, KILL, count_starts(tmp_path), HEARD, "if rank == 1: kill()\nheard()\nprint('done')\n")
    on_line = tell_agents(tmp_path, "continue without it", lines)
    assert run_agents(command, 3, options=LaunchOptions(restarts=0), on_line=on_line) == 0
    assert (
        "stretto: agent 1 was killed by SIGKILL; restarts are turned off, and the others continue without it" in lines
    )
    assert sorted(line for line in lines if "| " in line) == ["0| done", "2| done"]


@pytest.mark.usefixtures("forked_agents")
def test_agents_do_not_wait_for_one_that_died_before_it_joined(tmp_path: Path) -> None:
    script, lines = tmp_path / "train.py", list[str]()
    act = "import stretto; agent = stretto.join(); print(agent.label, 'of', agent.size); agent.leave()"
    script.write_text(f"{RANK}{KILL}if rank == 1: kill()\n{act}")
    command = [sys.executable, str(script)]
    assert run_agents(command, 3, options=LaunchOptions(restarts=0), on_line=lines.append) == 0
    assert sorted(line for line in lines if " of 2" in line) == ["0| 0 of 2", "2| 2 of 2"]


def test_an_agent_that_dies_after_every_start_is_not_restarted_any_more(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("stretto.launch.agent_process.MAX_QUICK_DEATHS", 2)
    lines: list[str] = []
    command = script(RANK, KILL, count_starts(tmp_path), HEARD, "if rank == 1: kill()\nheard()\n")
    assert run_agents(command, 2, on_line=tell_agents(tmp_path, "continue without it", lines)) == 0
    assert lines[-1].endswith("it failed 2 times in a row within 10 s of its start, and the others continue without it")


@pytest.mark.sampled(1)
@pytest.mark.usefixtures("long_delays")
@pytest.mark.parametrize("restarts", [0, None])
def test_a_run_fails_when_no_agent_is_left_that_has_the_model(tmp_path: Path, restarts: int | None) -> None:
    """The other agent is not restarted any more, or not yet."""
    on_line = tell_agents(tmp_path, "continue without it" if restarts == 0 else "(2nd time)", [])
    command = script(RANK, KILL, count_starts(tmp_path), HEARD, "if rank == 1: heard()\nkill()\n")
    with pytest.raises(ScriptFailed, match="agent 1 was killed by SIGKILL, and no remaining agent has the mod"):
        run_agents(command, 2, options=LaunchOptions(restarts=restarts), on_line=on_line)


@pytest.mark.usefixtures("long_delays")
def test_when_no_agent_is_left_all_restart_from_their_checkpoint(tmp_path: Path) -> None:
    lines: list[str] = []
    act = "if rank == 0 and life < 3: kill()\nif rank == 1 and life == 1: heard(); kill()\n"
    command = script(RANK, KILL, count_starts(tmp_path), HEARD, act, "print('end')")
    on_line = tell_agents(tmp_path, "(2nd time)", lines)
    assert run_agents(command, 2, options=LaunchOptions(checkpoint="runs/a"), on_line=on_line) == 0
    assert sorted(line for line in lines if "| " in line) == ["0| end", "1| end"]
    assert (
        "stretto: agent 1 was killed by SIGKILL, and no remaining agent has the model; "
        "all are restarted (1st time), to continue from the checkpoint runs/a"
    ) in lines


@pytest.mark.usefixtures("forked_agents")
def test_the_run_ends_if_the_last_agent_dies_before_a_restarted_one_has_the_model(tmp_path: Path) -> None:
    """Then both are running again, and would wait for each other."""
    act = """
import stretto, torch
if life > 1: wait(0, 2)
agent = stretto.join()
model = agent.prepare(torch.nn.Linear(1, 1))
model(torch.ones(1)).backward()
agent.gather(None)
if rank == 0: open(f"{folder}/heard", "w").close(); wait(1, 2)
heard(); kill()
"""
    (path := tmp_path / "train.py").write_text(f"{RANK}{KILL}{count_starts(tmp_path)}{HEARD}{act}")
    with pytest.raises(ScriptFailed, match="was killed by SIGKILL, and no remaining agent has the model"):
        run_agents([sys.executable, str(path)], 2, on_line=print)


def test_an_agent_killed_after_the_others_have_finished_is_not_restarted(tmp_path: Path) -> None:
    lines: list[str] = []

    def on_line(line: str) -> None:
        lines.append(line)
        if line.startswith("0| end "):
            wait_until(lambda: process_state(int(line.removeprefix("0| end "))) in "ZX")
            (tmp_path / "heard").touch()

    act = "if rank == 1: heard(); kill()\nprint('end', os.getpid())\n"
    assert run_agents(script(RANK, KILL, count_starts(tmp_path), HEARD, act), 2, on_line=on_line) == 0
    assert lines[-1] == "stretto: agent 1 was killed by SIGKILL; it is not restarted, because the others have finished"


@pytest.mark.usefixtures("long_delays")
def test_a_delayed_restart_is_cancelled_when_the_others_finish(tmp_path: Path) -> None:
    lines: list[str] = []
    command = script(RANK, KILL, count_starts(tmp_path), HEARD, "if rank == 1: kill()\nheard()\n")
    assert run_agents(command, 2, on_line=tell_agents(tmp_path, "(2nd time)", lines)) == 0
    assert lines[-2:] == [
        "stretto: agent 1 was killed by SIGKILL; restarted in 100 s (2nd time)",
        "stretto: agent 1 is not restarted, because the others have finished",
    ]


def test_an_agent_that_restarts_too_late_and_hangs_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("stretto.launch.supervisor._LATE_RESTART_SECONDS", 0.5)
    lines: list[str] = []
    act = "if rank == 1 and life == 1: kill()\nif rank == 1: time.sleep(600)\nwait(1, 2)\n"
    assert run_agents(script(RANK, KILL, count_starts(tmp_path), act), 2, on_line=lines.append) == 0
    assert lines[-1] == "stretto: agent 1 was restarted, but hangs without joining the others; killing it"


def test_an_agent_that_lost_the_others_is_restarted_and_the_reason_is_printed(tmp_path: Path) -> None:
    lines: list[str] = []
    act = "if rank == 1 and life == 1: raise PeerLost('nobody answers')\nif rank != 1: wait(1, 2)\n"
    assert run_agents(script(RANK, PEER_LOST, count_starts(tmp_path), act), 3, on_line=lines.append) == 0
    assert lines == ["stretto: agent 1 lost the others (PeerLost: nobody answers); restarted (1st time)"]


def test_an_agent_that_lost_the_others_may_exit_slowly(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("stretto.launch.process_poller._HOLD_SECONDS", 0.1)
    lines: list[str] = []
    slow = "import traceback\ntry: raise PeerLost('nobody answers')\nexcept PeerLost: traceback.print_exc()\n"
    act = "if rank == 1 and life == 1:\n    fail()\n    time.sleep(0.5)\n    sys.exit(1)\nif rank != 1: wait(1, 2)\n"
    define = "import sys\ndef fail():\n    " + slow.replace("\n", "\n    ") + "\n"
    run_agents(script(RANK, PEER_LOST, count_starts(tmp_path), define, act), 2, on_line=lines.append)
    assert lines[-1] == "stretto: agent 1 lost the others (PeerLost: nobody answers); restarted (1st time)"


def test_a_failure_of_a_restarted_agent_does_not_end_the_others(tmp_path: Path) -> None:
    lines: list[str] = []
    act = "if rank == 1 and life == 1: kill()\nif rank == 1 and life == 2: os.mkdir(folder)\nwait(1, 3)\n"
    assert run_agents(script(RANK, KILL, count_starts(tmp_path), act), 2, on_line=lines.append) == 0
    messages = [line for line in lines if line.startswith("stretto")]
    assert messages == [
        "stretto: agent 1 was killed by SIGKILL; restarted (1st time)",
        "stretto: agent 1 ended with exit code 1; restarted in 1 s (2nd time)",
    ]
    assert sum("FileExistsError" in line for line in lines) == 1


STAND = """
def stand(state):
    open(f"{os.environ['STRETTO_STATE']}/standing-{rank}", "w").write('{"state": "%s", "view": 1}' % state)
"""


@pytest.mark.parametrize("last_code", [0, TurnedAway.exit_code])
def test_a_run_fails_if_a_restarted_agent_fails_after_it_has_trained_and_never_succeeds(
    tmp_path: Path, last_code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RestartPolicy, "delay", 0.0)
    act = f"""
if rank == 0 and life == 1: kill()
if rank == 0 and life == 2: stand("member"); raise OSError("the disk is full")
if rank == 0: os._exit({last_code})
wait(0, 3)
"""
    command = script(RANK, KILL, STAND, count_starts(tmp_path), act)
    if last_code:
        with pytest.raises(ScriptFailed, match="the script of agent 0 failed: OSError: the disk is full"):
            run_agents(command, 2, on_line=print)
    else:
        assert run_agents(command, 2, on_line=print) == 0


@pytest.mark.parametrize(
    "act",
    [
        "if life > 1: time.sleep(600)\n"
        "stand('member'); open(f'{folder}/life-{rank}-joined', 'w').close(); wait(1, 'joined')\n"
        "wait(0, 1 + rank); stand('left'); os._exit(143)",
        "if life == 1: wait(0, 1 + rank); kill()\nwait(1, 2); os._exit(8)",
    ],
    ids=["they leave on a signal", "they are turned away"],
)
def test_a_run_fails_if_its_agents_end_one_after_the_other_and_none_has_finished(tmp_path: Path, act: str) -> None:
    with pytest.raises(ScriptFailed, match=r"agent 1 was .* no remaining agent has the model"):
        run_agents(script(RANK, KILL, STAND, count_starts(tmp_path), act), 2, on_line=print)


def test_a_machine_whose_agents_were_stopped_and_found_no_run_to_rejoin_does_not_succeed(tmp_path: Path) -> None:
    act, lines = f"os._exit(143 if life == 1 else {TurnedAway.exit_code})", []
    command = script(RANK, count_starts(tmp_path), act)
    elsewhere = {"size": 2, "first_rank": 1, "coordinator": "127.0.0.1:1", "hosts_coordinator": False, "secret": "s"}
    assert run_agents(command, 1, on_line=lines.append, **elsewhere) == 143
    assert "start the command again on all machines" in lines[-1]


def test_an_agent_whose_script_fails_again_and_again_is_given_up_however_long_it_has_run() -> None:
    lives = RestartPolicy()
    for _ in range(5):
        assert lives.refusal is None
        lives = lives.after_death(lifetime=3600.0, by_error=True)
    assert lives.refusal == "it failed 5 times in a row by an error"
    assert lives.after_death(1.0).refusal == "it failed 6 times in a row by an error or within 10 s of its start"


def test_restarts_are_delayed_more_and_more_if_an_agent_dies_soon_after_them() -> None:
    lives = RestartPolicy()
    messages = [str(lives := lives.after_death(lifetime=1.0)) for _ in range(4)]
    assert messages == [
        "restarted (1st time)",
        "restarted in 1 s (2nd time)",
        "restarted in 2 s (3rd time)",
        "restarted in 4 s (4th time)",
    ]
    assert lives.after_death(lifetime=1.0).refusal == "it failed 5 times in a row within 10 s of its start"
    assert str(lives.after_death(lifetime=60.0)) == "restarted (5th time)"
    assert [str(replace(lives, deaths=n)).split("(")[1] for n in (11, 21, 112)] == [
        "11th time)",
        "21st time)",
        "112th time)",
    ]


def test_the_number_of_restarts_can_be_limited() -> None:
    once = RestartPolicy(max_restarts=1).after_death(lifetime=60.0)
    assert once.refusal is None
    assert once.after_death(lifetime=60.0).refusal == "the limit is --restarts 1"


KILLED_AT_THE_END = """
import os, signal, sys, stretto, torch
agent, model = stretto.join(), torch.nn.Linear(1, 1)
model, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
for (x,) in agent.shard((torch.ones(8, 1),), batch_size=2):
    model(x).sum().backward()
    optimizer.step()
if agent.rank == int(sys.argv[1]):
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.proof
@pytest.mark.network
def test_a_run_fails_if_the_agent_that_saves_the_model_is_killed_after_its_last_step() -> None:
    options = LaunchOptions(restarts=0)
    with pytest.raises(ScriptFailed, match="agent 0 had rank 0 at the last step, and then failed"):
        run_agents([sys.executable, "-c", KILLED_AT_THE_END, "0"], 2, options=options)
    assert run_agents([sys.executable, "-c", KILLED_AT_THE_END, "1"], 2, options=options) == 0


def test_exit_code_0_needs_the_end_of_the_script_that_had_rank_0() -> None:
    act = (
        "if rank == 0: kill()\n"
        """open(os.environ['STRETTO_STATE'] + '/ending-1', 'w').write('{"steps": 4, "first": 0}')\n"""
    )
    with pytest.raises(ScriptFailed, match="agent 0 had rank 0"):
        run_agents(script(RANK, KILL, act, "import time; time.sleep(0.3)"), 2, options=LaunchOptions(restarts=0))
