"""Groups the calls of ``optimizer.step()`` into the steps of the training loop.

A new optimizer's first step counts as part of the step before. The last exchange has these cases:

* If optimizers step at different rates, it follows those that run in each step, and is repeated after any other.
* If the script steps inside ``backward()``, it follows the backward pass, which counts as one step.
* If the script skips steps without a ``GradScaler``, ``--steps`` counts them by backward passes, if all ranks agree.
* If the script skips the last step of an epoch, it happens when the loader ends.
"""

from __future__ import annotations

from typing import NamedTuple


class ParameterSet(NamedTuple):
    """What one call of ``step()`` updates: the tensors of an optimizer.

    DeepSpeed calls one optimizer once for each parameter group, and swaps its tensors in between. Each such set of
    tensors has its own ``number``.
    """

    optimizer: int
    number: int

    def __str__(self) -> str:
        return f"{self.optimizer}.{self.number}"


class OptimizerCalls:
    """The calls of ``step()`` in the latest steps. A step of the loop begins when a set is updated again.

    Attributes:
        begins_step: whether the latest call was the first one of its step.
        is_extra: whether this step had already updated all sets of the previous step before that call.
    """

    def __init__(self) -> None:
        self._previous: set[ParameterSet] = set()
        self._present: set[ParameterSet] = set()
        self._seen: set[ParameterSet] = set()
        self._regular: set[ParameterSet] = set()
        """The sets that were updated in each step since their first one."""
        self._occasional: set[ParameterSet] = set()
        """The sets that were updated again after a pause."""
        self.begins_step = False
        self.is_extra = False

    @property
    def count(self) -> int:
        """The number of calls in this step so far."""
        return len(self._present)

    @property
    def may_be_complete(self) -> bool:
        """Whether the latest call may have been the last one of its step."""
        return self._present >= self._regular

    @property
    def may_go_on(self) -> bool:
        """Whether a set that is updated now and then is missing from this step so far."""
        return not self._present >= self._occasional

    @property
    def lacks_previous_calls(self) -> bool:
        """Whether a set that the step before has updated is missing from this step so far."""
        return not self._present >= self._previous

    def would_begin_step(self, parameters: ParameterSet) -> bool:
        return parameters in self._present or not self._present

    def on_call(self, parameters: ParameterSet) -> None:
        self.begins_step = self.would_begin_step(parameters)
        if self.begins_step:
            self._regular = self._present - (self._seen - self._regular)
            self._seen |= self._present
            self._previous = self._present
            self._present = set()
        if parameters in self._seen and parameters not in self._previous:
            self._occasional.add(parameters)
        self.is_extra = bool(self._previous) and self._present >= self._previous
        self._present.add(parameters)

    def can_exchange(self, *, needs_full_sync: bool) -> bool:
        """Return whether weights can be exchanged after the latest call.

        That is after the last call of a step, as far as the step before tells. The first step tells which sets there
        are, so it has no exchange unless it ``needs_full_sync``. The last step waits for no set that has ever paused.

        A library that swaps tensors copies each set into the model right after its call. There the exchange follows
        the first call, so that all copies see it. In the last step it follows each call.
        """
        if len({parameters.optimizer for parameters in self._previous}) < len(self._previous):
            return self.begins_step or needs_full_sync
        return self.may_be_complete if needs_full_sync else bool(self._previous) and self._present >= self._previous
