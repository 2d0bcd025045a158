"""Whether and when a rank all-reduces its gradients."""

from __future__ import annotations

from ..messages.gradients import Proceed
from ..messages.rounds import Resume
from ..settings import ALLREDUCE, Settings
from ..shared.errors import UsageError
from .orders import RunOrders
from .phases import Phase, Phases
from .sync_points import SyncSchedule
from .training import ScriptTraining
from .values import Contribution


class AllReduceSchedule:
    """The choice of the backward passes that end with an all-reduce.

    Attributes:
        hides_gradients: whether the optimizer uses gradients that an all-reduce cannot reach.
        is_accumulating: while an adapter says so, the end of a backward pass starts no all-reduce.
    """

    def __init__(
        self, settings: Settings, phases: Phases, training: ScriptTraining, orders: RunOrders, syncs: SyncSchedule
    ) -> None:
        self._is_demanded = bool(settings.options.gradient_bits)
        self._is_ordered = settings.all_reduces
        self._phases = phases
        self._training = training
        self._orders = orders
        self._syncs = syncs
        self._last: Contribution | None = None
        self.hides_gradients = False
        self.is_accumulating = False

    @property
    def is_enabled(self) -> bool:
        """Whether the machines all-reduce, instead of making local steps."""
        return self._is_ordered and self._training.division.is_in_lockstep and not self.hides_gradients

    @property
    def is_needed(self) -> bool:
        """Whether this rank takes part in the all-reduce of the step in progress."""
        return self.is_enabled and not (self._orders.is_fast_forwarding or self._training.is_alone or self.skips_update)

    @property
    def skips_update(self) -> bool:
        """Whether the step in progress changes no weights. With local steps, each of the machine's own turns does."""
        if (turn := self._orders.turn) is None:
            return False
        return not turn.has_update if self.is_enabled else turn.batch is None

    @property
    def is_owed(self) -> bool:
        """Whether the step has gradients, or a plan, that no all-reduce has followed."""
        return self.is_needed and self._phases.current is Phase.COMPUTING

    def count_answered(self, step: int) -> int:
        """Return how many contributions to this step the run has answered."""
        return self._last.ordinal + 1 if self._last is not None and self._last.global_step == step else 0

    def set_accumulating(self, is_accumulating: bool) -> None:
        self.is_accumulating = is_accumulating

    def give_up(self, holder: str) -> None:
        """Change to local steps, because ``holder`` uses other gradients than those of the parameters.

        Raises:
            UsageError: the user has asked for the all-reduce, or one machine must train alone.
        """
        if self._training.is_alone and self._training.has_begun_alone:
            raise UsageError(
                f"a machine that trains alone cannot save the state of {holder}; give stretto join two machines or "
                "more with --divide epochs, which trains another model, or let the script resume its own checkpoints"
            )
        if self._is_demanded:
            raise UsageError(
                f"--strategy {ALLREDUCE} cannot reach the gradients, because {holder} uses others than those that "
                "backward() leaves in the parameters; leave the option out"
            )
        self.hides_gradients = True
        self._syncs.request_sync()

    def on_answer(self, offered: Contribution, answer: Proceed) -> None:
        self._last = offered
        self._is_ordered = answer.is_reduced or answer.is_alone
        if answer.is_alone:
            self._training.set_alone(True, is_undivided=True)

    def follow(self, orders: Resume) -> None:
        self._last = None
        self._is_ordered = orders.all_reduces
