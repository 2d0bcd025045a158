"""Scripts whose data ``stretto join`` divides. Machines and ranks are imitated one after the other."""

import contextlib
import copy
import itertools
import random
import sys
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    IterableDataset,
    SubsetRandomSampler,
    WeightedRandomSampler,
    get_worker_info,
)

from stretto.hooks.data import patches
from stretto.hooks.data.rank_data import RankData
from stretto.hooks.intercept import dispatch, patch
from stretto.hooks.settings import Options, Settings


@dataclass
class Rank:
    """What a script has done."""

    division: RankData
    said: list
    batches: list = field(default_factory=list)
    ends: list = field(default_factory=list)
    result: Any = None

    def step(self, batch=()):
        self.batches.append(torch.as_tensor(batch).tolist())
        torch.rand(len(self.said) + sum(self.batches[-1]) % 5)  # as dropout does, by the size of a batch
        self.division.on_step()
        if self.division.progress.ends_epoch:
            self.ends.append(len(self.batches))

    @property
    def place(self):
        """The epoch, its batches so far and in all, their size, and whether the script has resumed inside one."""
        progress = self.division.progress
        current = progress.leading
        batches = current.skipped + current.drawn
        return progress.epoch, batches, current.length, current.batch_size, progress.resumed_inside_epoch

    def train(self, loader):
        """Make a pass, and return its samples."""
        first = len(self.batches)
        for batch in loader:
            self.step(batch)
        return flat(self.batches[first:])


def draw():
    return torch.rand(()).item(), np.random.rand(), random.random()


def flat(lists):
    return [x for part in lists for x in part]


@contextlib.contextmanager
def patches_are_undone():
    with pytest.MonkeyPatch.context() as undo:
        undo.setattr(patch, "setattr", undo.setattr, raising=False)
        for module in (patches, dispatch):
            undo.setattr(module, "when_imported", lambda name, call: name in sys.modules and call(sys.modules[name]))
        for point in dispatch._ALL:
            undo.setattr(point, "__dict__", {name: copy.copy(value) for name, value in vars(point).items()})
        numpy = np.random.get_bit_generator()
        np.random.set_bit_generator(np.random.MT19937())  # as in a new process
        try:
            yield
        finally:
            np.random.set_bit_generator(numpy)


def make_data(machine=0, machines=2, seed=0, choice="auto", say=print, is_trusted=False, divide="epochs", **settings):
    options = Options(seed=seed, data=choice, trusts_data=is_trusted, divide=divide)
    return RankData(Settings(machine=machine, machines=machines, options=options, address="", **settings), say)


def run(script, machine=0, machines=2, choice="auto", seed=7, **options):
    said = []
    rank = Rank(make_data(machine, machines, seed, choice, said.append, **options), said)
    with patches_are_undone():
        rank.division.install()
        rank.result = script(rank)
    return rank


def run_all(script, machines=2, **options):
    return [run(script, machine, machines, **options) for machine in range(machines)]


def disagreements(first, second):
    mine, theirs = first.division.comparisons.fingerprints(), second.division.comparisons.fingerprints()
    assert mine.keys() & theirs.keys()
    return sorted(key for key in mine.keys() & theirs.keys() if mine[key] != theirs[key])


def assert_each_sample_once_per_epoch(ranks, samples):
    for epoch in zip(*(rank.result for rank in ranks), strict=True):
        assert sorted(flat(epoch)) == sorted(samples)


class Stream(IterableDataset):
    """Shuffles with Python's generator, and divides its samples among data workers."""

    def __init__(self, size):
        self.size = size

    def __iter__(self):
        worker = get_worker_info()
        samples = list(range(self.size))[slice(worker.id, None, worker.num_workers) if worker else slice(None)]
        random.shuffle(samples)
        return iter(samples)


class SizedStream(Stream):
    def __len__(self):
        return self.size


class StatefulStream(IterableDataset):
    position = 0

    def __len__(self):
        return 50

    def __iter__(self):
        while self.position < 50:
            self.position += 1
            yield self.position - 1

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class Pairs:
    """A sampler whose neighbors belong together."""

    def __len__(self):
        return 50

    def __iter__(self):
        for pair in np.random.permutation(25):
            yield from (2 * int(pair), 2 * int(pair) + 1)


class Forever:
    def __init__(self, batches):
        self.batches = batches

    def __iter__(self):
        return itertools.chain.from_iterable(itertools.repeat(self.batches))


class Endless(DataLoader):
    """Keeps one iterator for all epochs."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        vars(self)["batch_sampler"] = Forever(self.batch_sampler)
        self.running = super().__iter__()

    def __len__(self):
        return len(self.batch_sampler.batches)

    def __iter__(self):
        return itertools.islice(self.running, len(self))


DATA = list(range(50))
LOADERS = {
    "shuffle": lambda: DataLoader(DATA, 4, shuffle=True),
    "generator": lambda: DataLoader(DATA, 4, shuffle=True, generator=torch.Generator().manual_seed(1)),
    "subset": lambda: DataLoader(list(range(80)), 4, sampler=SubsetRandomSampler(DATA)),
    "weighted": lambda: DataLoader(DATA, 4, sampler=WeightedRandomSampler([1] * 50, 50, replacement=False)),
    "own sampler": lambda: DataLoader(DATA, 4, sampler=Pairs()),
    "batch sampler": lambda: DataLoader(DATA, batch_sampler=BatchSampler(Pairs(), 4, False)),
    "batches as samples": lambda: DataLoader(torch.arange(50), None, sampler=BatchSampler(Pairs(), 4, False)),
    "persistent workers": lambda: DataLoader(DATA, 4, shuffle=True, num_workers=1, persistent_workers=True),
    "endless": lambda: Endless(DATA, 4, shuffle=True),
    "stream": lambda: DataLoader(SizedStream(50), 4),
    "stream with workers": lambda: DataLoader(Stream(50), 5, num_workers=2, persistent_workers=True),
}
