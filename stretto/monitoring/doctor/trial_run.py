"""Starts two small agents as a user would, to find what no list of checks foresees."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from stretto.monitoring.doctor.machine import Finding

_TIMEOUT: Final = 180.0
"""Seconds. Importing PyTorch from a network file system can take a minute."""
_SCRIPT: Final = """
import torch
import stretto

agent = stretto.join()
model = agent.prepare(torch.nn.Linear(1, 1, bias=False))
model(torch.tensor([1.0 + 2 * agent.rank])).sum().backward()
print(f"mean of {agent.size}: {model.weight.grad.item()}")
"""
_RIGHT_RESULT: Final = "mean of 2: 2.0"
_ADVICE: Final = "for the whole output, run: stretto demo"


def try_two_agents(link: str, environ: Mapping[str, str]) -> Finding:
    """Let two agents on this machine average a gradient over this link, and return what has happened."""
    try:
        code, output = _run(link, environ)
    except subprocess.TimeoutExpired:
        return Finding("bad", f"two agents have not exchanged a tensor within {_TIMEOUT:.0f} s", _ADVICE)
    if code == 0 and output.count(_RIGHT_RESULT) == 2:
        return Finding("ok", f"two agents have started on this machine and exchanged a tensor (--link {link})")
    return Finding("bad", f"two agents cannot exchange a tensor on this machine ({_find_cause(output, code)})", _ADVICE)


def _run(link: str, environ: Mapping[str, str]) -> tuple[int, str]:
    """Return the exit code and the output of the run. It leaves no checkpoint and no event log behind."""
    own_environ = {name: value for name, value in environ.items() if not name.startswith("STRETTO_")}
    with tempfile.TemporaryDirectory(prefix="stretto-doctor-") as folder:
        script = Path(folder, "trial.py")
        script.write_text(_SCRIPT, encoding="utf-8")
        options = "--agents", "2", "--link", link, "--restarts", "0"
        with subprocess.Popen(
            [sys.executable, "-m", "stretto", "run", *options, script],
            env=own_environ | {"XDG_STATE_HOME": folder},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
        ) as launcher:
            try:
                output, _ = launcher.communicate(timeout=_TIMEOUT)
            finally:
                launcher.terminate()  # (the launcher then ends its agents)
        return launcher.returncode, output


def _find_cause(output: str, code: int) -> str:
    """Return the first line that names an exception, or else the last line."""
    lines = [line.split("| ", 1)[-1].removeprefix("stretto: ") for line in output.splitlines() if line.strip()]
    errors = (line for line in lines if "Error: " in line and not line.startswith(" "))
    return next(errors, lines[-1] if lines else f"exit code {code}")
