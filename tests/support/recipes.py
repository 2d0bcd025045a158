"""Runs the recipes of the manual, with the tutorial's plain loop as their train.py."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
SCRIPT = (ROOT / "examples/tutorial/plain.py").read_text().replace("default=10", "default=1")
SCRIPT = SCRIPT.replace("default=0,", "default=0.5,")  # (without --sleep, one machine is faster, and trains alone)


def find(text):
    """Return the only block of code that has this text."""
    page = (ROOT / "docs/how-to/join-gpus-notebooks-and-clusters.md").read_text("utf-8")
    (block,) = (block for block in re.findall(r"```\w+\n(.*?)```", page, re.S) if text in block)
    return block


def start(line, folder, script=SCRIPT, **variables):
    folder.mkdir(exist_ok=True)
    shutil.copy(ROOT / "examples/tutorial/digits.csv.gz", folder)
    (folder / "train.py").write_text(script)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environ = {"PATH": path, "HOME": str(folder), "OMP_NUM_THREADS": "1"} | variables
    words = ["timeout", "-k30", "600", "bash", "-c", line]
    return subprocess.Popen(words, cwd=folder, env=environ, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def check(process, folder):
    """Return the output of a recipe that has trained the script's own model."""
    print(said := process.communicate()[0])
    assert process.returncode == 0 and "the run has finished" in said
    assert "It matches" in said and list(folder.glob("out*/model.pt"))
    return said
