"""What the toy scripts of a run train.

Each step of each script adds 1 to a *cell* of its own, in every tensor. So weights show which steps they contain.
With shared steps, a cell stands for the samples that one script has computed of a step. The last tensor then gets
another value than 1 if the optimizer has a wrong state.
"""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from stretto.hooks.messages.gradients import GradientSizes
from stretto.hooks.settings import ALLREDUCE, ALLREDUCE_BY_BITS, Options
from stretto.hooks.shared.recipes import Recipe
from stretto.hooks.shared.tiles import EXACT, Precision, Tile, Tiles
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.run_state import MIN_INTERVAL, RunConfig
from stretto.joined.protocol.sync.cadence import FRAGMENTS

COUNTING: Final = FRAGMENTS
"""The tensors that only steps change. A script may edit one more, or begin to train it later."""
ROUNDING: Final = 1e-4
"""A cell with less than this is empty."""
_EXACT: Final = f"streaming_diloco({MIN_INTERVAL}, {FRAGMENTS}, 0, outer=mean, codec=identity)"
_COLUMNS: Final = 8
_PROBED_NUMEL: Final = 1 << 18
_EARLY_BUCKETS: Final = 2
_TILES: Final = 3
_MAX_COPIES: Final = 4
_SPARE_SCRIPTS: Final = 8


class Step(NamedTuple):
    """The batch that has filled a cell.

    Attributes:
        samples: of a shared step, by their numbers in that step.
        basis: how many cells the weights had, with which these samples were computed.
        is_common: whether all machines compute this batch, as at the ends of an epoch with turns.
    """

    machine: int
    epoch: int
    batch: int
    samples: tuple[int, ...] = ()
    basis: int = 0
    is_common: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ToySteps:
    """How a script shares its steps.

    Attributes:
        recomputes: whether it can compute the micro-batches of a lost machine, as ``Trainer`` can.
        sends_early: whether it sends a bucket before its gradients are final. It then has several buckets.
        is_local: whether the machines share their memory, as the copies of ``--local`` do.
        read_ahead: the steps whose slices its loader cuts in advance.
        fast_forward_seconds: for a step that the run has made.
        planned_steps: the length that it tells the run; 0 for none. It stops early, as only long ones change modes.
        divide: the value of ``--divide``.
        saves_only_weights: whether it begins with its first step again when it resumes.
        may_train_alone: whether the run may leave machines out. A plain loop then has whole first batches.
        fastest: whether such a run has ``--fastest``.
        least_work: the part of a whole step's time that even the smallest slice takes.
        has_batch_norm: whether slices would change it.
        times_slice: whether a plain loop times half a batch in advance.
        noise: by what part the time of a step varies.
        is_probed: whether its gradients have a megabyte, so that the rate of the link matters.
        idle_work: the part of a whole step's time that another machine's turn takes.
        obstacle_at: the step from which on it cannot take turns; 0 for none. Its recipe may rule them out at once.
        first_turn: the step after which the default may take turns, since the real rule needs long runs; 0 keeps that.
        noise_scale: that of the gradients, which the script knows from that step on.
        early_steps, early_error: in its first steps, the variance of the error of 4 bits over that of a batch.
    """

    recipe: Recipe
    recomputes: bool = False
    sends_early: bool = False
    is_local: bool = False
    read_ahead: int = 0
    fast_forward_seconds: float = 0.005
    hides_gradients: bool = False
    planned_steps: int = 1_000_000
    divide: str = "steps"
    saves_only_weights: bool = False
    may_train_alone: bool = False
    fastest: bool = True
    least_work: float = 0.0
    has_batch_norm: bool = False
    times_slice: bool = True
    noise: float = 0.0
    is_probed: bool = False
    idle_work: float = 0.01
    obstacle_at: int = 0
    first_turn: int = 0
    noise_scale: float = 1000.0
    early_steps: int = 0
    early_error: float = 0.0

    @property
    def samples(self) -> int:
        """Of a step."""
        return self.recipe.micro_batches * self.recipe.batch_size


