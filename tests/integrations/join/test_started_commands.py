"""What a machine does with the processes of its command. They import no PyTorch, so they start quickly."""

import shlex
import signal
import sys
import time
from pathlib import Path

import pytest

from stretto.core.linux import has_exited
from stretto.hooks.settings import VARIABLE, Options
from stretto.joined.launch import Launch
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.machine.script import Script
from stretto.launch.process_groups import adopt_orphans

TORCHRUN = "python -m torch.distributed.run --standalone --local-addr=127.0.0.1 train.py"
SAVING = """
import signal, sys, time
def save(number, _):
    with open("signals", "a") as file:
        file.write(signal.Signals(number).name)
    time.sleep(0.2)
    sys.exit()
for number in (signal.SIGINT, signal.SIGTERM):
    if signal.getsignal(number) != signal.SIG_IGN:
        signal.signal(number, save)
open("ready", "w").close()
while True:
    time.sleep(0.01)
"""


@pytest.fixture
def start(tmp_path, monkeypatch):
    started = []

    def run(line, code, **options):
        Path("train.py").write_text(code)
        words = tuple(shlex.split(line.replace("python", sys.executable)))
        started.append(Script(Launch(command=words, **options), Options(), 0, 2, SharedMemory()))
        return started[-1]

    monkeypatch.chdir(tmp_path)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # (pytest may be a background job)
    adopt_orphans(True)
    yield run
    for script in started:
        script.close()
    adopt_orphans(False)
    signal.signal(signal.SIGINT, before)


def wait_until_ready():
    while not Path("ready").exists():
        time.sleep(0.01)


def finish(script):
    while script.exit_code is None:
        script.wait(0.01)
    return script.exit_code


@pytest.mark.parametrize(
    ("line", "sent", "received"),
    [
        ("python train.py", "SIGINT", "SIGINT"),
        ("bash -c 'python train.py; true'", "SIGINT", "SIGINT"),
        ("bash -c 'python train.py; true'", "SIGTERM", "SIGTERM"),
        ("sh -c 'python train.py & wait'", "SIGINT", "SIGTERM"),
        pytest.param(TORCHRUN, "SIGINT", "SIGINT", marks=pytest.mark.proof),
        pytest.param(f"bash -c '{TORCHRUN}; true'", "SIGINT", "SIGINT", marks=pytest.mark.proof),
    ],
)
def test_the_script_gets_the_signal_once_or_sigterm_if_its_shell_makes_it_ignore_that(start, line, sent, received):
    script = start(line, SAVING)
    wait_until_ready()
    script.terminate(signal.Signals[sent])
    finish(script)
    assert Path("signals").read_text() == received


def test_a_process_that_is_started_after_the_optimizer_ends_with_a_failed_command(start):
    code = f"""
import json, os, pathlib, subprocess
os.environ["{VARIABLE}"] = json.dumps(json.loads(os.environ["{VARIABLE}"]) | dict(parent_has_optimizer=True))
pathlib.Path("child").write_text(str(subprocess.Popen(["sleep", "30"]).pid))
raise SystemExit(1)
"""
    finish(start("python train.py", code))
    assert has_exited(int(Path("child").read_text()))


LOADING = """
import mmap, time
with open("libtorch_python.so", "w+b") as file:
    file.truncate(1)
    library = mmap.mmap(file.fileno(), 1)
open("ready", "w").close()
time.sleep(600)
"""


@pytest.fixture
def said(monkeypatch):
    lines = []
    for level in ("warning", "error"):
        monkeypatch.setattr(f"stretto.core.logging.logger.{level}", lines.append)
    return lines


@pytest.mark.parametrize(
    ("line", "state", "cause"),
    [
        ("python train.py -I", "starting", ""),
        ("nice env -C . A=1 PYTHONPATH=. python train.py", "starting", ""),
        ("sh -c 'PYTHONPATH=.:$PYTHONPATH exec python train.py'", "starting", ""),
        ("sh -c 'PYTHONPATH=. exec python train.py'", "failed", "PYTHONPATH was replaced"),
        ("sh -c 'PYTHONPATH=. python train.py; true'", "starting", "PYTHONPATH was replaced"),
        ("python -I train.py", "starting", "option -I"),
    ],
)
def test_a_process_without_hooks_is_named_and_stopped_if_no_other_can_get_them(start, said, line, state, cause):
    script = start(line, LOADING)
    wait_until_ready()
    script.wait(0)
    assert (script.state, script.has_exited) == (state, state == "failed")
    assert [cause in text for text in said] == [True] * bool(cause)


def test_a_path_that_env_sets_is_kept_and_so_are_the_arguments_of_the_script(start):
    code = "import sys; assert '/own' in sys.path and sys.argv[1:] == ['PYTHONPATH=x']"
    assert finish(start("env PYTHONPATH=/own python train.py PYTHONPATH=x", code)) == 0


@pytest.mark.parametrize(
    ("line", "gpus", "count"), [("false", (), 1), ("false out-{machine}", (), 0), ("false", None, 0), ("true", (), 0)]
)
def test_shared_files_are_named_only_when_an_imitated_machine_fails_without_its_own(start, said, line, gpus, count):
    finish(start(line, "", gpus=gpus))
    assert sum("write the same files" in text for text in said) == count
