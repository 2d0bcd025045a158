"""Divides a dataset among agents for an evaluation: each sample once, and nothing is recorded.

Each agent gets a block of consecutive samples. So results that are joined by rank are in the order of the dataset. All
agents get the same number of batches, unless that would take an empty one.

Data without a length cannot be cut into blocks. There the agents take turns, as they do in training.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise
from typing import Any, NamedTuple

import torch

from stretto.data.assignment import Ranges
from stretto.data.ledger import Ledger
from stretto.data.loader_options import LoaderOptions
from stretto.data.plan import PlanOptions
from stretto.data.sources import open_batch_source, open_sample_source


class EvaluationBatch(NamedTuple):
    """One batch of one agent.

    Attributes:
        is_extra: Whether some agents have no batch in this step.
        needs_one_gather: Whether results would lose the order of the dataset if they were gathered in each step.
    """

    epoch: int
    positions_to_read: Ranges
    is_extra: bool
    needs_one_gather: bool = False


def evaluation_batches(
    options: LoaderOptions, epochs: int, rank: int, size: int, *, for_training: bool = False
) -> Iterator[tuple[EvaluationBatch, Any]]:
    """Yields one agent's batches.

    Args:
        for_training: Whether to shuffle as in training. Otherwise samples are shuffled only if the script has asked
            for that.
    """
    options = options if for_training else replace(options, shuffle=options.shuffle and options.asks_for_shuffle)
    count = options.count_positions()
    if count is None or for_training:
        return _take_turns(options, epochs, rank, size)
    # As in a DataLoader, workers draw other numbers in each loop, for example for test-time augmentation.
    seed = int(torch.randint(1 << 62, (), device="cpu")) if options.num_workers else None
    return open_sample_source(options, worker_seed=seed).batches(_cut_block(options, count, epochs, rank, size))


def count_evaluation_batches(options: LoaderOptions, epochs: int, rank: int, size: int) -> int | None:
    """Returns the number of one agent's batches; None if the data has no length."""
    count = options.count_positions()
    if count is None:
        return None
    start, stop, steps = _find_block(options, count, rank, size)
    return epochs * min(steps, stop - start)


def _find_block(options: LoaderOptions, count: int, rank: int, size: int) -> tuple[int, int, int]:
    """Returns where one agent's block begins and ends, and the number of batches in the largest block."""
    start, stop = (-(-count * boundary // size) for boundary in (rank, rank + 1))
    return start, stop, -(-count // (size * options.part_size))


def _cut_block(options: LoaderOptions, count: int, epochs: int, rank: int, size: int) -> Iterator[EvaluationBatch]:
    start, stop, steps = _find_block(options, count, rank, size)
    own_steps = min(steps, stop - start)
    ends = [start + (stop - start) * step // max(1, own_steps) for step in range(own_steps + 1)]
    needs_one_gather = steps > 1 and size > 1 and not options.shuffle
    for epoch in range(epochs):
        for step, positions in enumerate(pairwise(ends)):
            yield EvaluationBatch(epoch, (positions,), step >= count // size, needs_one_gather)


def _take_turns(options: LoaderOptions, epochs: int, rank: int, size: int) -> Iterator[tuple[EvaluationBatch, Any]]:
    ledger = Ledger.initial(
        options.count_positions(), options.seed, options.shuffle, samples_per_batch=options.samples_per_batch
    )
    plan = PlanOptions(rank, tuple(range(size)), (1,) * size, options.part_size, epochs)
    for planned, batch in open_batch_source(options).batches(ledger, plan):
        if planned.share:
            is_extra = not all(planned.assignment.part(planned.step, other) for other in range(size))
            yield EvaluationBatch(planned.epoch, planned.positions_to_read, is_extra), batch
