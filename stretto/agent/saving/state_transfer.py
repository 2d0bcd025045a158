"""Sends the training state to agents that join, and loads it if this agent joins others."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor

from stretto.agent.saving.checkpointing import RunCheckpointer
from stretto.checkpoint import packing
from stretto.core.round import RoundResult
from stretto.core.torch_internals import hide_writes
from stretto.core.user_messages import JoinedLate, report
from stretto.errors import TurnedAway
from stretto.training.position import Position
from stretto.training.state import TrainingState
from stretto.training.step import Step


class StateTransfer:
    """The communicator calls these methods while it waits for an exchange.

    Implements :class:`stretto.communicator.connection.StateProvider`.

    Attributes:
        on_first_join: called when this agent receives a state for the first time.
    """

    def __init__(self, position: Position, state: TrainingState, step: Step, checkpointer: RunCheckpointer) -> None:
        self._position, self._state, self._step, self._checkpointer = position, state, step, checkpointer
        self.on_first_join: Callable[[], object] | None = None

    def snapshot(self, allocate: Callable[[int], Tensor]) -> Tensor:
        """Return everything that a joining agent needs to continue as this one, as bytes (uint8).

        If that is not possible, the other agent gets the reason instead, and this one trains on.
        """
        try:
            return packing.pack(self._checkpointer.state_for_newcomers(), allocate)
        except Exception as e:  # (from a state_dict() of the script)
            return packing.pack({"error": f"{type(e).__name__}: {e}"}, allocate)

    def load_state(self, memory: Tensor) -> None:
        """Load the state that another agent's :meth:`snapshot` returned.

        Raises:
            TurnedAway: the other agent could not send its state.
        """
        state = packing.unpack(memory.clone())  # (the memory is reused, and what loads it may keep views of it)
        if "error" in state:
            raise TurnedAway(
                f"this agent cannot join, because the others cannot send what was given to prepare(): {state['error']}"
            )
        on_first_join, self.on_first_join = self.on_first_join, None
        if on_first_join is not None:
            on_first_join()
        models = self._state.models
        # This may happen between the forward and the backward pass of another loss. Autograd must not complain that its
        # inputs have changed: the gradients of this step count nothing here.
        with hide_writes(x for model in models for x in (*model.parameters(), *model.buffers())):
            self._step.on_state_received(state)
        self._checkpointer.join_run(state["run"], state["lineage"])
        report(JoinedLate(self._position.run_steps))

    def on_members_changed(self, result: RoundResult) -> None:
        """Agents have joined or left in a round that belongs to no training step."""
        self._step.on_members_changed(result)

    def follow_strategy(self, strategy: str) -> None:
        """The other agents use this strategy now: change to it at the next full synchronization."""
        self._state.switch_request.others_use = strategy
