"""Iterable datasets that workers read: each batch of a worker is trained once, by one of the agents."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from stretto.data import Shard
from stretto.errors import DataError, UsageError


class Lines(IterableDataset[Any]):
    """Yields a part of 23 numbers in each worker, shuffled with the global random generator."""

    def __init__(self) -> None:
        self.epoch = 0

    def __len__(self) -> int:
        return 23

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[Any]:
        info = get_worker_info()
        worker, workers = (info.id, info.num_workers) if info else (0, 1)
        numbers = torch.arange(23)[worker::workers]
        return ((number, self.epoch) for number in numbers[torch.randperm(len(numbers))])


class Whole(Lines):
    def __iter__(self) -> Iterator[Any]:
        return iter(range(23))


@pytest.mark.slow
def test_agents_divide_the_batches_that_workers_make_of_a_stream() -> None:
    loader, weights = DataLoader(Lines(), 4, num_workers=2), list[float]()
    shards = [Shard(loader, epochs=2, rank=rank, size=2, on_batch=weights.append) for rank in range(2)]
    steps = list(zip(*shards, strict=True))
    found = [(n, epoch) for step in steps for batch in step for n, epoch in torch.stack([*batch], 1).tolist()]
    assert len(steps) == len(shards[0]) == 6 and shards[0].is_last_batch
    assert sorted(found) == sorted((n, epoch) for n in range(23) for epoch in range(2))
    assert found[:23] != found[23:] and sum(weights) == pytest.approx(12)
    assert shards[0].proof() == shards[1].proof()
    assert shards[0].proof().startswith("12 batches of a stream, each exactly once in each of 2 epochs")


def test_drop_last_leaves_out_the_last_samples_of_a_stream() -> None:
    for agents in (1, 2):
        shards = [Shard(Whole(), 4, drop_last=True, rank=rank, size=agents) for rank in range(agents)]
        batches = {tuple(batch.tolist()) for shard in shards for batch in shard}
        assert batches == {tuple(range(n, n + 4)) for n in range(0, 20, 4)}
        assert len(shards[0]) == -(-5 // agents)


def test_a_stream_that_each_worker_would_read_whole_raises_an_error() -> None:
    with pytest.raises(
        UsageError, match=r"each of 2 workers reads all of Whole.*get_worker_info\(\), or use one worker"
    ):
        list(Shard(Whole(), 4, num_workers=2))
    assert torch.cat(list(Shard(Whole(), 4, num_workers=1))).tolist() == list(range(23))


@pytest.mark.slow
def test_a_resumed_shard_yields_the_remaining_batches_of_the_workers() -> None:
    whole, first, rest = (Shard(Lines(), 4, num_workers=2, epochs=2) for _ in range(3))
    wanted, batches = [str(batch) for batch in whole], iter(first)
    found = [str(next(batches)) for _ in range(4)]
    rest.load_state_dict(first.state_dict())
    assert found + [str(batch) for batch in rest] == wanted


class Blocks(Lines):
    def __iter__(self) -> Iterator[Any]:
        info: Any = get_worker_info()
        return iter(range(info.id * 24 // info.num_workers, (info.id + 1) * 24 // info.num_workers))


def test_a_run_that_resumes_with_other_workers_within_an_epoch_raises_an_error() -> None:
    first, rest = (Shard(Blocks(), 4, num_workers=workers) for workers in (1, 2))
    next(iter(first))
    rest.load_state_dict(first.state_dict())
    with pytest.raises(DataError, match="Blocks has another order than before"):
        next(iter(rest))


@pytest.mark.proof
def test_hugging_face_datasets_are_read_in_their_format() -> None:
    datasets: Any = pytest.importorskip("datasets", reason="Hugging Face datasets is an optional package")
    table = datasets.Dataset.from_dict(
        {"x": [[float(n), 2.0] for n in range(20)], "text": [f"word {n}" for n in range(20)]}
    )
    stream = table.to_iterable_dataset(num_shards=4).shuffle(seed=3, buffer_size=8)
    for dataset, workers in [(table, 0), (table, 1), (stream, 0), (stream, 2)]:
        batches = list(Shard(dataset.with_format("torch"), 4, num_workers=workers))
        numbers = torch.cat([batch["x"] for batch in batches])[:, 0].int().tolist()
        assert sorted(numbers) == list(range(20)) != numbers
        assert [word for batch in batches for word in batch["text"]] == [f"word {n}" for n in numbers]
