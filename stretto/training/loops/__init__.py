"""The kinds of training loop. Each says where a step begins, and who counts the step.

To add a kind:

1. Write a class with the members of :class:`LoopKind`, in a module of this package. Without a loader, the class must
   also start saves and changes of strategy, as ``WithOptimizer`` does. The class calls these methods of ``Position``:

   * ``on_batch_used()`` when the script trains its batch;
   * ``on_step_made()`` to count a step that no exchange counts;
   * ``on_batch_finished()`` with the steps to count if the script has left out its optimizer step, or with 0.

2. Let :class:`LoopSelector` choose the class. If the caller has to ask for it, add a method like ``drive()`` there and
   in :mod:`stretto.agent.loop`. The latest such call holds.
3. Add a row to the table below, and its loop to ``tests/simulation/test_kinds_of_loop.py``, which runs each row.

:class:`~stretto.training.step.Step` does not change.

These are ``run_steps``, ``committed_steps``, ``batches_drawn`` and ``optimizer_steps`` of two agents after six
iterations of a loop, in the middle of an epoch. A *GAN* has two backward passes and two optimizers in each iteration.
With *critic 5:1*, the first optimizer steps five times and the second once. A *driven* loop calls
``agent.loop.drive()``, as ``rl`` does.

| strategy  | batches | iteration                        | run | committed | drawn | optimizer |
| allreduce | shard() | plain                            | 6   | 6         | 6     | 6         |
| allreduce | shard() | accumulates every other batch    | 3   | 3         | 6     | 3         |
| allreduce | shard() | GAN                              | 6   | 6         | 6     | 12        |
| diloco(4) | shard() | plain                            | 6   | 4         | 6     | 6         |
| diloco(4) | shard() | accumulates every other batch    | 3   | 4         | 6     | 3         |
| allreduce | own     | plain                            | 6   | 6         | None  | 6         |
| allreduce | own     | GAN                              | 6   | 12        | None  | 12        |
| allreduce | own     | critic 5:1                       | 30  | 36        | None  | 36        |
| diloco(4) | own     | plain                            | 6   | 1         | None  | 6         |
| allreduce | own     | driven, with two optimizer steps | 6   | 6         | None  | 12        |
"""

from __future__ import annotations

from typing import Protocol

from torch.optim import Optimizer

from stretto.training.catching_up.end_of_run import EndOfRun
from stretto.training.loops.driven import Driven
from stretto.training.loops.iteration import Iteration
from stretto.training.loops.with_loader import WithLoader
from stretto.training.loops.with_optimizer import WithOptimizer
from stretto.training.position import Position
from stretto.training.services import Services
from stretto.training.state import TrainingState


class LoopKind(Protocol):
    """What :class:`~stretto.training.step.Step` asks and tells a kind of loop.

    A step calls these methods in this order, where they apply::

        the loader          on_batch_finished(), on_step_without_optimizer()
        backward()          on_gradients_sent()
        optimizer.step()    before_optimizer_step(), before_step_ends(), after_step(), after_optimizer_step()

    ``before_step_ends()`` and ``after_step()`` follow only the last optimizer that was given to a ``prepare()`` call.
    With local steps, they follow an earlier optimizer if the script has stopped using the last one.
    """

    # Where a step begins

    @property
    def backward_begins_step(self) -> bool:
        """Whether each exchange of gradients commits a step. If not, only the first after ``Step.begin()`` does."""

    def on_gradients_sent(self) -> bool:
        """An exchange of gradients begins. Return whether a new agent may join in it, if it is a barrier."""

    # Who counts it

    @property
    def exchange_counts_steps(self) -> bool:
        """Whether a step is counted when its exchange ends."""

    def steps_in_exchange(self, pending: int) -> int:
        """Return how many steps an exchange of weights commits. It leaves out the last ``pending`` batches."""

    def before_optimizer_step(self, optimizer: Optimizer, *, is_last: bool) -> None:
        """Count the step if it is this optimizer's to count. ``is_last``: among those of its ``prepare()`` call."""

    def on_step_without_optimizer(self) -> None:
        """A step begins in a script that has prepared no optimizer."""

    def on_batch_finished(self, *, is_accumulating: bool, ends_accumulation: bool) -> None:
        """The script asks a loader for a batch. Count the last step if the script has left out its optimizer step.

        Args:
            is_accumulating: whether the last batch belongs to a later step.
            ends_accumulation: whether the last batch has ended an accumulation.
        """

    # What follows it

    def before_step_ends(self) -> None:
        """The last optimizer of a ``prepare()`` call has made its step. An exchange of weights may follow."""

    def after_step(self) -> None:
        """The step has ended, with its exchange."""

    def after_optimizer_step(self) -> None:
        """Any prepared optimizer has made a step, and the agent has done all that follows from it."""

    @property
    def agent_saves(self) -> bool:
        """Whether the agent decides when to save and to resume."""


class LoopSelector:
    """Chooses the kind of loop. A script changes its kind when it draws its first batch from a loader."""

    def __init__(self, position: Position, state: TrainingState, services: Services, end_of_run: EndOfRun) -> None:
        self._position = position
        self._iteration = Iteration()
        with_loader = WithLoader(position, state)
        with_optimizer = WithOptimizer(position, state, services, end_of_run, self._iteration)
        self._with_batches: LoopKind = with_loader
        self._without_batches: LoopKind = with_optimizer
        self._driven = Driven(position, with_loader), Driven(position, with_optimizer)

    @property
    def current(self) -> LoopKind:
        """The kind of loop now. An exchange can change it: an agent that joins gets the batches of the others."""
        return self._without_batches if self._position.batches_drawn is None else self._with_batches

    def drive(self) -> None:
        """A framework runs the loop from now on."""
        self._with_batches, self._without_batches = self._driven

    def ends_without(self, optimizer: Optimizer) -> bool:
        """Whether the present step ends without this optimizer, because the script has stopped using it."""
        return self._iteration.ends_without(optimizer)
