"""The objects of one ``prepare()`` call, and the synchronizer that exchanges them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from stretto.core import Strategy
from stretto.core.round import BucketLayout
from stretto.core.torch_internals import tree_leaves
from stretto.training.buckets.bucket import Bucket, BufferRule, exchanged_parameters
from stretto.training.buckets.exchanged_models import ExchangedModels, unfrozen
from stretto.training.buckets.memory import BucketMemory
from stretto.training.buckets.nonfinite import NonFiniteCheck
from stretto.training.buckets.residuals import ResidualGradients
from stretto.training.served import ServedSynchronizer
from stretto.training.synchronizer import Synchronizer


@dataclass(slots=True)
class PreparedModels:
    """The objects of one ``prepare()`` call.

    Attributes:
        index: the number of the call, from 0.
        models: the models, with the record of which parameters are exchanged.
        others: the optimizers and the other objects.
        optimizers: the optimizers among them.
        buffers: how floating-point model buffers are exchanged.
        memory: the shared memory for the buckets.
        residuals: what compression has left out, to be added to the next gradients.
        strategy: the current strategy.
        nonfinite_check: looks for NaN and infinity in the gradients.
        synchronizer: exchanges the models.
        layouts: which parameters are in which bucket.
        on_stop: what to undo when another strategy takes over, such as hooks.
        initial_values: with local training: the values of new parameters before their first step, by ``id``.
        gradient_exchanges: how often gradients were sent to other agents at the end of a backward pass.
    """

    index: int
    models: ExchangedModels
    others: Sequence[Any]
    buffers: BufferRule
    memory: BucketMemory
    residuals: ResidualGradients
    strategy: Strategy
    nonfinite_check: NonFiniteCheck
    synchronizer: Synchronizer = field(default_factory=Synchronizer)
    layouts: Sequence[BucketLayout] = ()
    on_stop: ExitStack = field(default_factory=ExitStack)
    initial_values: dict[int, Tensor] = field(default_factory=dict)
    gradient_exchanges: int = 0
    optimizers: list[Optimizer] = field(init=False)

    def __post_init__(self) -> None:
        self.optimizers = [o for o in self.others if isinstance(o, Optimizer)]

    def replace_optimizer(self, before: Optimizer, after: Optimizer) -> None:
        """The script has created an optimizer that takes the place of a prepared one."""
        self.others = [after if part is before else part for part in self.others]
        self.optimizers = [after if optimizer is before else optimizer for optimizer in self.optimizers]

    @property
    def parameter_server(self) -> ServedSynchronizer | None:
        """The synchronizer, if the strategy uses parameter servers."""
        return self.synchronizer if isinstance(self.synchronizer, ServedSynchronizer) else None

    @property
    def scalers(self) -> list[torch.amp.GradScaler]:
        return [o for o in self.others if isinstance(o, torch.amp.GradScaler)]

    @property
    def local_parts(self) -> list[Any]:
        """The objects whose state differs between agents if each trains its own weights."""
        return [o for o in self.others if isinstance(o, Optimizer | torch.amp.GradScaler)]

    @property
    def weight_averages(self) -> list[Any]:
        """The objects that keep a tensor for each trained weight of a model, as an EMA of ``torch_ema`` does."""
        trained = [{p.shape for p in model.parameters() if id(p) in self.models.exchanged} for model in self.models]
        others = [o for o in self.others if not isinstance(o, Optimizer | torch.amp.GradScaler | LRScheduler)]
        others = [o for o in others if not type(o).__module__.startswith("stretto.")]  # (these synchronize themselves)
        kept = [{x.shape for x in tree_leaves(o.state_dict()) if isinstance(x, Tensor)} for o in others]
        return [o for o, shapes in zip(others, kept, strict=True) if any(one and one <= shapes for one in trained)]

    def add_residuals(self, residuals: Mapping[int, Tensor]) -> None:
        """Add tensors, by the ``id`` of their parameter, to the next gradients of this agent.

        Earlier residuals are kept for the parameters that are still exchanged.
        """
        with unfrozen(self.models.exchanged.values()):
            self.residuals.set_parameters(exchanged_parameters(self.models))
            self.residuals.add(residuals)

    @property
    def buckets(self) -> Sequence[Bucket]:
        return self.synchronizer.buckets
