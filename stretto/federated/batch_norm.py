"""Combines the running statistics of batch norm.

The variance of the data of all clients together is the mean of their variances, plus how far their means lie apart. So
before updates are combined, each one's variance gets the squared distance of its mean from a common center. Afterwards
the result loses the squared distance of the combined mean from there. Near the center both are small, and nothing is
lost where means are large. The strategy in between combines all numbers in the same way.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

from stretto.federated.layout import Layout
from stretto.federated.updates import Update

_MEAN: Final = "running_mean"
_VARIANCE: Final = "running_var"


class BatchNormStatistics:
    """Where the running means and variances of a model lie in its vector.

    Args:
        layout: describes the vector.
    """

    def __init__(self, layout: Layout) -> None:
        places = layout.places()
        pairs = [
            (places[name.removesuffix(_VARIANCE) + _MEAN], place)
            for name, place in places.items()
            if name.rpartition(".")[2] == _VARIANCE and name.removesuffix(_VARIANCE) + _MEAN in places
        ]
        self._means, self._variances = (
            torch.cat([torch.arange(part.start, part.stop) for part in parts]) if pairs else torch.empty(0).long()
            for parts in ([mean for mean, _ in pairs], [variance for _, variance in pairs])
        )

    def center(self, updates: Sequence[Update]) -> Tensor:
        """Return the median of the changes of the clients' means, which a few bad ones cannot move far."""
        return torch.stack([update.change[self._means] for update in updates]).double().median(0).values

    def add_distances(self, change: Tensor, center: Tensor | float = 0.0) -> Tensor:
        """Return the change of a client's weights, with the squared distances of its means in those of the variances.

        Args:
            change: the change.
            center: a change of the means; 0 is where they were before the round.
        """
        return self._add_to_variances(change, (change[self._means].double() - center).square())

    def subtract_distances(self, change: Tensor) -> Tensor:
        """Return the change of the common weights, if ``change`` is the mean of those from :meth:`add_distances`."""
        return self._add_to_variances(change, -change[self._means].double().square())

    def finish(self, weights: Tensor, before: Tensor, center: Tensor | float) -> Tensor:
        """Return the common weights after a round.

        Args:
            weights: the weights ``before`` the round, plus changes from :meth:`add_distances` that were combined.
            center: the center of these.
        """
        moved = weights[self._means].double() - before[self._means]
        weights = self._add_to_variances(weights, -(moved - center).square())
        weights[self._variances] = weights[self._variances].clamp(min=0)  # (noise and rounding can go below)
        return weights

    def _add_to_variances(self, vector: Tensor, numbers: Tensor) -> Tensor:
        """Return a new vector, or the same one if the model has no batch norm."""
        if not len(self._variances):
            return vector
        vector = vector.clone()
        vector[self._variances] = (vector[self._variances].double() + numbers).to(vector.dtype)
        return vector
