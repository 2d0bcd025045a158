"""Pseudo-gradients that an agent pushes to parameter servers after some local steps, and the values that it gets back.

Each agent's own optimizer moves its weights away from the values that it pulled last. After a *window* of batches the
agent pushes these values minus its weights: the pseudo-gradient, which has the sign of a gradient. Then it continues
from the values that come back.

Each batch has a weight. Its gradients are multiplied by the weight before the agent's own optimizer uses them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import torch
from torch import Tensor, nn

from stretto.core import ParameterInfo, Strategy
from stretto.core.devices import all_finite, copy_each, each_to_cpu
from stretto.core.round import BucketLayout
from stretto.hooks.shared.manual_edits import ManualEdits
from stretto.parameter_server.optimizers import OptimizerSpec
from stretto.parameter_server.partitioning import BUCKET_BYTES, ServedBucket
from stretto.parameter_server.training.gradients import make_server_bucket
from stretto.strategies.schedules import steps_until_first_exchange
from stretto.training.buckets.bucket import BucketOptions, exchanged_parameters, plan_buckets
from stretto.training.buckets.exchanged_models import unfrozen


class ServerPseudoGradients:
    """The pseudo-gradients of ``models``. The length of a window is that of the strategy's schedule.

    It has the same methods as :class:`stretto.parameter_server.training.gradients.ServerGradients`.
    """

    def __init__(
        self, models: Sequence[nn.Module], strategy: Strategy, options: BucketOptions, max_bytes: int = BUCKET_BYTES
    ) -> None:
        self.optimizer_spec = OptimizerSpec.from_outer_optimizer(strategy.outer)
        self._window = steps_until_first_exchange(strategy.schedule)
        self._batches, self._weight = 0, 1.0
        parameters = exchanged_parameters(models)
        plans = plan_buckets([(p.numel(), p.dtype) for p in parameters], max_bytes=max_bytes)
        self.buckets = [
            make_server_bucket(tuple(parameters[entry.parameter] for entry in plan.entries), options) for plan in plans
        ]
        with unfrozen(parameters):
            self._hooks = [p.register_hook(self._weighted) for p in parameters]
        self.edits = ManualEdits(parameters)

    def close(self) -> None:
        """Remove the hooks that weight gradients."""
        for hook in self._hooks:
            hook.remove()

    @property
    def served_buckets(self) -> tuple[ServedBucket, ...]:
        """The buckets as servers need to know them: sizes, and one param group for all."""
        return tuple(bucket.served_bucket({id(p): 0 for p in bucket.parameters}) for bucket in self.buckets)

    def layouts(self, infos: Mapping[int, ParameterInfo]) -> list[BucketLayout]:
        """Describe the buckets for codecs. ``infos`` has an entry for each parameter, by its ``id``."""
        return [bucket.layout(infos) for bucket in self.buckets]

    @property
    def hyperparameters(self) -> tuple[float, ...]:
        """How many windows were trained since the last values were pulled; it may be a fraction."""
        return (self._batches / self._window,)

    @property
    def weights(self) -> list[float]:
        """The weight of each bucket: all agents have the same."""
        return [1.0] * len(self.buckets)

    @property
    def push_due(self) -> bool:
        """Whether a whole window was trained."""
        return self._batches >= self._window

    @property
    def has_unpushed(self) -> bool:
        """Whether batches were trained since the last push."""
        return self._batches > 0

    def set_weight(self, weight: float) -> None:
        """Set the weight of the batch that is being trained."""
        self._weight = weight

    def batch_trained(self) -> None:
        """The agent's own optimizer has made a step."""
        self._batches += 1

    @torch.no_grad()
    def attach(self) -> None:
        """Take the present weights as the values that servers have."""
        for bucket in self.buckets:
            copy_each(bucket.split(bucket.values), each_to_cpu(bucket.parameters))

    @torch.no_grad()
    def take_push(self, *, everything: bool = False) -> list[tuple[Tensor, ...]]:
        """Return the pseudo-gradient, by bucket. It is always complete."""
        for b in self.buckets:
            for flat, weights, values in zip(
                b.split(b.flat), each_to_cpu(b.parameters), b.split(b.values), strict=True
            ):
                torch.sub(values, weights, out=flat)
        return [(bucket.flat,) for bucket in self.buckets]

    def restore_gradients(self) -> None:
        """Do nothing: :meth:`take_push` leaves gradients as they are."""

    @torch.no_grad()
    def apply_values(self, *, all_rows: bool = False) -> None:
        """New values were pulled: continue from them."""
        self.edits.clear()
        self._batches = 0
        for bucket in self.buckets:
            copy_each(bucket.parameters, bucket.split(bucket.values))

    def reset(self) -> None:
        """The models were given the weights that all agents share: continue from them."""
        self.edits.clear()
        self._batches = 0
        self.attach()

    def shared_tensors(self) -> dict[int, Tensor]:
        """Return the values that were pulled last, by the ``id`` of their parameter."""
        return {id(p): values for p, values in self._pieces()}

    @property
    def is_finite(self) -> bool:
        """Whether all weights and all pulled values are finite."""
        return all_finite([x for pair in self._pieces() for x in pair])

    def _pieces(self) -> Iterator[tuple[nn.Parameter, Tensor]]:
        """For each parameter: itself, and the values that were pulled last."""
        for bucket in self.buckets:
            yield from zip(bucket.parameters, bucket.split(bucket.values), strict=True)

    def _weighted(self, gradient: Tensor) -> Tensor | None:
        return gradient * self._weight if self._weight != 1.0 else None
