"""A loop that a framework runs through ``agent.loop``, as :mod:`stretto.rl` does.

The framework says where a step begins, by ``begin_step()`` and ``extend_step()``. The exchange counts the step, however
many optimizer steps it has. The framework also says when to save and to resume.
"""

from __future__ import annotations

from torch.optim import Optimizer

from stretto.training.loops.with_loader import WithLoader
from stretto.training.loops.with_optimizer import WithOptimizer
from stretto.training.position import Position


class Driven:
    """Implements :class:`stretto.training.loops.LoopKind`.

    Args:
        undriven: the kind that the loop would have without the framework. It says how many steps an exchange of weights
            commits, when the strategy changes, and whether a backward pass begins a step without ``begin_step()``.
    """

    exchange_counts_steps = True
    agent_saves = False

    def __init__(self, position: Position, undriven: WithLoader | WithOptimizer) -> None:
        self._position, self._undriven = position, undriven
        self.backward_begins_step = undriven.backward_begins_step

    def on_gradients_sent(self) -> bool:
        return True

    def steps_in_exchange(self, pending: int) -> int:
        return self._undriven.steps_in_exchange(pending)

    def before_optimizer_step(self, optimizer: Optimizer, *, is_last: bool) -> None:
        if is_last:
            self._position.on_batch_used()

    def on_step_without_optimizer(self) -> None:
        self._position.on_batch_used()

    def on_batch_finished(self, *, is_accumulating: bool, ends_accumulation: bool) -> None:
        self._position.on_batch_finished(0, ends_accumulation=ends_accumulation)

    def before_step_ends(self) -> None:
        pass

    def after_step(self) -> None:
        self._undriven.after_step()

    def after_optimizer_step(self) -> None:
        pass
