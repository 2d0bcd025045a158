"""Simple methods to compare a trained model with. They need no agents, and take seconds."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from stretto.workloads.ngrams import Bags
from stretto.workloads.phases import tracked

_SVM_EPOCHS: Final = 8
_PENALTIES: Final = (1.0, 10.0, 100.0, 1e3, 1e4)
_BIAS_PENALTY: Final = 5.0
"""A user or an item with few ratings counts as if it had this many average ones more."""


def linear_svm(batches: Sequence[Bags], labels: Tensor, features: int, classes: int) -> Tensor:
    """Returns the weights ``[features, classes]`` of one linear SVM for each class, with squared hinge loss and C = 1.

    C.-J. Hsieh et al.: A dual coordinate descent method for large-scale linear SVM, ICML 2008, algorithm 1.
    """
    samples = [
        sample
        for indices, offsets, weights in batches
        for sample in zip(*(np.split(x.numpy(), offsets[1:].tolist()) for x in (indices, weights)), strict=True)
    ]
    found, duals = np.zeros((features, classes), np.float32), np.zeros((len(samples), classes), np.float32)
    draw, targets = np.random.default_rng(0), labels.tolist()
    order = np.concatenate([draw.permutation(len(samples)) for _ in range(_SVM_EPOCHS)])
    for i in tracked(order, "fitting the baseline", len(order)):
        (indices, values), signs = samples[i], np.full(classes, -1, np.float32)
        signs[targets[i]] = 1
        rows = found[indices]
        gradient = signs * (values @ rows) - 1 + duals[i] / 2
        change = np.maximum(-duals[i], -gradient / (values @ values + 0.5))
        found[indices] = rows + np.outer(values, change * signs)
        duals[i] += change
    return torch.from_numpy(found)


def linear_scores(bags: Bags, weights: Tensor) -> Tensor:
    """Returns the scores of the classes, for the ``weights`` of :func:`linear_svm`."""
    return functional.embedding_bag(bags.indices, weights, bags.offsets, mode="sum", per_sample_weights=bags.weights)


def ridge(x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    """Returns weight and bias of a ridge regression, as ``nn.Linear`` has them.

    The penalty is the one with the least absolute error on the last fifth of the samples, when the others are fitted.
    """
    at = int(0.8 * len(x))
    errors = [
        float((functional.linear(x[at:], *fit) - y[at:]).abs().mean()) for fit in _fit(x[:at], y[:at], _PENALTIES)
    ]
    return _fit(x, y, [_PENALTIES[errors.index(min(errors))]])[0]


def _fit(x: Tensor, y: Tensor, penalties: Sequence[float]) -> list[tuple[Tensor, Tensor]]:
    mean_x, mean_y = x.double().mean(0), y.double().mean(0)
    centered = x - mean_x
    gram, products = centered.T @ centered, centered.T @ (y - mean_y)
    weights = (torch.linalg.solve(gram + penalty * torch.eye(len(gram)), products) for penalty in penalties)
    return [(weight.T.float(), (mean_y - mean_x @ weight).float()) for weight in weights]


def biases(pairs: Tensor, ratings: Tensor, users: int, items: int) -> tuple[Tensor, Tensor]:
    """Returns a term for each user and for each item whose sum predicts a rating (alternating least squares)."""
    terms, mean = [torch.zeros(users), torch.zeros(items)], ratings.mean()
    for side in (1, 0) * 5:
        rest, size = ratings - mean - terms[1 - side][pairs[:, 1 - side]], len(terms[side])
        totals = torch.zeros(size).index_add_(0, pairs[:, side], rest)
        terms[side] = totals / (pairs[:, side].bincount(minlength=size) + _BIAS_PENALTY)
    return terms[0] + mean, terms[1]
