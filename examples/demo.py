"""``make demo``: two scripts lose a machine under ``stretto join``, and end as they do alone."""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import torch

TUTORIAL = Path(__file__).parent / "tutorial"
PLAIN = ("python", "plain.py", "--batch-norm", "--epochs", "4")
TRAINER = ("python", "trainer.py")
FAIL_AFTER_EPOCH = 2
FLOAT_ERROR = 1e-4
"""Weights that differ by more are those of another training."""
EPOCH = re.compile(r"(?:epoch |'loss':.*'epoch': '?)(\d+)(?::|['.}])")
RESULT = re.compile(r"test loss .*")


def set_up(disk: Path) -> Path:
    """Return the working folder of a new machine."""
    shutil.copytree(TUTORIAL, disk / "project")
    return disk / "project"


def train(folder: Path, *command: str, fail: Callable[[subprocess.Popen[str]], None] | None = None) -> tuple[int, str]:
    """Run a command, and call ``fail`` in the middle of it. Return its exit code and its output."""
    print(f"$ {shlex.join(command)}", flush=True)
    path = os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()])
    environ = os.environ | {"PATH": path, "PYTHONUNBUFFERED": "1", "OMP_NUM_THREADS": "1"}
    environ["XDG_STATE_HOME"] = str(folder.parent / "state")
    output = ""
    with subprocess.Popen(
        command, cwd=folder, env=environ, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        signal.signal(signal.SIGTERM, lambda *_: process.terminate())
        for line in process.stdout or ():
            output += line
            if fail and (epoch := EPOCH.search(line)) and int(epoch[1]) == FAIL_AFTER_EPOCH:
                fail(process)
                fail = None
    if fail:
        sys.exit(f"{output}\nthe training has not reached epoch {FAIL_AFTER_EPOCH} (exit code {process.returncode})")
    return process.returncode, output


def read_result(code: int, output: str) -> str:
    if code or not (results := RESULT.findall(output)):
        sys.exit(f"{output}\nthe training has not finished (exit code {code})")
    return str(results[-1])


def largest_difference(*folders: Path) -> float:
    first, second = (torch.load(folder / "model.pt") for folder in folders)
    return max(float((first[name] - second[name]).abs().max()) for name in first)


def lose_the_only_machine(top: Path) -> list[str]:
    print("\n== A plain loop with batch norm loses its machine and its disk")
    alone = read_result(*train(own := set_up(top / "alone"), *PLAIN))
    join = (
        "stretto",
        "join",
        "--backup",
        (top / "bucket").as_uri(),
        "--output",
        "out",
        "--",
        *PLAIN,
        "--sleep",
        "0.02",
    )
    code, output = train(set_up(top / "spot"), *join, fail=subprocess.Popen.terminate)
    if code != 128 + signal.SIGTERM:
        sys.exit(f"{output}\nthe training was not stopped in time (exit code {code}); run the demo again")
    shutil.rmtree(top / "spot")
    print(f"  After epoch {FAIL_AFTER_EPOCH}, it got SIGTERM, and its disk was deleted. On a new machine:")
    code, output = train(new := set_up(top / "new"), *join)
    continued = read_result(code, output)
    if "epoch 1:" in output or largest_difference(own / "out", new / "out"):
        sys.exit(f"{output}\nthe training has begun again, or has other weights than alone; please report it")
    return [
        f"plain loop, alone          {alone}",
        f"  machine and disk lost    {continued}, the same weights bit for bit",
    ]


def lose_one_of_three(top: Path) -> list[str]:
    print("\n== Three machines share the steps of a Trainer, and one is lost")
    alone = read_result(*train(folder := set_up(top / "three"), *TRAINER))

    def kill(_: object) -> None:
        pid = int((folder / "out-1" / "pid").read_text())
        with suppress(ProcessLookupError):  # The training's output then shows why it has ended.
            os.kill(pid, signal.SIGKILL)
        print(f"$ kill -9 {pid}    # machine 1 is gone, and the others take over its micro-batches", flush=True)

    join = ("stretto", "join", "--local", "3", "--restarts", "0", "--", *TRAINER, "--sleep", "0.03")
    code, output = train(folder, *join, "--output", "out-{machine}", fail=kill)
    joined = read_result(code, output)
    if "trains alone" in output or (folder / "out-1" / "model.pt").exists():
        sys.exit(f"{output}\nmachine 1 was not training when it was killed; run the demo again on an idle computer")
    if not (difference := largest_difference(folder / "out", folder / "out-0")) < FLOAT_ERROR:
        sys.exit(f"the weights differ by {difference:.0e}, which float error does not explain; please report it")
    return [
        f"Trainer, alone             {alone}",
        f"  3 machines, one lost     {joined}, the same weights to {FLOAT_ERROR}",
    ]


def main() -> None:
    signal.signal(signal.SIGINT, lambda *_: None)  # Ctrl-C reaches the training too, whose end is awaited
    print("Two scripts of examples/tutorial train a CNN on handwritten digits. They know nothing of Stretto.")
    with tempfile.TemporaryDirectory() as folder:
        results = lose_the_only_machine(Path(folder)) + lose_one_of_three(Path(folder))
    print("\n== Results", *results, sep="\n")
    print("\nThe machines were processes on this computer, and --sleep stood in for a large model.")
    print("Next: docs/tutorial.md")


if __name__ == "__main__":
    main()
