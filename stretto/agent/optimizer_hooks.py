"""Hooks that run before and after each step of the optimizers given to ``prepare()``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from torch import Tensor
from torch.optim import Optimizer

from stretto.agent.optimizer_closures import average_loss, get_closure, with_first_evaluation
from stretto.training.buckets.manual_edits import ManualEdits
from stretto.training.buckets.nonfinite import NonFiniteCheck
from stretto.training.local.weighted_step import WeightedStep


class StepContext(Protocol):
    """How the parameters are exchanged now, and what the agent does around a step."""

    @property
    def is_alone(self) -> bool:
        """Whether there are no other agents."""
        ...

    @property
    def gradients_averaged(self) -> bool:
        """Whether gradients are the mean over all agents after ``backward()``."""
        ...

    @property
    def agents_in_step(self) -> bool:
        """Whether all agents call their closures at the same point of the training."""
        ...

    @property
    def batch_weight(self) -> float:
        """The weight of the current batch in the mean over agents."""
        ...

    @property
    def step_share(self) -> float:
        """The weight of this step, if the agent trains its own weights; else 1."""
        ...

    @property
    def manual_edits(self) -> ManualEdits | None:
        """Detects weights that the script has changed itself; None if such changes need no treatment."""
        ...

    def average(self, numbers: list[float]) -> list[float]:
        """Return the means of some numbers over all agents."""
        ...

    def exchange_own_gradients(self, optimizer: Optimizer) -> None:
        """Average gradients that the script has computed without ``backward()``, before ``optimizer`` uses them."""
        ...

    def on_closure_called(self) -> None:
        """The optimizer is about to call its closure, perhaps several times before the step is complete."""
        ...

    def before_step(self, *, nonfinite: bool) -> None:
        """The last optimizer is about to make its step. ``nonfinite``: its gradients contain NaN or infinity."""
        ...

    def after_step(self) -> None:
        """The last optimizer has made its step."""
        ...


class OptimizerHooks:
    """Registers the hooks, which stay as long as the optimizers exist.

    Before a step they check the gradients, average the loss of a closure, and tell the agent. After it they restore
    gradients that were removed, and tell the agent again.
    """

    def __init__(self, optimizers: Sequence[Optimizer], nonfinite_check: NonFiniteCheck, context: StepContext) -> None:
        self._last_optimizers, self._nonfinite_check, self._context = optimizers[-1:], nonfinite_check, context
        self._removed_gradients: list[tuple[Tensor, Tensor]] = []
        self._weighted_step = WeightedStep()
        for optimizer in optimizers:
            optimizer.register_step_pre_hook(self._before)
            optimizer.register_step_post_hook(self._after)

    def replace_optimizer(self, before: Optimizer, after: Optimizer) -> None:
        """Treat ``after`` as the optimizer ``before``, which it replaces."""
        self._last_optimizers = [after if optimizer is before else optimizer for optimizer in self._last_optimizers]

    def _before(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        """Runs before each step. Returns new arguments for ``step()`` if it has a closure."""
        context, closure = self._context, get_closure(args, kwargs)
        if closure is not None:
            args, kwargs = (
                (optimizer, with_first_evaluation(optimizer, self._averaging_closure(closure)), *args[2:]),
                dict(kwargs),
            )
            kwargs.pop("closure", None)
        else:
            context.exchange_own_gradients(optimizer)
        nonfinite = self._nonfinite_check.check_before_step(
            optimizer, averaged=context.gradients_averaged, alone=context.is_alone
        )
        if nonfinite and self._nonfinite_check.rule == "skip":
            self._remove_gradients(optimizer)
        if context.manual_edits is not None:
            context.manual_edits.compare()
        self._weighted_step.begin(optimizer, context.step_share)
        if optimizer in self._last_optimizers:
            context.before_step(nonfinite=nonfinite)
        return (args, kwargs) if closure is not None else None

    def _after(self, optimizer: Optimizer, *_: Any) -> None:
        """Runs after each step."""
        self._weighted_step.end()
        for p, gradient in self._removed_gradients:
            p.grad = gradient
        self._removed_gradients.clear()
        if optimizer in self._last_optimizers:
            self._context.after_step()
        if self._context.manual_edits is not None:
            self._context.manual_edits.record()

    def _remove_gradients(self, optimizer: Optimizer) -> None:
        """Set all gradients to None for this step. Then the optimizer changes neither weights nor its state."""
        for p in (p for group in optimizer.param_groups for p in group["params"]):
            if p.grad is not None:
                self._removed_gradients.append((p, p.grad))
                p.grad = None

    def _averaging_closure(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        """Return a closure that returns the mean loss over agents, if all agents call it at the same time."""

        def evaluate() -> Any:
            self._context.on_closure_called()
            loss = closure()
            return (
                average_loss(loss, self._context.batch_weight, self._context.average)
                if self._context.agents_in_step
                else loss
            )

        return evaluate
