"""What a rank tells its machine process about the data."""

from __future__ import annotations

from dataclasses import dataclass, field

from .encoding import Message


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


@dataclass(frozen=True)
class Probe(Message):
    """Some samples of a dataset.

    Attributes:
        samples: by index, and by the name of the field.
        may_differ: whether each machine's model may have made the dataset, so that a difference is only a warning.
    """

    samples: dict[int, dict[str, Measure]]
    may_differ: bool = False


@dataclass(frozen=True, kw_only=True)
class DataState(Message):
    """Where the script is in its data.

    Attributes:
        fingerprints: digests that must be equal on all machines, by what they describe.
        samples: a digest of early batches, which must differ between machines; empty if it is not known.
        probes: of the datasets with which the latest training has begun, by a phrase for an error message.
        batches_per_pass: of one rank, in the present pass; 0 if that is not known.
        steps_per_pass: the optimizer steps of the present pass; 0 if that is not known.
    """

    fingerprints: dict[str, str] = field(default_factory=dict)
    samples: str = ""
    probes: dict[str, Probe] = field(default_factory=dict)
    is_resumed_inside_epoch: bool = False
    is_divided: bool = False
    batches_per_pass: int = 0
    steps_per_pass: int = 0


@dataclass(frozen=True, kw_only=True)
class DataOrder(Message):
    """How far the run has trained a machine's share."""
