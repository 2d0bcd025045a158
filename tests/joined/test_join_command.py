"""``stretto join`` as a user types it: its arguments, the invitation, and real Python processes."""

import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
import torch
from support.ports import free_port

from stretto.cli import main
from stretto.errors import UsageError
from stretto.hooks.settings import Options, Settings
from stretto.joined.hosts.invitation import Invitation, read_invitation
from stretto.joined.launch import Launch
from stretto.joined.launcher import SAVE_NOTICE, describe_stop
from stretto.joined.machine import command
from stretto.launch.process_groups import adopt_orphans

SCRIPTS = str(Path(__file__).with_name("joined_scripts.py"))
SECRET = "0123456789abcdef0123456789abcdef"
INVITATION = Invitation("10.0.0.1:29400,[fd00::1]:29400", 3, SECRET)
STRETTO = [sys.executable, "-m", "stretto"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--local 2 python train.py", "after --"),
        ("--hosts= -- sh", "is empty"),
        ("--machine 1 -- sh", "needs an invitation"),
        ("--detach -- sh", "needs --hosts"),
        ("--divide epochs -- sh", "is for several machines"),
        ("--local 1 --strategy diloco -- sh", "is for several machines"),
        ("--hosts a --steps 5 -- sh", "is for several machines"),
        ("--local 2 --machines 2 -- python train.py", "only one of"),
        ("--local 2 -- train.py", "put python before it"),
        ("--local 2 --port 1 -- sh", "--port does not work with --local"),
        ("--local 2 --min-machines 3 -- sh", "give 1 to 2"),
        ("--local 2 --strategy allreduce --divide epochs -- sh", "rules out"),
        ("--local 2 --divide steps --data own -- sh", "rules out"),
        ("--local 2 --strategy gossip_sgd -- sh", "needs a mean of all machines"),
        ("--local 2 --strategy delayed_nesterov -- sh", "needs a mean of all machines"),
        ("--local 2 --share 2 -- sh", "give 2 numbers above 0"),
        ("--machines 2 --share nan -- sh", "give one number above 0"),
        ("--hosts a:2,b -- sh", "without a count"),
        (f"{INVITATION.text} --steps 5 -- sh", "the first machine chooses --steps"),
        (f"{INVITATION.text} --machines 2 -- sh", "is for 3 machines"),
        ("--machines 2 --resume -- sh", "no saved run"),
        (f"{INVITATION.text} --machine 3 -- sh", "0 to 2"),
        (f"{INVITATION.text} {INVITATION.text} -- sh", "only one invitation"),
        (f"stretto://10.0.0.1:29400/{SECRET} -- sh", "is not complete"),
        (f"{SECRET} -- sh", "is no invitation"),
    ],
)
def test_wrong_arguments_are_refused_without_showing_the_secret(arguments, message, capsys):
    with pytest.raises(SystemExit) as ending:
        main(["join", *arguments.split()])
    said = capsys.readouterr().err
    assert (ending.value.code, message in said, SECRET in said) == (UsageError.exit_code, True, False)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("text", ["{}\r\n", "\n    stretto join '{}' -- python train.py\n"])
def test_an_invitation_is_read_from_a_file_as_people_save_it(tmp_path, text, encoding):
    (tmp_path / "invitation").write_text(text.format(INVITATION.text), encoding=encoding)
    assert read_invitation(str(tmp_path / "invitation")) == INVITATION
    assert SECRET not in repr(INVITATION)


def run_python(tmp_path, code, *folders):
    """Run code as a process of a command under ``stretto join``, without installed packages."""
    path = os.pathsep.join(map(str, (command._STARTUP, *folders)))
    environ = {
        "STRETTO_JOIN": '{"Settings": {"undo_log": null, "resume": null, "first_steps": null, "journal": null}}',
        "PYTHONPATH": path,
    }
    code = f"import sitecustomize; {code}"
    return subprocess.run(
        [sys.executable, "-S", "-B", "-c", code], env=environ, cwd=tmp_path, capture_output=True, text=True, check=False
    )


def test_an_existing_sitecustomize_still_runs_and_a_python_without_torch_is_left_alone(tmp_path):
    (tmp_path / "own").mkdir()
    (tmp_path / "own" / "sitecustomize.py").write_text("ANSWER = 42")
    code = "import sys; print(sitecustomize.ANSWER, 'stretto' in sys.modules)"
    assert run_python(tmp_path, code, tmp_path / "own").stdout == "42 False\n"


