"""What a rank tells its machine process about the data."""

from __future__ import annotations

from dataclasses import dataclass, field

from ..encoding import Message
from ..shared.cycles import MOST_BATCHES
from ..shared.recipes import DEFAULT_DIVISION, Recipe, may_change_loss


@dataclass(frozen=True)
class Measure(Message):
    """One field of a sample.

    Attributes:
        form: a phrase that must be equal on all machines.
        means, sizes: the mean and the mean absolute value of each quarter. They may differ by ``tolerance``.
    """

    form: str
    means: list[float] = field(default_factory=list)
    sizes: list[float] = field(default_factory=list)
    tolerance: float = 0.0

    def is_close(self, other: Measure) -> bool:
        pairs = zip(self.means + self.sizes, other.means + other.sizes, strict=True)
        return self.form == other.form and all(abs(x - y) <= max(self.tolerance, other.tolerance) for x, y in pairs)


@dataclass(frozen=True)
class Probe(Message):
    """Some samples of a dataset.

    Attributes:
        samples: by index, and by the name of the field.
        may_differ: whether each machine's model may have made the dataset, so that a difference is only a warning.
        split: a digest of the indices that select the dataset. If these differ too, no model is the cause.
    """

    samples: dict[int, dict[str, Measure]]
    may_differ: bool = False
    split: str = ""


@dataclass(frozen=True, kw_only=True)
class Reading(Message):
    """How far a script has trained its machine's shard, in samples or in batches of all its ranks.

    Attributes:
        loader, unit: the loader's name, and what a position counts.
        epoch: by the script's own count, which may begin anew on a resume.
        position, size: in the shard of that epoch. The size is 0 if it is not known.
        trained: in all epochs since the script has started.
        order, seed: a digest of the beginning of the epoch's order, if that is known, and its seed.
        resumes_first_epoch: whether all steps of the script's checkpoint lie in this epoch.
        is_regular: whether the script trains one whole epoch after another, and nothing else.
        is_shortened: whether this epoch leaves out what the run had trained.
        has_backlog: whether this epoch begins with samples that stayed untrained in the epoch before.
    """

    loader: str = ""
    unit: str = "samples"
    epoch: int = 0
    position: int = 0
    size: int = 0
    trained: int = 0
    order: str = ""
    seed: int | None = None
    resumes_first_epoch: bool = False
    is_regular: bool = True
    is_shortened: bool = False
    has_backlog: bool = False


@dataclass(frozen=True, kw_only=True)
class DataState(Message):
    """Where the script is in its data. A later state makes all earlier ones needless.

    Attributes:
        fingerprints: digests that must be equal on all machines, by what they describe.
        samples: a digest of early batches, which must differ between machines; empty if it is not known.
        inputs: without a loader, digests of what the model receives, in the same steps on all machines.
        has_all_inputs: whether no further one follows.
        skipping_sampler: the name of a batch sampler that resumes as if it yielded only this machine's batches.
        reading: None until a divided loader trains.
        probes: of the datasets with which the latest training has begun, by a phrase for an error message.
        has_other_data: whether it has made steps without a batch of the loader, as on rollouts.
        has_several_datasets: whether the script has trained on more than one so far.
        steps_per_epoch: the optimizer steps of the present epoch; 0 if that is not known.
        max_shortening: how many times fewer steps any number of machines can make of it; 0 if that is not known.
        division: the division by which the script trains.
        read_ahead: the steps whose slices a loader cuts in advance.
        keeps_orders: whether its loaders shuffle with the script's own generator.
        is_alone: whether it computes all of each step, although it could all-reduce.
        has_batch_norm: whether the test of its loss has found one.
        pass_seconds: for each timed backward pass of a step, with its forward pass: of a whole batch and of half.
        noise_scale: that of the gradients, in steps' worth of samples; None until it is measured.
        most_batches: for how many steps an update of the script's optimizers can stand.
        fills_table: whether the loop writes values of its batches into a tensor with a row for each sample.
        has_estimates: whether the script has read metrics of only this machine's samples.
        lasting_estimates: why it would read those in each shared step, as a clause; empty if it would not.
        has_late_sums: whether it computes metrics after its backward pass from outputs that do not travel. A script
            that catches up then lacks those of its last replayed step.
    """

    fingerprints: dict[str, str] = field(default_factory=dict)
    samples: str = ""
    inputs: tuple[str, ...] = ()
    has_all_inputs: bool = False
    probes: dict[str, Probe] = field(default_factory=dict)
    has_other_data: bool = False
    has_several_datasets: bool = False
    is_resumed_inside_epoch: bool = False
    is_divided: bool = False
    steps_per_epoch: int = 0
    max_shortening: int = 0
    skipping_sampler: str = ""
    reading: Reading | None = None
    division: str = DEFAULT_DIVISION
    recipe: Recipe = field(default_factory=Recipe)
    read_ahead: int = 0
    keeps_orders: bool = False
    is_alone: bool = False
    has_batch_norm: bool = False
    pass_seconds: tuple[tuple[float, ...], ...] = ()
    noise_scale: float | None = None
    most_batches: int = MOST_BATCHES
    fills_table: bool = False
    has_estimates: bool = False
    lasting_estimates: str = ""
    has_late_sums: bool = False

    @property
    def turn_harm(self) -> str:
        """Why turns are possible but harmful, so that ``--fastest`` takes none; a clause, or nothing."""
        if self.fills_table:
            return "the loop fills a table with a row for each sample, and each machine would fill only its own rows"
        if self.most_batches == 1:
            return "the optimizer is not Adam or one of its relatives, Muon, or SGD with a momentum of at most 0.98"
        return ""

    @property
    def slices_unknown_loss(self) -> bool:
        return may_change_loss(self.division, self.recipe)


@dataclass(frozen=True, kw_only=True)
class DataOrder(Message):
    """How far the run has trained a machine's shard. Epochs have the script's own numbers.

    Attributes:
        epoch, position: leave out what lies before.
        seed: that of the run's order in this epoch, from which the later orders follow. They no longer follow from
            the script's own generator, whatever the epoch.
    """

    epoch: int
    position: int = 0
    seed: int | None = None


@dataclass(frozen=True, kw_only=True)
class Shortfall(Message):
    """What stays untrained in an epoch, which has the script's own number.

    Attributes:
        gaps: each is a machine, with a start and a stop in its shard. None is the end of the shard.
        vacant: the shards that no machine will train in the next epoch.
    """

    epoch: int
    gaps: tuple[tuple[int, int, int | None], ...]
    vacant: frozenset[int] = frozenset()
