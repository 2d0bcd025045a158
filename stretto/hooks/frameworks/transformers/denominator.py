"""The ``num_items_in_batch`` of a step, of whose micro-batches this machine loads only some.

If the loss is a sum that is divided by this number, an estimate will do: the all-reduce multiplies by it again, and
divides by the tokens of all contributions. The first micro-batch shows whether that is so. Any other loss may ignore
the number, or use it for only one of its terms. It gets the true one, which costs a small message in each step.
Local steps wait for no message, and always estimate.
"""

from __future__ import annotations

import json
import sys
from collections import deque
from collections.abc import Callable, Iterable
from statistics import fmean
from typing import Any, Final

import torch
from torch import Tensor

from ...data.lazy_batches import load_all
from ...intercept.patch import replaced
from ...shared.torch_internals import without_modes
from ...step.values import TokenCount
from ..context import AdapterContext
from .predictions import is_from_library
from .recipe import has_mean_loss
from .tokens import LoadedTokens

_RECENT: Final = 64
"""A micro-batch of another machine is taken to have the mean tokens of so many own ones."""


class Denominator:
    """The number of tokens by which ``Trainer`` divides the losses of a step.

    ``own_factor`` makes the loss of a local step a mean over this machine's tokens.
    """

    def __init__(self, context: AdapterContext, trainer: Any) -> None:
        self._context = context
        self._controller = context.controller
        self._trainer = trainer
        self._recent = deque[float](maxlen=_RECENT)
        self._args = args = trainer.args
        self._losses = sys.modules.get("transformers.loss.loss_utils")
        is_equal_on_ranks = args.world_size == 1 or args.average_tokens_across_devices
        can_observe = hasattr(self._losses, "fixed_cross_entropy") and not args.torch_compile and args.n_gpu <= 1
        # The script's own training_step may make further backward passes, which its result does not show.
        is_plain = has_mean_loss(trainer) and is_from_library(trainer.training_step)
        self._divides_loss = None if is_equal_on_ranks and can_observe and is_plain else False
        """None until a micro-batch has shown it."""
        self.end_step()

    def end_step(self) -> None:
        self._batches: list[Any] = []
        self._count_tokens: Callable[[Any], Any] = lambda _: None
        self._counts: dict[int, Any] = {}
        self._covered: set[int] = set()
        self._total: float | None = None
        self.own_factor = 1.0

    def find(self, batches: list[Any], count_tokens: Callable[[Any], Any], *, is_lazy: bool) -> Any:
        """Return the number for the step that has just been planned, in the form of ``count_tokens()``."""
        plan = self._controller.work.plan
        assert plan is not None
        self._batches = batches
        self._count_tokens = count_tokens
        self._load(plan.computed)
        if (like := self._counts[plan.computed[0]]) is None:
            return None
        own = self._sum(plan.computed)
        self._recent.extend(_to_number(self._counts[index]) for index in plan.computed)
        if is_lazy and (self._divides_loss or not self._controller.all_reduce.is_needed):
            self._total = max(1, round(own + fmean(self._recent) * (plan.count - len(plan.computed))))
        else:
            if is_lazy:
                self._gather()
            self._total = self._sum(range(plan.count))
        if own and LoadedTokens(self._trainer, [], like).is_mean_of_step:
            self.own_factor = self._total * len(plan.computed) / plan.count / own
        self.add(plan.assigned)
        # The test of the loss recognizes the count only in the tensor that the labels have given.
        return like if plan.count == 1 and own else 0 * like + self._total

    def add(self, indices: Iterable[int]) -> None:
        """This machine's contribution covers these micro-batches too."""
        if self._batches:
            self._covered.update(indices)
            load_all([self._batches[index] for index in sorted(self._covered)])
        if self._divides_loss and self._total is not None:
            self._controller.work.weigh_by_tokens(TokenCount(float(self._total), float(self._sum(self._covered))))

    def _load(self, indices: Iterable[int]) -> None:
        missing = sorted(set(indices) - self._counts.keys())
        for index, batch in zip(missing, load_all([self._batches[index] for index in missing]), strict=True):
            self._counts[index] = self._count_tokens(batch)

    def _sum(self, indices: Iterable[int]) -> float:
        self._load(indices)
        return sum(_to_number(self._counts[index]) for index in indices)

    def _gather(self) -> None:
        own = json.dumps([(index, _to_number(count)) for index, count in self._counts.items()])
        place = f"tokens of step {self._controller.counter.current_step}, {self._controller.training.recipe.shape}"
        for parts in self._context.rank.leader.gather(place, own).values():
            if len(parts) == self._args.world_size:
                self._counts = dict(json.loads(parts[self._args.process_index])) | self._counts

    def observe(self, train: Callable[[], Tensor]) -> Tensor:
        """Return ``train()``, which computes a micro-batch."""
        if self._divides_loss is not None or self._total is None:
            return train()
        quotients: list[Tensor] = []

        def record(original: Callable[..., Tensor], /, *args: Any, **kwargs: Any) -> Tensor:
            result = original(*args, **kwargs)
            if next(iter(args[2:]), kwargs.get("num_items_in_batch")) is not None:
                quotients.append(result.detach() * self._args.world_size)
            return result

        with replaced(self._losses, fixed_cross_entropy=record):
            loss = train()
        self._divides_loss = len(quotients) == 1 and torch.allclose(quotients[0].to(loss), loss, 0, 0, equal_nan=True)
        self.add(())
        return loss


def _to_number(count: Any) -> float:
    with without_modes():  # (the test of the loss would take this for the script's read)
        return count.flatten()[0].item() if isinstance(count, Tensor) else count or 0
