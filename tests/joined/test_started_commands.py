"""What a machine does with the processes of its command. They import no PyTorch, so they start quickly."""

import shlex
import signal
import sys
import time
from pathlib import Path

import pytest

from stretto.core.linux import has_exited
from stretto.errors import UsageError
from stretto.hooks.messages.leader import Briefing
from stretto.hooks.settings import VARIABLE, Options
from stretto.joined.launch import SHARED_PATHS_VARIABLE, Launch
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.machine.script import RunningScript
from stretto.joined.protocol.run_state import RunConfig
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

    def run(line, code, machine=0, **options):
        Path("train.py").write_text(code)
        words = tuple(shlex.split(line.replace("python", sys.executable)))
        started.append(
            RunningScript(
                Launch(command=words, **options),
                RunConfig(options=Options(), machines=2),
                machine,
                SharedMemory(),
                Briefing(),
            )
        )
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


@pytest.mark.slow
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
import mmap, os, time
with open("libtorch_python.so", "w+b") as file:
    file.truncate(1)
    library = mmap.mmap(file.fileno(), 1)
with open("pid", "w") as file:
    file.write(str(os.getpid()))
open("ready", "w").close()
time.sleep(600)
"""


@pytest.fixture
def said(monkeypatch):
    lines = []
    for level in ("warning", "error"):
        monkeypatch.setattr(f"stretto.core.logging.logger.{level}", lines.append)
    return lines


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "cause", "is_at_once"),
    [
        ("python train.py -I", "", False),
        ("nice env -C . A=1 PYTHONPATH=. python train.py", "", False),
        ("env -i python train.py", "", False),
        ("env -i PYTHONPATH=. python train.py", "", False),
        ("sh -c 'PYTHONPATH=.:$PYTHONPATH exec python train.py'", "", False),
        ("sh -c 'PYTHONPATH=. exec python train.py'", "PYTHONPATH was replaced", True),
        ("sh -c 'PYTHONPATH=. python train.py; true'", "PYTHONPATH was replaced", False),
        ("sh -c 'env -i python train.py; true'", "variables were cleared", False),
        ("sh -c 'touch sitecustomize.py; PYTHONPATH=.:$PYTHONPATH python train.py'", "first on PYTHONPATH", False),
        ("bash -c 'cp train.py run; ln -s python docker; PYTHONPATH= ./docker run x; true'", "container", False),
        ("python -I train.py", "option -I", True),
        ("python -E -m train", "option -E", False),
    ],
)
def test_a_process_without_hooks_is_named_once_and_stopped_if_it_is_the_command(
    start, said, monkeypatch, line, cause, is_at_once
):
    monkeypatch.setattr("stretto.joined.machine.script._SEARCH_SECONDS", 0)
    script = start(line, LOADING)
    wait_until_ready()
    script.wait(0)
    assert script.has_exited == is_at_once
    monkeypatch.setattr("stretto.joined.machine.escapes._GRACE_SECONDS", 0)
    script.wait(0), script.wait(0)
    assert (script.state == "failed") == has_exited(int(Path("pid").read_text())) == is_at_once
    assert [cause in text for text in said] == [True] * bool(cause)


def test_a_process_with_hooks_may_take_long_to_exit(start, said, monkeypatch):
    monkeypatch.setattr("stretto.joined.machine.script._SEARCH_SECONDS", 0)
    monkeypatch.setattr("stretto.joined.machine.escapes._GRACE_SECONDS", 0)
    exiting = """
while os.path.exists("ready"):
    time.sleep(0.01)
__import__("_stretto_hooks")._mark.close()
open("ready", "w").close()
time.sleep(600)"""
    script = start("python train.py", LOADING.replace("time.sleep(600)", exiting))
    for _ in range(2):
        wait_until_ready()
        script.wait(0)
        Path("ready").unlink()
    assert not said


def test_a_command_that_starts_a_container_is_refused_before_it_starts(start):
    with pytest.raises(UsageError, match="inside the container"):
        start("./docker run --gpus all image python train.py", "")


def test_a_pytorch_that_is_too_old_is_refused_only_for_training(start, capfd):
    Path("torch.py").write_text("__version__ = '2.3.1+cu121'\nclass optim:\n    class Optimizer: pass")
    code = "import importlib.util as u; u.find_spec('torch'); import torch; print('set up'); torch.optim.Optimizer([])"
    assert finish(start("python train.py", code)) == 1
    out, err = capfd.readouterr()
    assert out == "set up\n" and "has PyTorch 2.3.1+cu121; run the training with PyTorch 2.4 or newer" in err


def test_a_path_that_env_sets_is_kept_and_so_are_the_arguments_of_the_script(start):
    code = "import sys; assert '/own' in sys.path and sys.argv[1:] == ['PYTHONPATH=x']"
    assert finish(start("env PYTHONPATH=/own python train.py PYTHONPATH=x", code)) == 0


@pytest.fixture
def start_copy(start, tmp_path, monkeypatch):
    (notes := tmp_path / ".stretto-paths").mkdir()
    monkeypatch.setenv(SHARED_PATHS_VARIABLE, str(notes))
    return lambda machine, code: start("python train.py", f"import os\n{code}", machine, gpus=(), machines=2)


@pytest.mark.slow
@pytest.mark.parametrize(("exit_code", "lines"), [(0, "0"), (1, "1")])
def test_an_open_log_has_the_lines_of_the_copy_that_leads_last(start_copy, exit_code, lines):
    code = "log = open('log', 'a'); open('ready', 'w')\nwhile not os.path.exists('go-{0}'): time.sleep(0.01)\n"
    code = "import time; " + code + "log.write('{0}'); {1}"
    copies = []
    for machine, ending in enumerate([f"exit({exit_code})", "log.close()"]):
        copies.append(start_copy(machine, code.format(machine, ending)))
        wait_until_ready()
        Path("ready").unlink()
    for machine, copy in enumerate(copies):
        copy.set_leading(machine == 0 or bool(exit_code))
        Path(f"go-{machine}").touch()
        finish(copy)
    assert Path("log").read_text() == lines


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "count"),
    [
        ("open('out', 'x')", 1),
        ("import json; json.load(open('out'))", 1),
        ("open('misspelled')", 0),
        ("int('x')", 0),
        ("os.kill(os.getpid(), 9)", 0),
    ],
)
def test_shared_files_are_named_only_after_an_error_that_they_can_cause(start_copy, said, code, count):
    assert finish(start_copy(0, "open('out', 'w')")) == 0
    assert finish(start_copy(1, code))
    assert sum("write the same files" in text for text in said) == count
