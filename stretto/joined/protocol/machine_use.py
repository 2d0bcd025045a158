"""What all machines know of the choice among shared steps, turns, and one machine that trains alone.

A default run goes through these phases, each of which may be left out::

    apart ─► shared steps ─► chosen ─► alone ─► alone, and calls its spares ─► shared steps
      └─────────────────────────────────┘

With ``--fastest``, turns may later take the place of shared steps, and give it back if they prove too slow.

While one machine trains alone, the others are *spares* without a script. No weights travel in the rounds. The spares
fetch copies of the run in the background, and if the trainer is lost, one of them continues from the latest copy.
``policy/`` makes the choice, ``divisions/deciding.py`` carries it out, and ``successors.py`` replaces a trainer.
"""

from __future__ import annotations

from msgspec import Struct

from stretto.joined.protocol.policy.values import DivisionDecision, Way


class Window(Struct, frozen=True):
    """The start of some steps that are timed together: the ``steps`` of a script so far, and its seconds of waiting.

    Only steps with the same ``conditions`` are compared.
    """

    conditions: tuple[int, ...] = ()
    steps: int = 0
    waiting: float = 0.0


class Excess(Struct, frozen=True):
    """How many ``seconds`` longer than predicted a ``step`` has taken, and the ``least`` of the steps before it."""

    seconds: float
    least: float
    step: int


class StepTimes(Struct, frozen=True, kw_only=True):
    """The measured seconds of a step.

    Attributes:
        whole: by machine, if it computes all of the step.
        timed_at: the step in which that was measured.
        slowness: for machines that were clearly slower than another one, by what factor. It outlasts their scripts.
        passes: see ``pass_seconds`` in :class:`~stretto.hooks.messages.data.DataState`.
        shared: with all waits, in the latest windows.
        excess: of the ways that have run.
    """

    whole: dict[int, float] = {}
    timed_at: int = 0
    slowness: dict[int, float] = {}
    passes: tuple[tuple[float, ...], ...] = ()
    shared: tuple[float, ...] = ()
    window: Window = Window()
    excess: dict[Way, Excess] = {}


class MachineUse(Struct, frozen=True, kw_only=True):
    """Whether the run uses all of its machines.

    Attributes:
        trainer: the machine that trains alone, or whose script starts to do so.
        has_trained: whether that script has the run's weights.
        is_undivided: whether each step so far was computed whole, as the script does it alone.
        is_apart: whether each machine makes the first steps by itself, until they are timed.
        needs_timing: whether the batches stay whole until their steps are timed.
        chosen: the machine that gets all the work, once the others have finished what they have loaded.
        calls_spares: whether their scripts start, to share the steps again.
        calls: how often they were called.
        takes_turns: whether the machines that are ready get turns.
        noise_scale: the latest that the scripts have measured.
        useful_batches: how many one update may combine, by that and by the optimizers; 0 until it is known.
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
    takes_turns: bool = False
    noise_scale: float | None = None
    useful_batches: int = 0
    failed_at: int = -1
    times: StepTimes = StepTimes()
    decision: DivisionDecision = DivisionDecision()

    @property
    def exchanges(self) -> bool:
        """Whether gradients and weights travel among the machines."""
        return self.trainer is None and not self.is_apart

    def is_spare(self, machine: int | None) -> bool:
        """Return whether this machine runs no script."""
        return self.trainer not in (None, machine) and not self.calls_spares
