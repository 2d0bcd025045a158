"""Keeps the weights of the best epoch, as measured on development data."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn


class BestWeights:
    """The weights with which a model had its highest score, if one was recorded."""

    def __init__(self) -> None:
        self._score = -math.inf
        self._weights: Mapping[str, Tensor] = {}

    def record(self, score: float, model: nn.Module) -> None:
        """Keeps the weights of the model if it never had a higher score."""
        if score >= self._score:
            self._score = score
            self._weights = {name: weight.detach().clone() for name, weight in model.state_dict().items()}

    def restore(self, model: nn.Module) -> None:
        """Loads the weights into the model."""
        if self._weights:
            model.load_state_dict(self._weights)

    def state_dict(self) -> dict[str, Any]:
        """Returns the state for checkpoints and joining agents."""
        return {"score": self._score, "weights": dict(self._weights)} if self._weights else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._score, self._weights = state.get("score", -math.inf), state.get("weights", {})
