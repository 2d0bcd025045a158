"""A machine leaves batches out only if that changes none of the others."""

import random
from functools import partial

import numpy as np
import pytest
import torch
from support.divided_data import make_data
from torch.utils.data import DataLoader, Dataset, Subset

from stretto.hooks.data.checks.collators import find_dependence
from stretto.hooks.data.checks.probes import probe
from stretto.hooks.data.random_streams import RandomStreams


class _Pairs(Dataset):
    """The first part of a sample always follows from its index."""

    def __init__(self, read):
        self.read = read
        self.position = 0
        self.rng = random.Random(0)
        self.cache = {}

    def __len__(self):
        return 48

    def __getitem__(self, index):
        return torch.tensor(float(index)), self.read(self, index)


def _follows_indices(read, workers=0):
    return probe(DataLoader(Subset(_Pairs(read), range(48)), num_workers=workers), RandomStreams(0))[1]


def _count(dataset, _):
    dataset.position += 1
    return dataset.position > 1000


def _take_turns(dataset, _):
    dataset.cache["turn"] = (dataset.cache.get("turn", 0) + 1) % 3
    return dataset.cache["turn"]


def _cache(dataset, index):
    dataset.position += index not in dataset.cache
    return dataset.cache.setdefault(index, index)


def _augment(*_):
    return torch.rand(4) * random.random() + np.random.rand()


@pytest.mark.parametrize(
    "read",
    [lambda dataset, _: dataset.rng.random(), lambda dataset, _: f"text {dataset.rng.random()}", _count, _take_turns],
    ids=["generator", "text", "counter", "turns"],
)
def test_a_dataset_is_loaded_whole_if_any_part_of_a_sample_may_depend_on_earlier_ones(read):
    assert not _follows_indices(read)


@pytest.mark.parametrize("read", [_augment, _cache])
def test_a_dataset_with_a_cache_or_with_augmentation_from_the_global_generators_is_loaded_lazily(read):
    assert _follows_indices(read)


@pytest.mark.proof
def test_a_worker_shows_a_counter_in_its_copy_of_the_dataset():
    assert _follows_indices(_augment, workers=1) and not _follows_indices(_count, workers=1)


class _Collator:
    def __init__(self, **attributes):
        vars(self).update(attributes)

    def __call__(self, rows, **_):
        return rows


def _prepare(collator, *, evaluates):
    loader = DataLoader(range(8), collate_fn=collator)
    return make_data().loading.prepare(loader, evaluates=evaluates)


@pytest.mark.parametrize("evaluates", [False, True])
@pytest.mark.parametrize(
    "collator",
    [
        _Collator(data_collator=_Collator(seed=0, generator=None)),
        _Collator(rng=np.random.default_rng(0)),
        _Collator(rng=random.Random(0)).__call__,
        partial(_Collator(), generator=torch.Generator()),
    ],
    ids=["wrapped seed", "attribute", "method", "partial"],
)
def test_a_collator_with_a_generator_of_its_own_gets_all_batches(collator, evaluates):
    deferral = _prepare(collator, evaluates=evaluates)
    assert deferral.source is None and "generator" in deferral.obstacle


@pytest.mark.parametrize("collator", [None, _Collator(seed=None, choose=random.choice, draw=np.random.rand)])
def test_a_collator_that_draws_from_the_global_generators_gets_only_its_own_batches(collator):
    assert _prepare(collator, evaluates=False).source is not None


def _find_dependence(draw):
    loader = DataLoader(range(8), 2, collate_fn=lambda rows: {"rows": torch.tensor(rows), "noise": draw()})
    return find_dependence(loader, RandomStreams(0))


def test_a_generator_in_a_closure_is_found_and_keeps_its_state():
    generator = random.Random(0)
    assert "different batches" in _find_dependence(generator.random)
    assert generator.random() == random.Random(0).random()


def test_a_collator_passes_with_the_global_generators_and_not_with_an_error():
    assert not _find_dependence(_augment)
    assert "ZeroDivisionError" in _find_dependence(lambda: 1 / 0)
