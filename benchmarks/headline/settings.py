"""What is trained, by which system, and on which hosts."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

ALONE, JOINED, SUMMED = "the script alone", "stretto join", "stretto join --strategy allreduce"
DDP, TORCHFT = "DDP", "torchft"
SLOW_LINK: Final = {"rate": "100mbit", "delay": "20ms"}
FAST_LINK: Final = {"rate": "10gbit", "delay": "100us", "queue": "16MiB"}


class Task(Struct, frozen=True):
    """The example's fine-tuning, or a classifier with ``millions`` of weights. A batch takes at least these seconds."""

    steps: int
    batch_seconds: float = 0.0
    millions: int = 0


class Setting(Struct, frozen=True):
    """``loses_one``: whether the last host loses its power for good, shortly before half of its steps."""

    task: Task
    system: str = ALONE
    machines: int = 1
    is_fast: bool = False
    loses_one: bool = False

    @property
    def title(self) -> str:
        link = "fast link" if self.is_fast else "100 Mbit/s"
        return f"{self.machines} hosts, {link}{', one lost' * self.loses_one}" if self.machines > 1 else "1 host"
