"""Reads a few samples of a dataset and measures them, so that machines can tell whether they have the same data."""

from __future__ import annotations

import random
import zlib
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, is_dataclass
from functools import partial
from itertools import islice, pairwise
from typing import Any, Final, NamedTuple

import torch
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset, get_worker_info

from ...intercept.entropy import ENTROPY
from ...messages.data import Measure
from ...shared.counters import read_counters
from ...shared.optional_numpy import HAS_NUMPY, np
from ..generators import keeping
from ..random_streams import CommonState, RandomStreams, seed_globally
from .traces import Traces

_SAMPLES: Final = 12
_FIELDS: Final = 8
_PARTS: Final = 4
_TOLERANCE: Final = 0.03
"""Relative to the size of the values. Decoders and processors round differently."""
_DEPTH: Final = 4
_ATTRIBUTES: Final = 256
_DISTINCT: Final = 3
_TIMEOUT_SECONDS: Final = 120


class _Reading(NamedTuple):
    """``counters`` are those of the dataset afterward. Only ``fields`` can be compared among machines."""

    fields: dict[str, Measure]
    texts: list[str]
    counters: list[dict[str, int]]


class Probed(NamedTuple):
    """The measures of samples at fixed indices.

    Attributes:
        follows_indices: whether the index determines a sample.
        has_state: whether a reading changes the later ones.
    """

    samples: dict[int, dict[str, Measure]]
    follows_indices: bool
    has_state: bool


