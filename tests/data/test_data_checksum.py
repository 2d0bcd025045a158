"""Agents notice that they have split a dataset differently."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch.utils.data import ConcatDataset, TensorDataset, random_split

from stretto.data import Shard
from stretto.data.data_checksum import data_checksum

DATA = TensorDataset(torch.randn(200, 3, dtype=torch.bfloat16), torch.arange(200))


def split_tensors() -> Any:
    order = torch.randperm(200)[:150]
    return [x[order] for x in DATA.tensors]


def split_hugging_face() -> Any:
    datasets: Any = pytest.importorskip("datasets", reason="Hugging Face datasets is an optional package")
    table = datasets.Dataset.from_dict({"text": [f"word {n}" for n in range(200)], "x": [0.5] * 200})
    return table.train_test_split(0.2)["train"].flatten_indices()


@pytest.mark.parametrize(
    "split",
    [
        lambda: random_split(DATA, [150, 50])[0],
        split_tensors,
        pytest.param(split_hugging_face, marks=pytest.mark.proof),
    ],
    ids=["Subset", "", "HF"],
)
def test_parts_that_were_split_without_a_seed_have_different_checksums(split: Callable[[], Any]) -> None:
    one, other = split(), split()
    assert data_checksum(one) == data_checksum(one) != data_checksum(other)
    assert data_checksum(ConcatDataset([one, DATA])) != data_checksum(ConcatDataset([other, DATA]))


def test_agents_compare_the_checksum_in_each_step() -> None:
    for sampler in (None, range(150)):
        shards = [Shard(random_split(DATA, [150, 50])[0], 50, size=2, sampler=sampler) for _ in range(2)]
        assert all(len(next(iter(shard))[1]) for shard in shards)
        assert shards[0].batch_checksum != shards[1].batch_checksum


def test_rounding_does_not_change_the_checksum() -> None:
    x = torch.rand(200, dtype=torch.float64)
    assert data_checksum((x, DATA.tensors[1])) == data_checksum((x + 1e-9, DATA.tensors[1]))
