"""``make demo``: trains tutorial/trainer.py alone and on three machines, kills one, and compares the models."""

import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import torch

SCRIPT = os.path.relpath(Path(__file__).parent / "tutorial" / "trainer.py")
JOIN = ("stretto", "join", "--local", "3", "--strategy", "allreduce", "--restarts", "0", "--")
KILL_AFTER_EPOCH = 2
ROUNDING = 1e-4
"""Weights that differ by more are those of another training."""
EPOCH = re.compile(r"\{'loss': '?(?P<loss>[\d.e-]+).*'epoch': '?(?P<number>\d+)")
RESULT = re.compile(r"\d+ steps, test loss .*")


def train(command: list[str], victim: Path | None = None) -> str:
    """Run a training, show each epoch once, and return its result. ``victim`` is the folder of a script to kill."""
    print(f"$ {shlex.join(command)}", flush=True)
    path = os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()])
    environ = os.environ | {"PATH": path, "PYTHONUNBUFFERED": "1", "OMP_NUM_THREADS": "1"}
    output = ""
    shown = 0
    with subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        signal.signal(signal.SIGTERM, lambda *_: process.terminate())
        for line in process.stdout or ():
            output += line
            if (epoch := EPOCH.search(line)) and int(epoch["number"]) > shown:
                shown = int(epoch["number"])
                print(f"epoch {shown}: training loss {float(epoch['loss']):.4f}", flush=True)
                if victim is not None and shown == KILL_AFTER_EPOCH:
                    kill(victim)
    if process.returncode or (result := RESULT.search(output)) is None:
        sys.exit(f"{output}\nthe training has not finished (exit code {process.returncode})")
    if shown < KILL_AFTER_EPOCH:
        sys.exit(f"{output}\nthe demo cannot read the log of this version of Transformers")
    return result[0]


def kill(folder: Path) -> None:
    pid = int((folder / "pid").read_text())
    with suppress(ProcessLookupError):  # The training's output then shows why it has ended.
        os.kill(pid, signal.SIGKILL)
    print(f"$ kill -9 {pid}    # machine {folder.name} is gone, and the others take over its micro-batches", flush=True)


def largest_difference(*folders: Path) -> float:
    first, second = (torch.load(folder / "model.pt") for folder in folders)
    return float(torch.stack([(first[name] - second[name]).abs().max() for name in first]).max())


def compare(folder: Path) -> None:
    script = ["python", SCRIPT, "--output"]
    print("\n== alone")
    alone = train([*script, str(folder)])
    print("\n== on three machines")
    joined = train([*JOIN, *script, str(folder / "{machine}")], victim=folder / "1")
    difference = largest_difference(folder, folder / "0")
    if (folder / "1" / "model.pt").exists():
        sys.exit("machine 1 had finished before it was killed; run the demo again")
    print("\n== results")
    print(f"alone                    {alone}")
    print(f"3 machines, one killed   {joined}")
    print(f"largest difference of the weights: {difference:.0e}")
    if not difference < ROUNDING:
        sys.exit("that is more than rounding explains; please report it")


def main() -> None:
    signal.signal(signal.SIGINT, lambda *_: None)  # Ctrl-C reaches the training too, whose end is awaited
    print(f"{SCRIPT} trains a CNN on handwritten digits. The script knows nothing of Stretto.")
    with tempfile.TemporaryDirectory() as folder:
        compare(Path(folder))
    print("\nThe machines were processes that shared this computer's cores, so the demo does not measure speed.")
    print("Next: docs/tutorial.md")


if __name__ == "__main__":
    main()
