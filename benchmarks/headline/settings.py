"""What is trained, by which system, and on which hosts."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

ALONE, JOINED, SUMMED = "the script alone", "stretto join", "stretto join --strategy allreduce"
DDP, TORCHFT = "DDP", "torchft"
SLOW, GIGABIT, FAST = "100 Mbit/s", "1 Gbit/s", "fast link"
LINKS: Final = {
    SLOW: {"rate": "100mbit", "delay": "20ms"},
    GIGABIT: {"rate": "1gbit", "delay": "2ms", "queue": "4MiB"},
    FAST: {"rate": "10gbit", "delay": "100us", "queue": "16MiB"},
}
LOADING, EVALUATION, GENERATION = "loading", "evaluation", "generation"
PLAIN: Final = "a plain loop"
EPOCHS: Final = "no accumulation"


class Task(Struct, frozen=True):
    """The example's fine-tuning, or a classifier with ``millions`` of weights. A batch takes at least these seconds.

    ``work``: what else takes much of its time, or sets it apart.
    """

    steps: int
    batch_seconds: float = 0.0
    millions: int = 0
    work: str = ""


class Setting(Struct, frozen=True):
    """One training.

    Attributes:
        loses_one: whether the last host loses its power for good, shortly before half of its steps.
        has_nat: whether only the first host can be reached.
        outer: the learning rate and the momentum of torchft's outer optimizer.
    """

    task: Task
    system: str = ALONE
    machines: int = 1
    link: str = SLOW
    loses_one: bool = False
    has_nat: bool = False
    outer: tuple[float, ...] = ()

    @property
    def title(self) -> str:
        hardships = ", one lost" * self.loses_one + ", NAT" * self.has_nat
        return f"{self.machines} hosts, {self.link}{hardships}" if self.machines > 1 else "1 host"
