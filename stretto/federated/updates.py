"""What the server sends to a client for a round, and what the client sends back."""

from __future__ import annotations

from dataclasses import dataclass, field

from torch import Tensor

from stretto.core.tensor_info import derive_seed
from stretto.federated.evaluation import Evaluation


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
    """What a client is to train.

    Attributes:
        round: the number of the round, from 1.
        weights: the weights to begin with, as a vector (:class:`stretto.federated.layout.Layout`).
        correction: what else the strategy sends, if anything; as long as the parameters.
        seed: for the order of the data and for the codec. A real client derives it itself, and does not get it.
        training: identifies the run of the server. What a strategy remembers on a client is of no use in another one,
            which may have lost the client's last update.
    """

    round: int
    weights: Tensor
    correction: Tensor | None = None
    seed: int = 0
    training: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Update:
    """What a client has trained.

    Attributes:
        round: the round of its task.
        change: its weights after the training, minus those at the start.
        samples: how many samples it has trained in one pass; its weight in the mean.
        steps: how many optimizer steps the change stands for.
        correction: what else the strategy returns, if anything.
        turn: how many of the client's corrections the server has used before, as far as the client remembers; None
            without a correction.
        evaluation: results of the client's own evaluation.
        seconds: how long the client took, measured by the server.
    """

    round: int
    change: Tensor
    samples: float
    steps: float = 1.0
    correction: Tensor | None = None
    turn: int | None = None
    evaluation: Evaluation = field(default_factory=Evaluation)
    seconds: float = 0.0

    @property
    def metrics(self) -> dict[str, float]:
        return self.evaluation.metrics


def task_seed(seed: int, round_number: int, name: str) -> int:
    """Return the seed of a client for a round. It is no secret."""
    return derive_seed(seed, round_number, *name.encode())


def reason_to_refuse(update: Update, numel: int | None) -> str:
    """Return why the server cannot use an update; empty if it can. ``numel``: its size, unless the change is hidden."""
    if numel is not None and update.change.numel() != numel:
        return f"it has {update.change.numel():,} elements, and the model has {numel:,}"
    if not is_finite(update.change):
        return "it contains NaN or infinity: see whether the client's loss diverges, and lower its learning rate"
    if update.correction is not None and not is_finite(update.correction):
        return "its correction contains NaN or infinity: lower the client's learning rate"
    if not 0 < update.samples < 2**63:
        return f"it was trained on {update.samples:g} samples"
    if not 0 <= update.steps < 2**63:
        return f"it stands for {update.steps:g} steps"
    return ""


def is_finite(x: Tensor) -> bool:
    """Return whether a tensor has neither NaN nor infinity."""
    return bool(x.sum().isfinite()) or bool(x.isfinite().all())  # (a sum is quick, but may itself be too large)
