"""Weights the parts of a batch that ``sharded=N`` has divided, so that the gradient is that of the whole batch.

Each process computes the mean loss of its part, and ``fully_shard`` averages the gradients. That is right only if all
parts have as many samples, or tokens. So each process multiplies its gradients by its *share* first. The hooks are on
the parameters, which every gradient passes once, whatever the model returns and the script adds to the loss.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from stretto.errors import UsageError
from stretto.parallel.batches import count_samples, select_samples
from stretto.parallel.local_parameters import ShardHooks
from stretto.training.buckets.exchanged_models import unfrozen

_IGNORED_LABEL: Final = -100


class BatchShare:
    """This process's part of each batch.

    Args:
        mesh: the processes that have different parts.

    Attributes:
        value: the weight of the present part. 1 is that of an equal part.
    """

    def __init__(self, mesh: DeviceMesh) -> None:
        self._group, self._rank, self._size = mesh.get_group(), mesh.get_local_rank(), mesh.size()
        self.value = 1.0
        self._has_no_samples = False
        self._is_counted = False
        self._samples = 0
        """The samples of the present batch; 0 if it is not divided."""
        self._untrained = set[int]()
        """The same for all batches that were divided since the last backward pass."""
        self._hooked = set[int]()

    def take_part(self, batch: Any) -> Any:
        """Return this process's part of a batch. If no sample is left for it, it gets the first one, with weight 0."""
        samples = count_samples(batch)
        each, rest = divmod(samples, self._size)
        start, count = self._rank * each + min(self._rank, rest), each + (self._rank < rest)
        self.value = count * self._size / max(samples, 1)
        self._samples, self._has_no_samples, self._is_counted = samples, not count, False
        self._untrained.add(samples)
        return select_samples(batch, samples, slice(start, start + count) if count else slice(0, 1))

    def reset(self) -> None:
        """The last batch is done."""
        self.value, self._samples, self._has_no_samples, self._is_counted = 1.0, 0, False, False

    def weigh_tokens(self, count: float) -> float:
        """Weight the present part by its tokens instead of its samples. Return the tokens of all parts."""
        self._is_counted = True
        return self._weigh(count)

    def weigh_labels(self, model: Any, inputs: Mapping[str, Any]) -> None:
        """Weight the present part by its ``labels``, if the model's loss is the mean over those that are not -100."""
        labels = inputs.get("labels")
        if self._is_counted or not (torch.is_grad_enabled() and isinstance(labels, Tensor) and _predicts_tokens(model)):
            return
        if model.can_generate() and not model.config.is_encoder_decoder:  # (each token predicts the next one)
            labels = inputs["shift_labels"] if inputs.get("shift_labels") is not None else labels[..., 1:]
        self._weigh(float((labels != _IGNORED_LABEL).sum()))

    @property
    def fraction(self) -> float:
        """How much of the batch the present part is."""
        return self.value / self._size

    def _weigh(self, count: float) -> float:
        own = 0.0 if self._has_no_samples else count
        total = float(self._sum(torch.tensor(own, dtype=torch.float64)))
        self.value = own * self._size / total if total > 0 else 1.0
        return total

    def mean(self, x: Tensor, *, by_share: bool = True) -> Tensor:
        """Return the mean over the whole batch of a value that is a mean over this process's part.

        Args:
            by_share: False for a value that grows with the part already, such as a sum.
        """
        return self._sum(self._weighted(x) if by_share or self._has_no_samples else x.clone()) / self._size

    def _sum(self, x: Tensor) -> Tensor:
        dist.all_reduce(x.to_local() if isinstance(x, DTensor) else x, group=self._group)
        return x

    def _weighted(self, x: Tensor) -> Tensor:
        return x * self.value if self.value else torch.zeros_like(x)  # (a mean over no tokens is NaN)

    def weight_gradients(self, model: nn.Module) -> None:
        """Weight the gradients of a model from now on. Parameters that are not sharded are averaged here."""
        sharded = set[int]()
        for unit in (module for module in model.modules() if isinstance(module, FSDPModule)):
            places = [(owner, name, ShardHooks.of(p)) for owner, name, p in _unit_parameters(unit)]
            sharded |= {id(hooks.parameter) for _, _, hooks in places}
            unit.register_forward_pre_hook(partial(self._hook_gathered_parameters, places))
        copies = [p for p in model.parameters() if id(p) not in sharded and p.is_floating_point()]
        with unfrozen(copies):
            for p in copies:
                p.register_hook(self.mean)
        if (predictor := next(filter(_predicts_tokens, model.modules()), None)) is not None:
            predictor.register_forward_pre_hook(lambda one, _, inputs: self.weigh_labels(one, inputs), with_kwargs=True)

    def _hook_gathered_parameters(self, places: list[tuple[nn.Module, str, ShardHooks]], *_: Any) -> None:
        """``fully_shard`` has put whole parameters in the place of the shards. They are the same objects each time."""
        for owner, name, hooks in places:
            gathered = getattr(owner, name)
            if gathered.requires_grad and gathered is not hooks.parameter and id(gathered) not in self._hooked:
                self._hooked.add(id(gathered))
                gathered.register_hook(partial(self._on_gradient, hooks))

    def _on_gradient(self, hooks: ShardHooks, gradient: Tensor) -> Tensor | None:
        untrained, self._untrained = self._untrained | {self._samples}, set()
        if len(untrained) > 1 and any(samples % self._size for samples in untrained):
            raise UsageError(
                f"sharded={self._size} weights a gradient by the batch that was drawn last, and this script has drawn "
                "another one before it has trained the last: train each batch before drawing the next, or use batches "
                f"whose size is a multiple of {self._size}"
            )
        hooks.expect_gradient()
        return None if self.value == 1 else self._weighted(gradient)


def _predicts_tokens(model: Any) -> bool:
    """Whether this is a model of ``transformers`` whose loss is a mean over tokens."""
    if not hasattr(model, "can_generate"):
        return False
    return bool(model.can_generate()) or getattr(model, "loss_type", None) in ("ForMaskedLM", "ForTokenClassification")


def _unit_parameters(module: nn.Module) -> Iterator[tuple[nn.Module, str, nn.Parameter]]:
    """Yield the parameters that are gathered when ``module`` is called, each with its module and its name there."""
    for name, p in module.named_parameters(recurse=False):
        if isinstance(p, DTensor):
            yield module, name, p
    for child in module.children():
        if not isinstance(child, FSDPModule):
            yield from _unit_parameters(child)
