"""What all strategies of federated learning have in common. By itself it is FedAvg.

The server calls :meth:`FederatedStrategy.task_correction` and :meth:`~FederatedStrategy.apply`, the clients all other
methods. Strategies are immutable; what they remember is in the ``state`` that is passed to them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from stretto.codecs.identity import Identity
from stretto.core import Codec
from stretto.core.registry import parse_or_check
from stretto.errors import UsageError
from stretto.federated.aggregation import Aggregation, Clipped, Mean, least_updates
from stretto.federated.privacy import GaussianNoise, PrivateMean
from stretto.federated.updates import Update


class Gradients(NamedTuple):
    """The parameters of a client just before an optimizer step, as lists in the same order.

    Attributes:
        parameters: their present values.
        gradients: their gradients, to be changed in place.
        start: their values at the start of the round.
        correction: what the strategy adds in this round, if anything.
        scale: by how much a ``GradScaler`` has multiplied the gradients.
    """

    parameters: list[Tensor]
    gradients: list[Tensor]
    start: list[Tensor]
    correction: list[Tensor] | None
    scale: float


class Finished(NamedTuple):
    """The training of one client in one round.

    Attributes:
        change: the change of all parameters, as a vector.
        steps: the number of optimizer steps.
        lr: the mean learning rate of these steps.
        optimizer: the optimizer of the client.
        others: its further optimizers, if it has several.
    """

    change: Tensor
    steps: int
    lr: float
    optimizer: Optimizer
    others: Sequence[Optimizer] = ()

    @property
    def plain_steps(self) -> float:
        """How many steps without momentum would have moved the weights as far.

        With momentum a gradient acts in later steps too: Wang et al., 2020 (arXiv 2007.07481), section 4.1.
        """
        momentum = float(self.optimizer.param_groups[0].get("momentum", 0.0))
        return (self.steps - momentum * (1 - momentum**self.steps) / (1 - momentum)) / (1 - momentum)


@dataclass(frozen=True)
class FederatedStrategy:
    """The settings that every strategy has.

    Attributes:
        clients: how many clients train in each round; with ``private_mean``, how many on average.
        epochs: how many times each of them passes over its data in a round.
        aggregation: how their updates are combined.
        codec: compresses the updates.
        download: compresses the weights that the server sends. Clients train from what arrives.
        noise: what clients add to their updates for differential privacy: see :mod:`stretto.federated.privacy`.
        secure: whether the server learns only the sum of the updates: see :mod:`stretto.federated.secure_sum`.
        prefer_fast: choose clients that were quick before more often, so that rounds take less time. Then the data of
            slow clients count less. Otherwise all have the same probability.
        local: the tensors that clients keep for themselves, by type of layer or by name: ``"type:BatchNorm, head.*"``.
            With batch norm this is FedBN (Li et al., ICLR 2021, arXiv 2102.07623), and with the last layer FedPer
            (Arivazhagan et al., 2019, arXiv 1912.00818).

    Raises:
        UsageError: a number is out of range, or a combination would not keep its bound on one client's influence.
    """

    clients: int = 10
    epochs: int = 1
    _: KW_ONLY
    aggregation: Aggregation = Mean()  # noqa: RUF009  (immutable)
    codec: Codec = Identity()  # noqa: RUF009
    download: Codec = Identity()  # noqa: RUF009
    noise: GaussianNoise | None = None
    secure: bool = False
    prefer_fast: bool = False
    local: str = ""
    kind: ClassVar[str] = "federated"

    def __post_init__(self) -> None:
        object.__setattr__(self, "aggregation", parse_or_check(self.aggregation, "aggregation"))
        if self.noise is not None:
            object.__setattr__(self, "noise", parse_or_check(self.noise, "noise"))
        for name in ("codec", "download"):
            codec: Codec = parse_or_check(getattr(self, name), "codec")
            object.__setattr__(self, name, codec)
            if codec.passes > 1:
                raise UsageError(f"{name}={codec} needs several exchanges, which clients do not make; use int8 or topk")
        if self.clients < 1 or self.epochs < 1:
            raise UsageError(f"{self}: clients and epochs must be 1 or more")
        self._check_aggregation()
        if self.secure:
            self._check_secure()

    def _check_aggregation(self) -> None:
        """Check that the aggregation can keep its bound."""
        if self.prefer_fast and isinstance(self.aggregation, PrivateMean):
            raise UsageError(
                f"{self}: private_mean needs clients with the same probability to be chosen: leave prefer_fast out"
            )
        inner = self.aggregation
        while isinstance(inner, Clipped):
            inner = inner.aggregation
            if isinstance(inner, PrivateMean):
                raise UsageError(f"{self}: private_mean clips by itself, and must be the whole aggregation")
        least = least_updates(self.aggregation)
        if (self.buffer or self.clients) < least:
            argument = "clients" if self.buffer is None else "size"
            raise UsageError(f"{self}: {self.aggregation} needs {argument}={least} or more to leave bad updates out")

    def _check_secure(self) -> None:
        """Check that the server needs no more than the sum of the updates."""
        if self.clients < 3:
            raise UsageError(f"{self}: a secure sum of fewer than 3 clients hides nothing: give clients=3 or more")
        needs_single = type(self).apply is not FederatedStrategy.apply or self.buffer is not None
        if needs_single or self.aggregation != Mean() or self.codec != Identity():
            raise UsageError(
                f"{self}: with secure=true the server sees only sums. So use fedavg, fedavgm, fedprox, "
                "fedadam, fedyogi or fedadagrad, and leave aggregation and codec out"
            )

    @property
    def buffer(self) -> int | None:
        """How many updates make a step, if clients do not wait for each other."""
        return None

    @property
    def is_private(self) -> bool:
        """Whether noise or a secure sum protects the clients' updates."""
        return self.secure or self.noise is not None or isinstance(self.aggregation, PrivateMean)

    # On the clients

    def correct_gradients(self, step: Gradients) -> None:
        """Change the gradients before an optimizer step."""

    def client_correction(self, state: dict[str, Any], correction: Tensor) -> Tensor:
        """Return what this client adds to its gradients.

        Args:
            state: what the strategy remembers on this client.
            correction: what the server has sent for this round.
        """
        return correction

    def finish(self, training: Finished, state: dict[str, Any], correction: Tensor | None) -> Tensor | None:
        """Return what the client sends beside the change of its weights.

        Args:
            state: what the strategy remembers on this client.
            correction: what the server has sent for this round.
        """
        return None

    # On the server

    def task_correction(self, state: dict[str, Any], numel: int) -> Tensor | None:
        """Return what clients get beside the weights.

        Args:
            state: what the strategy remembers on the server.
            numel: the number of elements of all parameters.
        """
        return None

    def resume(self, state: dict[str, Any]) -> None:
        """Change the state for clients that begin without memory: the server is new, or a client has lost its own."""

    def apply(
        self, weights: Tensor, updates: Sequence[Update], state: dict[str, Any], *, parameters: int, population: int
    ) -> Tensor:
        """Return the weights after a round.

        Args:
            weights: the weights at its start.
            updates: what the clients have sent.
            state: what the strategy remembers on the server. It is changed.
            parameters: how many elements belong to parameters. Those after them are buffers, which get the mean.
            population: how many clients have ever taken part.
        """
        change = self.combine(updates)
        return weights + torch.cat([self.step(change[:parameters], state), change[parameters:]])

    def combine(self, updates: Sequence[Update]) -> Tensor:
        """Return one change for those of all clients."""
        samples = torch.tensor([update.samples for update in updates], dtype=torch.float64)
        return self.aggregation.combine(torch.stack([update.change for update in updates]), samples / samples.sum())

    def step(self, change: Tensor, state: dict[str, Any]) -> Tensor:
        """Return by how much the parameters change for a combined ``change``."""
        return change
