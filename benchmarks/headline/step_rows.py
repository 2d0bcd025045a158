"""What ``step_times.py`` compares: the systems, the variants of DDP, and the rows with their ceilings."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import product
from typing import Final, NamedTuple

from msgspec import Struct

from benchmarks.headline.step_recipes import RECIPES, count_weights

ALONE: Final = "alone"
DDP_BEST: Final = "ddp"
DDP_EXACT: Final = "ddp-exact"
DDP_FLOAT16: Final = "ddp-float16"
DEFAULT: Final = "default"
EXACT: Final = "exact"
INT8: Final = "int8"
INT4: Final = "int4"
_SLOW_MOTION_PER_HOST: Final = 4
"""More hosts get a larger factor, because they share the cores."""
HOOK_BITS: Final = {"PowerSGD": 0, "float16": 16, "exact": 32}
"""The bits that each communication hook of DDP sends at least for a weight, in ascending order."""
BUCKETS_MB: Final = (1, 5, 25)
_ONE_BUCKET_MB: Final = 1000
"""For PowerSGD. With several buckets, Gloo gets its all-reduces in another order on each rank."""
_DECIDING_STEPS: Final = 20
"""Without options, ``stretto join`` makes its choices within so many steps."""
_STEADY_STEPS: Final = 6
"""Enough for DDP or the script alone in slow motion, where all steps after the third are alike."""


class System(NamedTuple):
    """A way to run a script.

    Attributes:
        hooks: the communication hooks of which DDP gets the best.
        options: those of ``stretto join``, if it runs the script.
        bits: what these options send for a weight.
    """

    title: str
    hooks: tuple[str, ...] = ()
    options: tuple[str, ...] | None = None
    bits: int | None = None


SYSTEMS: Final = {
    ALONE: System("the script alone"),
    DDP_EXACT: System("exact DDP", hooks=("exact",)),
    DDP_FLOAT16: System("DDP with float16", hooks=("float16",)),
    DDP_BEST: System("DDP at its best", hooks=tuple(HOOK_BITS)),
    DEFAULT: System("Stretto, no options", options=()),
    EXACT: System("Stretto, exact", options=("--strategy=allreduce",), bits=32),
    INT8: System("Stretto, 8 bits", options=("--strategy=allreduce(codec=scaled_int8)",), bits=8),
    INT4: System("Stretto, 4 bits", options=("--strategy=allreduce(codec=scaled_int4)",), bits=4),
}


class Variant(Struct, frozen=True):
    """A setting of DDP."""

    hook: str
    bucket_mb: int

    def __str__(self) -> str:
        return f"{self.hook}, " + ("one bucket" if self.bucket_mb == _ONE_BUCKET_MB else f"{self.bucket_mb} MB")


class Row(NamedTuple):
    """A training on a network, with the systems that it compares unless the command names others."""

    recipe: str
    gigabits: float
    systems: tuple[str, ...]
    steps: int = 24
    hosts: int = 2
    round_trip_ms: int = 0

    @property
    def slow_motion(self) -> int:
        """The factor by which the steps and the links are slowed down."""
        return _SLOW_MOTION_PER_HOST * self.hosts if RECIPES[self.recipe].pace else 1

    def count_steps(self, system: str) -> int:
        if system == DEFAULT:
            return max(self.steps, 2 * _DECIDING_STEPS)
        is_steady = self.slow_motion > 1 and SYSTEMS[system].options is None
        return _STEADY_STEPS if is_steady else self.steps

    def list_variants(self, hook: str, buckets_mb: Sequence[int]) -> list[Variant]:
        """Return those that differ: of the bucket sizes that hold the whole gradient, only the smallest."""
        if hook == "PowerSGD":
            return [Variant(hook, _ONE_BUCKET_MB)]
        too_small = sum(size << 20 < 4 * count_weights(self.recipe) for size in buckets_mb)
        return [Variant(hook, size) for size in sorted(buckets_mb)[: too_small + 1]]

    def time_exchange(self, bits: int) -> float:
        """Return the milliseconds that the link needs for an all-reduce."""
        return 2 * (self.hosts - 1) / self.hosts * count_weights(self.recipe) * bits / (1e6 * self.gigabits)

    def time_ceiling(self, bits: int) -> float | None:
        """Return the milliseconds of a step with a free codec and no latency, if the row has the pace of a GPU."""
        if (pace := RECIPES[self.recipe].pace) is None:
            return None
        share = dict(zip((4, 2, 1), pace.milliseconds, strict=True))[self.hosts]
        return share + max(0.0, self.time_exchange(bits) - 2 / 3 * share)


def _list_paced_rows() -> Iterator[tuple[str, Row]]:
    for model, gigabits, hosts in product(("resnet18", "resnet50", "bert"), (1, 2.5, 10), (2, 4)):
        systems: tuple[str, ...] = (INT8,) if gigabits == 10 else (INT4,)
        if model != "resnet18" and gigabits < 10:
            systems = (DDP_FLOAT16, DDP_BEST, *systems)
        if (model, gigabits, hosts) == ("resnet18", 10, 2):
            systems = (DDP_EXACT, EXACT, *systems)
        yield f"paced-{model}-{gigabits}g-{hosts}hosts", Row(f"paced-{model}", gigabits, systems, 16, hosts)


_EXACT_PAIR: Final = (DDP_EXACT, EXACT)
_SLOW_LINK: Final = (ALONE, DDP_BEST, DEFAULT, INT4)
ROWS: Final = {
    "toy-10g": Row("toy", 10, _EXACT_PAIR, 400),
    "mlp-10g": Row("mlp", 10, _EXACT_PAIR, 200),
    "mlp-2.5g": Row("mlp", 2.5, _EXACT_PAIR, 200),
    "mlp-2.5g-2ms": Row("mlp", 2.5, _EXACT_PAIR, 200, round_trip_ms=2),
    "gpt-10g": Row("gpt", 10, _EXACT_PAIR),
    "gpt-10g-400steps": Row("gpt", 10, (ALONE, DEFAULT), 400),
    "gpt-1g": Row("gpt", 1, (ALONE, INT4)),
    "gpt-0.25g": Row("gpt", 0.25, (DDP_FLOAT16, DDP_BEST, INT4)),
    "resnet18-1g": Row("resnet18", 1, (ALONE, INT4)),
    "lstm-10g": Row("lstm", 10, _EXACT_PAIR),
    "lstm-1g": Row("lstm", 1, _SLOW_LINK),
    "vit-10g": Row("vit", 10, _EXACT_PAIR),
    "vit-1g": Row("vit", 1, _SLOW_LINK),
    "tensors-10g": Row("tensors", 10, _EXACT_PAIR),
    "tensors-1g": Row("tensors", 1, _SLOW_LINK),
    **dict(_list_paced_rows()),
}