@dataclass(frozen=True, slots=True, kw_only=True)
class ToyTraining:
    """The command of a run.

    Attributes:
        shares: each machine's value of ``--share``; 0 if it has none.
        batches: of an epoch, on each machine.
        step_seconds: of a whole step, on each machine.
        is_divided: whether the script has a loader. If not, ``--steps`` names its last step.
        is_exact: whether the exchanges are plain means without a codec, so that other cells stay as they are.
        strategy: the value of ``--strategy``.
        twist: what the script does with its last tensor in the middle of the run: ``edit``, ``unfreeze`` or nothing.
        has_buffer: whether the model has one.
        is_large: whether it is exchanged in pieces, as a large one is.
        saves_every: the steps between the checkpoints from which the script resumes; 0 if it has none.
        resumes_with: the number of machines after a power cut; 0 for as many as before.
        rate: the bytes that each machine can send in a second.
        shared: None if the machines divide the epochs.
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
    resumes_with: int = 0
    rate: float = math.inf
    shared: ToySteps | None = None

    def steps_of(self, machine: int) -> int:
        return self.epochs * self.batches[machine]

    @property
    def cells(self) -> int:
        return self.epochs * (3 * sum(self.batches) + _SPARE_SCRIPTS * max(self.batches))

    @property
    def bucket_cells(self) -> list[slice]:
        """The cells of each bucket of the gradient. They take turns, so that a step has cells in several buckets."""
        count = _EARLY_BUCKETS if self.shared and self.shared.sends_early else 1
        return [slice(first, None, count) for first in range(count)]

    @property
    def tiles(self) -> tuple[Tiles, ...]:
        """Each bucket is a matrix, in which each cell fills a row. It has several tiles, and so several owners."""
        columns = _COLUMNS
        if self.shared and self.shared.is_probed:
            columns *= _PROBED_NUMEL // (_COLUMNS * self.cells) + 1
        rows = (len(range(self.cells)[cells]) for cells in self.bucket_cells)
        return tuple(tuple(Tile(columns, (count + at) // _TILES) for at in range(_TILES)) for count in rows)

    @property
    def sizes(self) -> GradientSizes:
        return GradientSizes(0, *(sum(map(Precision(bits).count_bytes, self.tiles)) for bits in (EXACT, 8, 4)))

    @property
    def slots(self) -> list[Slot]:
        return [Slot(f"0.0.0.{index}", "", (self.cells,), "torch.float32") for index in range(COUNTING + 1)]

    @property
    def config(self) -> RunConfig:
        """With which each machine starts."""
        options = Options(
            strategy=self.strategy,
            last_step=None if self.is_divided else self.steps_of(0),
            divide=self.shared.divide if self.shared else "epochs",
            may_train_alone=self.shared is not None and self.shared.may_train_alone,
            fastest=self.shared is not None and self.shared.fastest,
        )
        strategy = _EXACT if self.is_exact and (self.strategy is None or options.gradient_bits) else ""
        return RunConfig(options=options, machines=len(self.shares), strategy=strategy)


def draw_training(rng: random.Random, machines: int, seconds: float) -> ToyTraining:
    """Draw a training that takes about this long, without its exchanges."""
    is_divided = rng.random() < 0.8
    is_exact = rng.random() < 0.6
    steps = rng.randint(30, 54)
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


def draw_shared_training(rng: random.Random, machines: int, seconds: float) -> ToyTraining:
    """The same with shared steps."""
    strategy = rng.choices((None, ALLREDUCE, "local_sgd(8)"), (7, 2, 1))[0]
    steps = rng.randint(12, 24) if strategy == ALLREDUCE else rng.randint(24, rng.choice((40, 40, 72)))
    epochs = rng.randint(1, 3)
    speeds = [rng.randint(1, 3) for _ in range(machines)] if rng.random() < 0.4 else [1] * machines
    shared = _draw_steps(rng, machines, seconds / steps, may_hide=strategy is None)
    shared = replace(shared, is_local=machines <= _MAX_COPIES and steps % 5 < 2)
    total = sum(sorted(speeds)[-shared.samples :])
    return ToyTraining(
        shares=tuple(speeds) if rng.random() < 0.15 else (0,) * machines,
        batches=(steps // epochs,) * machines,
        step_seconds=tuple(seconds / steps * total / speed for speed in speeds),
        epochs=epochs,
        is_exact=strategy is not None or rng.random() < 0.85,
        strategy=[*ALLREDUCE_BY_BITS.values()][steps % 3] if strategy == ALLREDUCE else strategy,
        has_buffer=rng.random() < 0.15,
        is_large=rng.random() < 0.05,
        saves_every=rng.choice((0, 0, 0, 7, 12)),
        shared=shared,
    )


def draw_default_training(rng: random.Random, machines: int, seconds: float) -> ToyTraining:
    """The same without any option, so that one machine may train alone. It would take about twice as long."""
    steps = rng.randint(48, 96)
    epochs = rng.randint(1, 3)
    step_seconds = 2 * seconds / steps
    shared = _draw_steps(rng, machines, step_seconds, may_hide=False)
    if rng.random() < 0.3:
        shared = replace(shared, recipe=Recipe(batch_size=8, slices=8), recomputes=False, is_probed=True)
    return ToyTraining(
        shares=(0,) * machines,
        batches=(steps // epochs,) * machines,
        step_seconds=tuple(step_seconds * rng.choice((1, 1, 0.5, 2)) for _ in range(machines)),
        epochs=epochs,
        has_buffer=rng.random() < 0.15,
        saves_every=rng.choice((0, 0, 0, 7, 12)),
        shared=replace(
            shared,
            may_train_alone=True,
            divide="auto",
            least_work=rng.choice((0.0, 1.0, 1.0)),
            planned_steps=rng.choice((steps, 1000, 1_000_000)),
            fastest=rng.random() < 0.3,
            times_slice=rng.random() < 0.5,
        ),
        rate=rng.choice((math.inf, 125e6, 12.5e6)),
    )


def draw_training_with_turns(rng: random.Random, machines: int, seconds: float) -> ToyTraining:
    """The same with ``--divide turns``, or with a default that soon may take turns."""
    is_default = rng.random() < 0.5
    strategy = None if is_default else rng.choices((None, ALLREDUCE, "local_sgd(8)"), (7, 2, 1))[0]
    steps = rng.randint(24, 48) * min(machines, _MAX_COPIES)
    epochs = rng.randint(1, 3)
    speeds = [rng.choice((1, 2, 4)) for _ in range(machines)] if rng.random() < 0.5 else [1] * machines
    shared = _draw_steps(rng, machines, seconds / steps, may_hide=False)
    recipe = replace(shared.recipe, turn_obstacle="")
    if rng.random() < 0.4:
        recipe = replace(recipe, micro_batches=1, loss_obstacle="the toy compares its samples")
    return ToyTraining(
        shares=tuple(speeds) if rng.random() < 0.1 else (0,) * machines,
        batches=(steps // epochs,) * machines,
        step_seconds=tuple(seconds / steps * sum(speeds) / speed for speed in speeds),
        epochs=epochs,
        is_exact=strategy is not None or rng.random() < 0.85,
        strategy=strategy,
        has_buffer=rng.random() < 0.15,
        saves_every=rng.choice((0, 0, 7, 25)),
        resumes_with=rng.randint(max(2, machines - 1), machines + 1),
        shared=replace(
            shared,
            recipe=recipe,
            divide="auto" if is_default else "turns",
            may_train_alone=is_default,
            is_local=machines <= _MAX_COPIES and rng.random() < 0.2,
            least_work=rng.choice((0.8, 1.0)) * recipe.micro_batches,
            idle_work=rng.choice((0.01, 0.01, 0.01, 1.0)),
            obstacle_at=rng.choice((0, 0, 0, 2 * steps // 3)),
            first_turn=rng.choice((4, 16)),
        ),
    )


def _draw_steps(rng: random.Random, machines: int, step_seconds: float, *, may_hide: bool) -> ToySteps:
    framework = rng.choice(("Trainer", "Trainer", "Lightning", ""))
    batches = rng.choice((1, 2, machines, machines + 1, 2 * machines + 1)) if framework else 1
    size = rng.choice((2, 8, 2 * machines)) if batches < machines else 1
    return ToySteps(
        recipe=Recipe(
            framework=framework, micro_batches=batches, batch_size=size, slices=size, counts_steps=bool(framework)
        ),
        recomputes=framework == "Trainer",
        sends_early=(batches + size) % 2 == 1,
        read_ahead=rng.choice((0, 1, 4)),
        fast_forward_seconds=step_seconds * rng.choice((0.02, 0.02, 0.5, 1.5)),
        hides_gradients=may_hide and rng.random() < 0.35,
        saves_only_weights=not framework and rng.random() < 0.3,
    )
