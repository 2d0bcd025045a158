"""How fast this machine is, as far as it can tell before its command starts."""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from hashlib import blake2b
from inspect import getsource
from pathlib import Path
from typing import Final

import msgspec
import torch
from msgspec import Struct

from stretto.core.decoding import decode_json
from stretto.hooks import gpu_benchmark
from stretto.joined.launch import Launch
from stretto.joined.protocol.run_state import RunConfig
from stretto.joined.protocol.shares import Speed
from stretto.launch.state_folder import state_folder

_RANKS: Final = re.compile(r"--(?:nproc[-_]per[-_]node|num[-_]processes|num_gpus)[= ](\d+)")
_VISIBLE: Final = re.compile(r"CUDA_VISIBLE_DEVICES=([\w,-]*)(?:[ ;]|$)")
_ALL_GPUS: Final = re.compile(r"--nproc[-_]per[-_]node[=\s](?:gpu|auto)\b|--multi[-_]gpu\b")
_PYTHON: Final = re.compile(r"python[\d.]*")
_LAUNCHERS: Final = ("torchrun", "accelerate", "deepspeed")
_PATIENCE: Final = 60.0


class _LastRun(Struct):
    command: str = ""
    share: int = 0
    shares: tuple[int, ...] = ()
    gpus: int = 0
    speed: float = 0.0


class Speeds:
    """Keeps the share and the speed of this machine, for its working folder and this number of machines."""

    def __init__(self, launch: Launch, label: int, machines: int) -> None:
        self._launch = launch
        self._command = _digest(launch.command)
        place = 0 if launch.is_invited else label
        self._given = launch.shares[place] if place < len(launch.shares) else 0.0
        self._file = state_folder() / "join" / f"{_digest((os.getcwdb(), socket.gethostname(), place, machines))}.speed"

    @cached_property
    def _gpus(self) -> int:
        return _count_gpus(self._launch) if self._launch.gpus is None else 0

    def find(self) -> Speed:
        last = _LastRun()
        with suppress(OSError, msgspec.DecodeError):
            last = decode_json(self._file.read_bytes(), _LastRun)
        gpus = 0 if self._given else self._gpus
        return Speed(
            given=self._given,
            measured=last.speed if last.command == self._command else 0.0,
            former_share=last.share,
            former_shares=last.shares,
            has_other_gpus=last.gpus != self._gpus,
            flops=_measure_gpus(self._launch, gpus) if gpus else 0.0,
            gpus=gpus,
        )

    def keep(self, machine: int, config: RunConfig, speed: float) -> None:
        shares = tuple(map(config.share_of, range(config.machines)))
        last = _LastRun(self._command, shares[machine], shares, self._gpus, speed)
        with suppress(OSError):  # (the next run then goes by the GPUs, and says so)
            self._file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._file.write_bytes(msgspec.json.encode(last))


def _digest(value: object) -> str:
    return blake2b(ascii(value).encode(), digest_size=8).hexdigest()


def _count_gpus(launch: Launch) -> int:
    """Return the GPUs that the command uses: one, unless it asks for more. Stretto's own PyTorch may see none."""
    count = torch.accelerator.device_count() or len(re.findall(r"(?m)^GPU \d", _ask("nvidia-smi", "-L")))
    named = _VISIBLE.search(line := " ".join(launch.command))
    if (visible := named[1] if named else os.environ.get("CUDA_VISIBLE_DEVICES")) is not None:
        count = min(count, sum(name not in ("", "-1") for name in visible.split(",")))
    if ranks := _RANKS.search(line):
        return min(count, int(ranks[1]))
    return count if _ALL_GPUS.search(line) else min(count, 1)


def _measure_gpus(launch: Launch, count: int) -> float:
    """Return their FLOPS; 0 if no Python can use them. A process of its own leaves no memory taken on them."""
    line = " ".join(launch.command)
    visible = [f"CUDA_VISIBLE_DEVICES={named[1]}"] if (named := _VISIBLE.search(line)) else []
    for python in dict.fromkeys(filter(None, map(shutil.which, _name_pythons([*launch.command, *line.split()])))):
        said = _ask("env", *visible, python, "-c", getsource(gpu_benchmark), str(count))
        if found := re.search(r"(?m)^FLOPS (\d+)$", said):
            return float(found[1])
    return 0.0


def _name_pythons(words: list[str]) -> Iterator[str]:
    """Yield the Pythons whose PyTorch may use the GPUs, first those of the command with these words."""
    for word in words:
        if _PYTHON.fullmatch(Path(word).name):
            yield word
        elif Path(word).name in _LAUNCHERS and (launcher := shutil.which(word)):
            yield str(Path(launcher).with_name("python"))
    yield from (".venv/bin/python", "python3")
    if torch.accelerator.device_count():
        yield sys.executable


def _ask(*command: str) -> str:
    """Return what a program prints; nothing if it is missing or fails."""
    with suppress(OSError, subprocess.SubprocessError):
        return subprocess.run(command, capture_output=True, text=True, timeout=_PATIENCE, check=True).stdout
    return ""
