"""A machine leaves batches out only if that changes none of the others."""

import random

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, Subset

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
