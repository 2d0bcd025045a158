"""``make demo``: trains tutorial/plain.py alone and then under ``stretto join``, and compares the results."""

import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

SCRIPT = os.path.relpath(Path(__file__).parent / "tutorial" / "plain.py")
EPOCHS = 40
LAST_EPOCH = re.compile(rf"epoch {EPOCHS}: (\d+) steps, test loss (\S+), accuracy (\S+)")
ROWS = ("", "steps per epoch on a machine", "test loss", "test accuracy")


def train(title: str, command: list[str]) -> tuple[str, ...]:
    """Run a command and show its output. Return the title and the figures of the last epoch."""
    print(f"\n== {title}\n$ {shlex.join(command)}", flush=True)
    path = os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()])
    environ = os.environ | {"PATH": path, "PYTHONUNBUFFERED": "1", "OMP_NUM_THREADS": "1"}
    figures = None
    with subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, text=True) as process:
        for line in process.stdout or ():
            print(line, end="", flush=True)
            figures = LAST_EPOCH.search(line) or figures
    if process.returncode or figures is None:
        sys.exit(f"the training has not finished (exit code {process.returncode}); see its output above")
    return title, *figures.groups()


def main() -> None:
    signal.signal(signal.SIGINT, lambda *_: None)  # Ctrl-C reaches the training too, whose end is awaited
    print(f"{SCRIPT} trains a CNN on 1,437 handwritten digits. The script knows nothing of Stretto.")
    with tempfile.TemporaryDirectory() as folder:
        script = ["python", SCRIPT, "--epochs", str(EPOCHS), "--output"]
        alone = train("alone", [*script, folder])
        joined = train("2 joined machines", ["stretto", "join", "--local", "2", "--", *script, f"{folder}/{{machine}}"])
    print("\n== results")
    for name, first, second in zip(ROWS, alone, joined, strict=True):
        print(f"{name:28} {first:>8} {second:>19}")
    print("\nBoth machines ran on this computer and shared its cores, so the demo does not measure speed.")
    print("For your own script, run ./install.sh, and then this in the environment of your training:\n")
    print("    stretto join --local 2 -- python train.py --output out-{machine}")


if __name__ == "__main__":
    main()