@pytest.mark.proof
@pytest.mark.network
def test_machines_train_together_by_the_printed_line_and_no_log_has_the_secret(tmp_path):
    script = [sys.executable, SCRIPTS, "tally", "{machine}"]
    options = {"cwd": tmp_path, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    options["env"] = os.environ | {"XDG_STATE_HOME": str(tmp_path / "state"), "OMP_NUM_THREADS": "1"}
    own = ["--machines=3", f"--port={free_port()}", "--address=127.0.0.1", "--strategy=local_sgd(4)"]
    started = [subprocess.Popen([*STRETTO, "join", *own, "--", *script], **options)]
    try:
        line = next(line for line in started[0].stdout if line.strip())
        words = shlex.split(line)[1:]
        started.append(subprocess.Popen([*STRETTO, *words], **options))
        options["env"]["STRETTO_INVITATION"] = words.pop(1)
        started.append(subprocess.Popen([*STRETTO, *words], **options))
        said = [process.communicate(timeout=500) for process in started]
    finally:
        for process in started:
            process.kill()
    assert [process.returncode for process in started] == [0, 0, 0], said
    assert all("the run has finished" in error for _, error in said)
    assert (3 * torch.load(tmp_path / "2.pt")["counts"]).tolist() == pytest.approx([2] * 96)
    logs = [path.read_text() for path in (tmp_path / "state").rglob("*") if path.suffix in (".log", ".jsonl")]
    assert len(logs) > 3 and re.search(r"/3/(\S+)", line)[1].strip("'") not in str([logs, said])


def test_a_rank_is_killed_when_its_machine_process_lets_go_of_their_pipe():
    watched, kept = os.pipe()
    code = f"from stretto.hooks.script.link.connection import *; end_with_pipe({watched}); print(flush=True); input()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "pass_fds": [watched]}
    with subprocess.Popen([sys.executable, "-c", code], **pipes) as rank:
        rank.stdout.readline()
        os.close(watched)
        os.close(kept)
        assert rank.wait(60) == -signal.SIGKILL


@pytest.mark.proof
@pytest.mark.network
def test_imitated_machines_each_run_their_own_torchrun_at_the_default_port(tmp_path):
    script = ["-m", "torch.distributed.run", "--nproc-per-node=2", SCRIPTS, "under_fsdp", "{machine}"]
    ended = subprocess.run(
        [*STRETTO, "join", "--local=2", "--steps=20", "--", sys.executable, *script],
        cwd=tmp_path,
        env=os.environ | {"GLOO_SOCKET_IFNAME": "lo"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    first, second = (torch.load(tmp_path / f"{machine}.pt") for machine in (0, 1))
    torch.testing.assert_close(first["weights"], second["weights"], rtol=0, atol=0)
    assert first["loss"] < first["first_loss"] / 2


def test_a_rank_that_died_before_its_launcher_is_reaped():
    launcher = "import os; pid = os.fork(); os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT) if pid else os._exit(1)"
    before = psutil.Process().children()
    adopt_orphans(True)
    try:
        started = command.Command(
            Launch(command=(sys.executable, "-c", launcher)),
            Settings(machine=0, machines=2, options=Options(), address=""),
        )
        started._process.wait()
        assert len(set(psutil.Process().children()) - set(before)) == 1
        started.kill()
    finally:
        adopt_orphans(False)
    assert set(psutil.Process().children()) <= set(before)


@pytest.mark.network
def test_ctrl_c_while_the_machines_import_prints_no_traceback(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(
        "import signal, sys\n"
        "if 'stretto.joined.machine' in sys.orig_argv:\n"
        "    print('importing', flush=True)\n"
        "    signal.pause()\n"
    )
    with subprocess.Popen(
        [*STRETTO, "join", "--local=2", "--", "true"],
        env=os.environ | {"PYTHONPATH": str(tmp_path)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as launcher:
        line = launcher.stdout.readline()
        launcher.send_signal(signal.SIGINT)
        errors = launcher.communicate()[1]
    assert "importing" in line and launcher.returncode == 128 + signal.SIGINT
    assert errors.splitlines()[1:] == [f"stretto: {SAVE_NOTICE}", f"stretto: {describe_stop(None)}"]
