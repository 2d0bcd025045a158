"""SCAFFOLD: clients correct their gradients by how theirs differ from those of all."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from stretto.core.registry import register
from stretto.core.torch_internals import add_each_
from stretto.errors import UsageError
from stretto.federated.aggregation import Mean
from stretto.federated.strategies.base import FederatedStrategy, Finished, Gradients
from stretto.federated.updates import Update


@register("scaffold", kind="federated")
@dataclass(frozen=True)
class Scaffold(FederatedStrategy):
    """Each client adds ``c - c_i`` to its gradients: the mean gradient of all clients minus its own.

    Clients train with SGD, and remember their own ``c_i``. Both directions carry twice as much as with FedAvg.

    Karimireddy et al.: SCAFFOLD: Stochastic controlled averaging for federated learning, ICML 2020 (arXiv 1910.06378),
    algorithm 1 with option II. As the mean of the changes, ``c`` weighs clients by their number of samples.

    Args:
        server_lr: multiplies the mean change.
    """

    server_lr: float = 1.0

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.server_lr <= 0:
            raise UsageError(f"{self}: server_lr must be above 0")
        if self.noise is not None or self.aggregation != Mean():
            raise UsageError(
                f"{self}: scaffold also sends the gradients of clients, which noise and aggregation do not cover; use "
                "fedprox"
            )

    def correct_gradients(self, step: Gradients) -> None:
        if step.correction is not None:
            add_each_(step.gradients, step.correction, alpha=step.scale)

    def client_correction(self, state: dict[str, Any], correction: Tensor) -> Tensor:
        """Return what a client adds to its gradients."""
        own: Tensor | None = state.get("control")
        return correction if own is None else correction - own

    def finish(self, training: Finished, state: dict[str, Any], correction: Tensor | None) -> Tensor | None:
        """Return the change of the client's ``c_i``, which becomes its mean gradient in this round."""
        optimizers = (training.optimizer, *training.others)
        if not all(isinstance(optimizer, torch.optim.SGD) for optimizer in optimizers):
            raise UsageError("scaffold: clients must train with torch.optim.SGD; with other optimizers use fedprox")
        if len({group["lr"] for optimizer in optimizers for group in optimizer.param_groups}) > 1:
            raise UsageError("scaffold: all groups of parameters must have the same learning rate; or use fedprox")
        assert correction is not None
        before: Tensor = state.get("control", torch.zeros_like(correction))
        if training.steps and training.lr:
            state["control"] = before - correction - training.change / (training.plain_steps * training.lr)
        after: Tensor = state.get("control", before)
        change: Tensor = after - before
        return change.to(training.change.dtype)

    def task_correction(self, state: dict[str, Any], numel: int) -> Tensor | None:
        control: Tensor = state.setdefault("control", torch.zeros(numel)) / state.get("samples", 1.0)
        return control

    def resume(self, state: dict[str, Any]) -> None:
        state.clear()  # (the mean of controls that are all zero again)

    def apply(
        self, weights: Tensor, updates: Sequence[Update], state: dict[str, Any], *, parameters: int, population: int
    ) -> Tensor:
        after = super().apply(weights, updates, state, parameters=parameters, population=population)
        for update in updates:
            if update.correction is not None:
                state["control"] = state["control"] + update.correction * update.samples
        state["turns"] = state.get("turns", 0) + len(updates)
        state["trained"] = state.get("trained", 0.0) + sum(update.samples for update in updates)
        state["samples"] = population * state["trained"] / state["turns"]  # (of all clients, also those not yet asked)
        return after

    def step(self, change: Tensor, state: dict[str, Any]) -> Tensor:
        return change * self.server_lr