def probe(loader: DataLoader[Any], streams: RandomStreams, *, is_alone: bool = False) -> Probed:
    """Read some samples twice. Main thread only.

    Augmentation draws the same global random numbers on all machines. A field that still differs between two readings
    has another source of chance, and is left out. A script that ``is_alone`` may also use ``default_rng()``.
    """
    size = len(loader.dataset)  # type: ignore[arg-type]
    indices = sorted({size * (2 * at + 1) // (2 * _SAMPLES) for at in range(_SAMPLES)})
    containers = [] if loader.num_workers else list(_containers(loader.dataset))
    states = [x.bit_generator.state for x in ENTROPY.generators] if is_alone else []
    read_all = partial(_read_twice, loader, indices, streams, states, containers)
    before = _copy_all(containers)
    read = read_all()
    first = read[1 : len(indices) + 1]
    second = read[len(indices) + 2 :]
    pairs = [(one.fields, other.fields) for one, other in zip(first, second, strict=True)]
    varying = {name for one, other in pairs for name in one | other if one.get(name) != other.get(name)}
    samples = {
        index: {name: measure for name, measure in one.fields.items() if name not in varying}
        for index, one in zip(indices, first, strict=True)
    }
    repeats = not varying and [one.texts for one in first] == [one.texts for one in second]
    if not repeats and streams.keeps_generators and containers:
        # The dataset may remember its latest samples, as for a mosaic. A further reading shows if that can be undone.
        after = _copy_all(containers)
        _restore(before)
        _restore(before if [x[:2] for x in read_all()] == [x[:2] for x in read] else after)
    counts = first[-1].counters != second[-1].counters  # (until then, it may have filled a cache)
    differ = any(one != other for one, other in pairwise(samples.values()))
    return Probed(samples, repeats and not counts and differ, counts or not repeats)


def _read_twice(
    loader: DataLoader[Any], indices: list[int], streams: RandomStreams, states: list[Any], containers: list[Any]
) -> list[_Reading]:
    traces = Traces(loader.dataset if streams.keeps_generators and not loader.num_workers else None)
    with CommonState(streams, 0), _refilling(containers), _keeping_generators(containers), traces.removed():
        reader = iter(_reader(loader, indices, states))
        read = list(islice(reader, len(indices) + 1))
        traces.note_counters()
        return [*read, *reader]


def _keeping_generators(containers: list[Any]) -> AbstractContextManager[None]:
    """Afterward, those of ``default_rng()`` and those in these containers are as before."""
    kinds = (random.Random, torch.Generator, *((np.random.RandomState,) if HAS_NUMPY else ()))
    values = (x for one in containers if isinstance(one, dict) for x in islice(one.values(), _ATTRIBUTES))
    return keeping([*ENTROPY.generators, *(x for x in values if type(x) in kinds)])


def tells_apart(samples: dict[int, dict[str, Measure]]) -> bool:
    """Return whether the samples differ so clearly that a comparison would notice another selection of them."""
    distinct: list[dict[str, Measure]] = []
    for one in samples.values():
        if not any(all(x.is_close(other.get(name, x)) for name, x in one.items()) for other in distinct):
            distinct.append(one)
    return len(distinct) >= _DISTINCT


def has_position(dataset: object) -> bool:
    """Return whether a dataset holds an iterator, an open file or a queue. Reading a sample may then use it up."""
    if isinstance(dataset, Subset | ConcatDataset):
        return any(map(has_position, [dataset.dataset] if isinstance(dataset, Subset) else dataset.datasets))
    attributes = getattr(dataset, "__dict__", {}).values()
    return any(isinstance(x, Iterator) or hasattr(type(x), "get_nowait") for x in attributes)


def _layers(dataset: object, depth: int = _DEPTH) -> Iterator[object]:
    """Yield a dataset, and those that it wraps."""
    yield dataset
    for value in dataset.datasets if isinstance(dataset, ConcatDataset) else getattr(dataset, "__dict__", {}).values():
        if depth and (isinstance(value, Dataset) or isinstance(dataset, Subset | ConcatDataset)):
            yield from _layers(value, depth - 1)


def _containers(dataset: object) -> Iterator[Any]:
    """Yield the attributes of a dataset, the containers among them, and those of the datasets that it wraps."""
    for layer in _layers(dataset):
        attributes = getattr(layer, "__dict__", {})
        yield attributes
        yield from (value for value in (layer, *attributes.values()) if type(value) in (list, deque, dict, set))


@contextmanager
def _refilling(containers: list[Any]) -> Iterator[None]:
    """Restore all these containers if one of them shrinks, as that of a dataset does that pops its samples."""
    saved = _copy_all(containers)
    try:
        yield
    finally:
        if any(len(container) < len(before) for container, before in saved):
            _restore(saved)


def _copy_all(containers: list[Any]) -> list[tuple[Any, Any]]:
    return [(container, container.copy()) for container in containers]


def _restore(saved: list[tuple[Any, Any]]) -> None:
    for container, before in saved:
        container.clear()
        (container.extend if isinstance(container, list | deque) else container.update)(before)


def _reader(loader: DataLoader[Any], indices: list[int], states: list[Any]) -> DataLoader[Any]:
    """Read the samples twice, each time after one that lets the dataset set itself up.

    The two readings are thus a prime number apart, which shows a dataset that takes turns among a few sources.
    If the loader has workers, one of them reads. A file that the dataset opened here would be shared by later workers.
    """
    options: dict[str, Any] = {}
    if loader.num_workers:
        options = {name: getattr(loader, name) for name in ("worker_init_fn", "multiprocessing_context")}
        options |= {"num_workers": 1, "timeout": _TIMEOUT_SECONDS}
    order = [indices[0], *indices]
    collate = _Collate(len(order), None if loader.num_workers else loader.dataset, states)
    return DataLoader(loader.dataset, sampler=2 * order, collate_fn=collate, **options)


@dataclass
class _Collate:
    """Measures a sample, and seeds the reading of the next one in the same way with and without a worker."""

    period: int
    dataset: object
    """None if a worker reads its own copy."""
    states: list[Any]
    """With which the generators of ``default_rng()`` begin each reading."""
    calls: int = 0

    def __call__(self, batch: Any) -> _Reading:
        seed_globally(self.calls % self.period)
        for generator, state in zip(ENTROPY.generators, self.states, strict=False):
            generator.bit_generator.state = state
        self.calls += 1
        sample = batch[0] if isinstance(batch, list) and len(batch) == 1 else batch
        texts = [x for _, x in list_fields(sample, "sample") if isinstance(x, str)]
        dataset = getattr(get_worker_info(), "dataset", None) if self.dataset is None else self.dataset
        return _Reading(_measure_sample(sample), texts, [*map(read_counters, _layers(dataset))])


def _measure_sample(sample: object) -> dict[str, Measure]:
    """Text counts only in samples without numbers, and without its folders. It often is the path of a file."""
    arrays = islice(((name, x) for name, x in list_fields(sample, "sample") if not isinstance(x, str)), _FIELDS)
    if found := {name: _measure(array) for name, array in arrays}:
        return found
    texts = islice(list_fields(sample, "sample"), _FIELDS)
    return {
        name: Measure(f"text with checksum {zlib.crc32(ascii(x.rpartition('/')[2]).encode())}") for name, x in texts
    }


def list_fields(item: Any, name: str) -> Iterator[tuple[str, Any]]:
    """Yield the arrays and the texts in a sample."""
    if isinstance(item, str):
        yield name, item
    elif isinstance(item, torch.Tensor):
        if item.layout == torch.strided and not item.is_complex():
            yield name, item.detach()
    elif _is_numbers(item):
        with suppress(RuntimeError, ValueError):  # (an integer of more than 64 bits)
            yield name, torch.tensor(item, device="cpu")
    elif HAS_NUMPY and hasattr(item, "__array_interface__"):
        if (array := np.asarray(item)).dtype.kind in "biuf":
            yield name, array
    elif isinstance(item, Mapping | list | tuple):
        for key in sorted(item, key=str) if isinstance(item, Mapping) else range(len(item)):
            yield from list_fields(item[key], f"{name}[{key!r}]")
    elif hasattr(item, "to_dict"):
        yield from list_fields(item.to_dict(), name)
    elif is_dataclass(item):
        yield from list_fields({key: getattr(item, key, None) for key in item.__dataclass_fields__}, name)


def _is_numbers(item: object) -> bool:
    return all(isinstance(x, int | float) for x in (item if isinstance(item, list) else [item]))


def _measure(array: Any) -> Measure:
    """Labels and tokens must be equal. Floats, pixels and sound may be rounded."""
    if isinstance(array, torch.Tensor):
        values = array.cpu().double()
        is_float = array.is_floating_point()
    else:
        values = torch.from_numpy(array.astype(np.float64))
        is_float = array.dtype.kind == "f"
    parts = [part for part in values.flatten().nan_to_num(posinf=0, neginf=0).tensor_split(_PARTS) if len(part)]
    means = [float(part.mean()) for part in parts]
    sizes = [float(part.abs().mean()) for part in parts]
    is_rounded = is_float or (array.itemsize <= 2 and values.numel() > 1)
    tolerance = _TOLERANCE * max(sizes, default=0.0) + 1e-6 if is_rounded else 0.0
    return Measure(f"shape {list(array.shape)}", means, sizes, tolerance)
