"""What all machines know of the choice among shared steps, turns, and one machine that trains alone.

A default run goes through these phases, each of which may be left out::

    apart ─► shared steps ─► chosen ─► alone ─► alone, and calls its spares ─► shared steps
      └─────────────────────────────────┘

With ``--fastest``, turns may later take the place of shared steps, and give it back if they prove too slow.

While one machine trains alone, the others are *spares* without a script. No weights travel in the rounds. The spares
fetch copies of the run in the background, and if the trainer is lost, one of them continues from the latest copy.
``divisions/machine_count.py`` makes the choice, and ``successors.py`` replaces a trainer.
"""

from __future__ import annotations

from msgspec import Struct


class Window(Struct, frozen=True):
    """The start of some steps that are timed together: the ``steps`` of a script so far, and its seconds of waiting.

    Only steps with the same ``conditions`` are compared.
    """

    conditions: tuple[int, ...] = ()
    steps: int = 0
    waiting: float = 0.0


class StepTimes(Struct, frozen=True, kw_only=True):
    """The measured seconds of a step.

    Attributes:
        whole: by machine, if it computes all of the step.
        timed_at: the step in which that was measured.
        slowness: for machines that were far slower than another one, by what factor. It outlasts their scripts.
        computing: the fraction of this time that the busiest of so many ``workers`` has needed for its part.
        slice_saving: the least that the scripts have reported; see :class:`~stretto.hooks.messages.data.DataState`.
        shared: with all waits, in the latest windows.
        lost: the sum of what shared steps have lately taken longer than whole ones.
        in_vain: for how long turns have lately been no clear gain.
        epoch_end: the step up to which the training is expected to go on at least.
    """

    whole: dict[int, float] = {}
    timed_at: int = 0
    slowness: dict[int, float] = {}
    computing: float = 0.0
    workers: int = 0
    slice_saving: float | None = None
    shared: tuple[float, ...] = ()
    window: Window = Window()
    lost: float = 0.0
    in_vain: float = 0.0
    epoch_end: int = 0


class Comparison(Struct, frozen=True, kw_only=True):
    """The seconds of a step by which a run has last chosen one machine or turns. It holds until step ``expires``.

    ``gain_of_fastest`` is the predicted speedup with that option; 0 if the run has it, or would not use it.
    """

    alone: float = 0.0
    shared: float = 0.0
    machines: int = 0
    expires: int = 0
    gain_of_fastest: float = 0.0


class MachineUse(Struct, frozen=True, kw_only=True):
    """Whether the run uses all of its machines.

    Attributes:
        trainer: the machine that trains alone, or whose script starts to do so.
        has_trained: whether that script has the run's weights.
        is_undivided: whether each step so far was computed whole, as the script does it alone.
        is_apart: whether each machine makes the first steps by itself, since an all-reduce would take long.
        needs_timing: whether the batches stay whole until their steps are timed.
        chosen: the machine that gets all the work, once the others have finished what they have loaded.
        calls_spares: whether their scripts start, to share the steps again.
        calls: how often they were called.
        avoids_local_steps: whether those would gain too little over one machine.
        takes_turns: whether the machines that are ready get turns.
        before_turns: the time of a step without them, as a fraction of that on one machine.
        failed_turns, avoids_turns_until: how often they were given up, and the step before which they stay so.
        failed_at: the step in which a trainer's script has last failed for good.
    """

    trainer: int | None = None
    has_trained: bool = False
    is_undivided: bool = False
    is_apart: bool = False
    needs_timing: bool = False
    chosen: int | None = None
    calls_spares: bool = False
    calls: int = 0
    avoids_local_steps: bool = False
    takes_turns: bool = False
    before_turns: float = 1.0
    failed_turns: int = 0
    avoids_turns_until: int = 0
    failed_at: int = -1
    times: StepTimes = StepTimes()
    comparison: Comparison = Comparison()

    @property
    def exchanges(self) -> bool:
        """Whether gradients and weights travel among the machines."""
        return self.trainer is None and not self.is_apart

    def is_spare(self, machine: int | None) -> bool:
        """Return whether this machine runs no script."""
        return self.trainer not in (None, machine) and not self.calls_spares
