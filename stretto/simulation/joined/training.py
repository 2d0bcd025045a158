"""What the toy scripts of a run train.

Each step of each script adds 1 to a *cell* of its own, in every tensor. So weights show which steps they contain.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Final, NamedTuple

from stretto.hooks.settings import Options
from stretto.joined.protocol.cadence import FRAGMENTS
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.run_state import MIN_INTERVAL, Record

COUNTING: Final = FRAGMENTS
"""The tensors that only steps change. A script may edit one more, or begin to train it later."""
_EXACT: Final = f"streaming_diloco({MIN_INTERVAL}, {FRAGMENTS}, 0, outer=mean, codec=identity)"
_SPARE_SCRIPTS: Final = 8


class Step(NamedTuple):
    """The batch that has filled a cell."""

    machine: int
    epoch: int
    batch: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ToyTraining:
    """The command of a run.

    Attributes:
        shares: each machine's value of ``--share``.
        batches: of a pass, on each machine.
        step_seconds: on each machine.
        is_divided: whether the script has a loader. If not, ``--steps`` names its last step.
        is_exact: whether the exchanges are plain means without a codec, so that other cells stay as they are.
        strategy: the value of ``--strategy``.
        twist: what the script does with its last tensor in the middle of the run: ``edit``, ``unfreeze`` or nothing.
        has_buffer: whether the model has one.
        is_large: whether it is exchanged in pieces, as a large one is.
        saves_every: the steps between the checkpoints from which the script resumes; 0 if it has none.
    """

    shares: tuple[int, ...]
    batches: tuple[int, ...]
    step_seconds: tuple[float, ...]
    epochs: int = 1
    is_divided: bool = True
    is_exact: bool = True
    strategy: str | None = None
    twist: str = ""
    has_buffer: bool = False
    is_large: bool = False
    saves_every: int = 0

    def steps_of(self, machine: int) -> int:
        return self.epochs * self.batches[machine]

    @property
    def cells(self) -> int:
        return self.epochs * (3 * sum(self.batches) + _SPARE_SCRIPTS * max(self.batches))

    @property
    def slots(self) -> list[Slot]:
        return [Slot(f"0.0.0.{index}", "", (self.cells,), "torch.float32") for index in range(COUNTING + 1)]

    @property
    def record(self) -> Record:
        """With which each machine starts."""
        options = Options(strategy=self.strategy, last_step=None if self.is_divided else self.steps_of(0))
        strategy = _EXACT if self.is_exact and self.strategy is None else ""
        return Record(options=options, machines=len(self.shares), strategy=strategy)


def draw_training(rng: random.Random, machines: int, seconds: float) -> ToyTraining:
    """Draw a training that takes about this long, without its exchanges."""
    is_divided, is_exact, steps = rng.random() < 0.8, rng.random() < 0.6, rng.randint(30, 54)
    speeds = [rng.randint(1, 3) for _ in range(machines)] if rng.random() < 0.4 else [1] * machines
    shares, epochs = (speeds, rng.randint(1, 3)) if is_divided else ([1] * machines, 1)
    longer = rng.randrange(machines) if is_divided else 0
    return ToyTraining(
        shares=tuple(shares),
        batches=tuple(steps // epochs * share // max(shares) + (m < longer) for m, share in enumerate(shares)),
        step_seconds=tuple(seconds / steps * max(speeds) / speed for speed in speeds),
        epochs=epochs,
        is_divided=is_divided,
        is_exact=is_exact,
        strategy=None if rng.random() < 0.85 else "local_sgd(8)" if is_exact else "diloco(8)",
        twist=rng.choice(("", "", "edit", "" if is_exact else "unfreeze")),
        has_buffer=rng.random() < 0.25,
        is_large=rng.random() < 0.15,
        saves_every=rng.choice((0, 0, 0, 5, 12)),
    )
