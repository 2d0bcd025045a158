"""What the predictions of several workloads have in common."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import torch
from torch import Tensor, nn

from stretto.workloads.base import Row

_BATCH_SIZE: Final = 250


@torch.no_grad()
def outputs(model: nn.Module, inputs: Tensor) -> Tensor:
    """Returns the output of the model for all inputs, computed in batches."""
    return torch.cat([model(batch) for batch in inputs.split(_BATCH_SIZE)])


def most_likely(scores: Tensor, classes: Sequence[str]) -> Iterator[Row]:
    """Yields the name of the class with the highest score for each sample, and its share of the softmax.

    >>> list(most_likely(torch.tensor([[0.0, 0.0]]), ["cat", "dog"]))
    [{'prediction': 'cat', 'score': 0.5}]
    """
    best = scores.softmax(-1).max(-1)
    for score, index in zip(best.values.tolist(), best.indices.tolist(), strict=True):
        yield {"prediction": classes[index], "score": round(score, 4)}
