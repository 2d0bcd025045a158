"""What a rank tells its machine process about the data."""

from __future__ import annotations

from msgspec import Struct


class Measure(Struct, frozen=True, array_like=True):
    """One field of a sample.

    Attributes:
        form: a phrase that must be equal on all machines.
        means, sizes: the mean and the mean absolute value of each quarter. They may differ by ``tolerance``.
    """

    form: str
    means: list[float] = []
    sizes: list[float] = []
    tolerance: float = 0.0


class Probe(Struct, frozen=True, array_like=True):
    """Some samples of a dataset.

    Attributes:
        samples: by index, and by the name of the field.
        may_differ: whether each machine's model may have made the dataset, so that a difference is only a warning.
    """

    samples: dict[int, dict[str, Measure]]
    may_differ: bool = False


class DataState(Struct, frozen=True, kw_only=True):
    """Where the script is in its data.

    Attributes:
        fingerprints: digests that must be equal on all machines, by what they describe.
        samples: a digest of early batches, which must differ between machines; empty if it is not known.
        probes: of the datasets with which the latest training has begun, by a phrase for an error message.
        batches_per_pass: of one rank, in the present pass; 0 if that is not known.
    """

    fingerprints: dict[str, str] = {}
    samples: str = ""
    probes: dict[str, Probe] = {}
    is_resumed_inside_epoch: bool = False
    is_divided: bool = False
    batches_per_pass: int = 0
