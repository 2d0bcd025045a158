"""What the overflows of float16 leave behind in a script. One that has fast-forwarded has not seen them."""

from __future__ import annotations

from weakref import WeakKeyDictionary

from torch.optim.lr_scheduler import LambdaLR

from ...messages.gradients import ScalerState
from .backward import BackwardPasses


class Overflows:
    """An overflow halves the scale of the ``GradScaler``. Under ``Trainer`` and Accelerate, the scheduler waits too.

    Only a ``LambdaLR`` can be set back, as those of Transformers are. A round notices if other schedulers differ.
    """

    def __init__(self, backward: BackwardPasses) -> None:
        self._backward = backward
        self._schedulers = WeakKeyDictionary[LambdaLR, None]()

    def add_scheduler(self, scheduler: LambdaLR) -> None:
        self._schedulers[scheduler] = None

    def describe(self) -> ScalerState | None:
        """Return None unless the script has an enabled scaler."""
        scaler = self._backward.scaler
        if scaler is None or not (state := scaler.state_dict()):
            return None
        steps = tuple(int(scheduler.last_epoch) for scheduler in self._schedulers)
        return ScalerState(float(state["scale"]), int(state["_growth_tracker"]), steps)

    def adopt(self, state: ScalerState) -> bool:
        """Take another machine's state, and return whether that has moved a scheduler."""
        scaler = self._backward.scaler
        scaler.load_state_dict(scaler.state_dict() | {"scale": state.scale, "_growth_tracker": state.growth_tracker})
        has_moved = False
        # The newest come first, since only some machines may have freed the scheduler of an earlier training.
        for scheduler, steps in zip(reversed(list(self._schedulers)), reversed(state.scheduler_steps), strict=False):
            if scheduler.last_epoch != steps:
                scheduler.last_epoch = steps - 1
                scheduler.step()
                has_moved = True
        return has_moved
