"""Scripts to launch in tests, and the processes that are left of them."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import psutil

from stretto.membership.control_channel import process_state

RANK = "import os; rank = int(os.environ['STRETTO_RANK'])\n"
COMMUNICATOR = "import subprocess, sys; communicator = subprocess.Popen(['sleep', '600'])\n"
PEER_LOST = "class PeerLost(Exception): pass\n"
KILL = "import signal\ndef kill(number=signal.SIGKILL): os.kill(os.getpid(), number)\n"


def script(*lines: str) -> list[str]:
    return [sys.executable, "-I", "-S", "-c", "".join(lines)]


def pid_writer(folder: Path) -> str:
    """Write the process ids of the agent and its child process to a file, in one step."""
    return (
        f"folder = {str(folder)!r}\n"
        "open(f'{folder}/.{rank}', 'w').write(f'{os.getpid()} {communicator.pid}')\n"
        "os.rename(f'{folder}/.{rank}', f'{folder}/{rank}')\n"
    )


def count_starts(folder: Path) -> str:
    """Define ``life``, the number of this agent's starts, and ``wait(rank, life)``, which waits for another agent's."""
    return (
        f"import time\nfolder = {str(folder)!r}\n"
        "life = 1\n"
        "while os.path.exists(f'{folder}/life-{rank}-{life}'): life += 1\n"
        "open(f'{folder}/life-{rank}-{life}', 'w').close()\n"
        "def wait(rank, life):\n    while not os.path.exists(f'{folder}/life-{rank}-{life}'): time.sleep(0.01)\n"
    )


def wait_until(true: Callable[[], bool], seconds: float = 60.0) -> None:
    ends = time.monotonic() + seconds
    while not true():
        assert time.monotonic() < ends, "it did not happen"
        time.sleep(0.02)


def coordinators() -> list[psutil.Process]:
    """Return the coordinators that this process or its children have started."""
    found = []
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):  # it ends meanwhile
            if process.status() != psutil.STATUS_ZOMBIE and "stretto.membership.coordinator_main" in process.cmdline():
                found.append(process)
    return found


def running_pids(folder: Path) -> list[int]:
    pids = [int(word) for file in folder.glob("[0-9]*") for word in file.read_text().split()]
    return [p for p in pids if process_state(p) not in "ZX"]
