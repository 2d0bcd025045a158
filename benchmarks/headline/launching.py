"""Runs a script on the hosts of an emulated network: under ``stretto join``, or as the ranks of DDP."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from functools import partial
from tempfile import TemporaryDirectory, TemporaryFile
from typing import Final

from benchmarks.rounds import hosts
from stretto.errors import ScriptFailed
from stretto.lab import Laboratory

_PATIENCE_SECONDS: Final = 1800
_PAUSE_SECONDS: Final = 0.2


def run_joined(lab: Laboratory, count: int, options: Sequence[str], script: Sequence[str]) -> str:
    """Return the output of the first of ``count`` hosts, which gets the options. The network ends with the run."""
    arguments = [[*options, "--", *script], *[["--", *script]] * (count - 1)]
    return hosts.join(lab, arguments, partial(_check_patience, time.monotonic()), _PAUSE_SECONDS)


def run_ranks(lab: Laboratory, count: int, script: Sequence[str], interface: str = "tun0") -> str:
    """Return the output of all ranks, once all have ended or one has failed. The network ends with the run."""
    environ = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": interface}
    environ |= {"WORLD_SIZE": str(count), "LOCAL_WORLD_SIZE": "1", "LOCAL_RANK": "0"}
    environ |= {"MASTER_ADDR": lab.address(0), "MASTER_PORT": "29500"}
    begun = time.monotonic()
    with TemporaryDirectory() as folder, TemporaryFile("a+") as log, lab:
        ranks = [
            lab.start(rank, script, cwd=folder, env=environ | {"RANK": str(rank)}, stdout=log, stderr=log)
            for rank in range(count)
        ]
        while None in (codes := [rank.poll() for rank in ranks]) and not any(codes):
            time.sleep(_PAUSE_SECONDS)
            _check_patience(begun)
        log.seek(0)
        return log.read()


def _check_patience(begun: float) -> None:
    if time.monotonic() > begun + _PATIENCE_SECONDS:
        raise ScriptFailed(f"the script has not ended in {_PATIENCE_SECONDS} s")
