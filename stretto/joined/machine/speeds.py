"""How fast this machine is, as far as it can tell before its command starts.

As a program, this prints the FLOPS of the first GPUs. A process of its own leaves no memory taken on them.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
import time
from contextlib import suppress
from functools import cached_property
from hashlib import blake2b
from typing import Final

import msgspec
import torch
from msgspec import Struct

from stretto.joined.launch import Launch
from stretto.joined.protocol.run_state import Record
from stretto.joined.protocol.shares import Speed
from stretto.launch.state_folder import state_folder

_RANKS: Final = re.compile(r"--(?:nproc[-_]per[-_]node|num[-_]processes|num_gpus)[= ](\d+)")
_VISIBLE: Final = re.compile(r"CUDA_VISIBLE_DEVICES=([\w,-]*)(?:[ ;]|$)")
_SIZE, _SECONDS, _PATIENCE = 4096, 0.3, 60.0


class _LastRun(Struct):
    command: str = ""
    share: int = 0
    shares: tuple[int, ...] = ()
    gpus: int = 0
    speed: float = 0.0


class Speeds:
    """Keeps the share and the speed of this machine, for its working folder and this number of machines."""

    def __init__(self, launch: Launch, label: int, machines: int) -> None:
        self._launch, self._command = launch, _digest(launch.command)
        place = 0 if launch.is_invited else label
        self._given = launch.shares[place] if place < len(launch.shares) else 0.0
        self._file = state_folder() / "join" / f"{_digest((os.getcwdb(), socket.gethostname(), place, machines))}.speed"

    @cached_property
    def _gpus(self) -> int:
        return _count_gpus(self._launch) if self._launch.gpus is None else 0

    def find(self) -> Speed:
        last = _LastRun()
        with suppress(OSError, msgspec.DecodeError):
            last = msgspec.json.decode(self._file.read_bytes(), type=_LastRun)
        gpus = 0 if self._given else self._gpus
        flops = _ask(sys.executable, "-P", "-m", __name__, str(gpus)) if gpus and _has_accelerator() else ""
        return Speed(
            given=self._given,
            measured=last.speed if last.command == self._command else 0.0,
            former_share=last.share,
            former_shares=last.shares,
            has_other_gpus=last.gpus != self._gpus,
            flops=float(flops.rpartition("\n")[2] or 0),  # (a library may print a banner)
            gpus=gpus,
        )

    def keep(self, machine: int, record: Record, speed: float) -> None:
        shares = tuple(map(record.share_of, range(record.machines)))
        last = _LastRun(self._command, shares[machine], shares, self._gpus, speed)
        with suppress(OSError):  # (the next run then goes by the GPUs, and says so)
            self._file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._file.write_bytes(msgspec.json.encode(last))


def _digest(value: object) -> str:
    return blake2b(ascii(value).encode(), digest_size=8).hexdigest()


def _has_accelerator() -> bool:
    return torch.accelerator.device_count() > 0


def _count_gpus(launch: Launch) -> int:
    """Return the GPUs that the command can use. Stretto's own PyTorch may be a build that sees none."""
    count = torch.accelerator.device_count() or len(re.findall(r"(?m)^GPU \d", _ask("nvidia-smi", "-L")))
    named = _VISIBLE.search(line := " ".join(launch.command))
    if (visible := named[1] if named else os.environ.get("CUDA_VISIBLE_DEVICES")) is not None:
        count = min(count, sum(name not in ("", "-1") for name in visible.split(",")))
    ranks = _RANKS.search(line)
    return min(count, int(ranks[1])) if ranks else count


def _ask(*command: str) -> str:
    """Return what a program prints; nothing if it is missing or fails."""
    with suppress(OSError, subprocess.SubprocessError):
        return subprocess.run(command, capture_output=True, text=True, timeout=_PATIENCE, check=True).stdout
    return ""


def measure_flops(x: torch.Tensor) -> float:
    """Return the FLOPS of products of this square matrix."""
    (x @ x)[0, 0].item()
    begun, products = time.monotonic(), 0
    while (seconds := time.monotonic() - begun) < _SECONDS:
        (x @ x)[0, 0].item()
        products += 1
    return 2 * len(x) ** 3 * products / seconds


if __name__ == "__main__":
    _matrices = (torch.randn(_SIZE, _SIZE, dtype=torch.float16, device=index) for index in range(int(sys.argv[1])))
    sys.stdout.write(str(int(sys.argv[1]) * min(map(measure_flops, _matrices))))  # (ranks wait for the slowest GPU)
