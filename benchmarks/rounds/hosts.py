"""Runs the README's command on the hosts of an emulated network. Each host has folders of its own."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from stretto.errors import ScriptFailed
from stretto.lab import Laboratory


def join(lab: Laboratory, arguments: Sequence[Sequence[str]], watch: Callable[[], None], pause: float = 2.0) -> str:
    """Return the output of the first host. ``arguments``: for each host. ``pause``: between calls of ``watch``."""
    with TemporaryDirectory() as folder, lab:
        log = Path(folder, "0.log")

        def start(host: int, *words: str) -> subprocess.Popen[Any]:
            (own := Path(folder, str(host))).mkdir()
            environ = os.environ | {"OMP_NUM_THREADS": "1", "XDG_STATE_HOME": str(own / "state")}
            command = [sys.executable, "-m", "stretto", "join", "--all-output", *words, *arguments[host]]
            with own.with_suffix(".log").open("w") as out:
                return lab.start(host, command, cwd=own, env=environ, stdout=out, stderr=out)

        first = start(0, f"--machines={len(arguments)}", f"--address={lab.address(0)}")
        while not (invitation := re.search(r"stretto://\S+(?=\s)", log.read_text())) and first.poll() is None:
            time.sleep(0.2)
            watch()
        for host in range(1, len(arguments)):
            if invitation is not None:
                start(host, invitation[0], f"--machine={host}")
        while first.poll() is None:
            time.sleep(pause)
            watch()
        output = re.sub(r"stretto://\S+", "INVITATION", log.read_text())
    if first.returncode:
        raise ScriptFailed(f"stretto join has failed:\n{output}")
    return output
