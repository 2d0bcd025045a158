"""Changes the strategy during the training, and hands the training state over to the new one.

When the strategy changes, all agents have just synchronized fully, and have agreed on the new strategy (see
:mod:`stretto.training.switch_request`). Then this happens to the state:

* Weights and buffers stay as they are.
* Optimizer states stay too. But if the agents trained locally and will exchange gradients from now on, the states must
  be equal: they are averaged over the agents (:mod:`stretto.agent.state_averaging`).
* Outer momentum is kept if both strategies have an outer optimizer. It is scaled to the new number of steps between two
  exchanges.
* What compression has left out is added to the next gradients or pseudo-gradients.
* The trained samples were committed by the synchronization, so none is lost or trained twice.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

import torch
from torch import Tensor

from stretto.agent import server_handover
from stretto.agent.communication import run_blocking
from stretto.agent.model_state import copy_in_chunks, trained_parameters
from stretto.agent.prepared_models import PreparedModels
from stretto.agent.state import AgentState
from stretto.agent.state_averaging import average_optimizer_state, average_tensors
from stretto.agent.synchronizers import Synchronizers
from stretto.checkpoint import as_bytes, packing
from stretto.checkpoint.state_dict import local_state_dict
from stretto.codecs import Identity
from stretto.communicator import Communicator
from stretto.core import Strategy
from stretto.core.event_log import EventLog
from stretto.core.registry import parse
from stretto.parameter_server import ServerOptions
from stretto.strategies import allreduce
from stretto.training.buckets.bucket import exchanged_parameters
from stretto.training.buckets.residuals import residuals_for, residuals_of
from stretto.training.servers.gradients import ServerGradients
from stretto.training.synchronizer import Handover

_MAX_POSTPONED: Final = 100
"""With agents that are not in step: how many synchronizations may pass until all of them train the same parameters."""


class StrategyChooser(Protocol):
    """Chooses strategies if the script uses ``strategy="auto"``: :class:`stretto.agent.auto_strategy.AutoStrategy`."""

    def decide(self) -> str:
        """Return the strategy to use next, with a checksum of what it was decided by."""
        ...

    def check_decision(self, first_decision: str, own_decision: str) -> str:
        """Compare this agent's decision with that of the first agent, and return the strategy."""
        ...


class StrategySwitcher:
    """Changes the strategy of one agent, at the same step as all others.

    Args:
        on_new_strategy: called when the strategy has changed, so that the loaders adapt to it.

    Attributes:
        chooser: chooses strategies, with ``strategy="auto"``.
    """

    chooser: StrategyChooser | None = None

    def __init__(
        self,
        state: AgentState,
        synchronizers: Synchronizers,
        communicator: Communicator | None,
        event_log: EventLog,
        on_new_strategy: Callable[[], None],
    ) -> None:
        self._state, self._synchronizers, self._communicator, self._event_log, self._on_new_strategy = (
            state,
            synchronizers,
            communicator,
            event_log,
            on_new_strategy,
        )
        self._postponed = 0
        synchronizers.on_new_layout = self._exchange_new_parameters

    def on_prepared(self, strategy: str, requested: str) -> None:
        """Record the strategy after ``prepare()``.

        Args:
            strategy: the strategy that is used.
            requested: the text that the script passed, which may be ``"auto"``.
        """
        self._state.requested_strategy = self._state.requested_strategy or requested
        if not self._state.switch_request.strategy:
            self._set_strategy(strategy)
            self._move_state_to_servers()

    def request(self, strategy: str) -> None:
        """Ask all agents to change to this strategy at the next full synchronization."""
        request = self._state.switch_request
        request.request(strategy)
        request.announced |= self._communicator is None

    def follow(self, strategy: str, *, switch_pending: bool) -> None:
        """Change the strategy as the first process of this agent has done, at the same step.

        Args:
            switch_pending: whether another change is about to follow.
        """
        if strategy != self._state.switch_request.strategy:
            self._switch_to(parse(strategy, "strategy"))
        self._state.switch_request.announced = switch_pending

    def switch_if_due(self) -> None:
        """Change the strategy if it was requested and all agents are synchronized. Called between two steps."""
        request = self._state.switch_request
        can_change = request.announced and self._synchronizers.settled and not request.others_use
        change = run_blocking(request.next_change(self._synchronizers.settled, self._choose))
        if change is not None and change.joining:
            self.adopt(change.strategy, joining=True)
        elif (can_change and self._compare_trained_parameters()) or change is not None:
            self._switch_to(parse(change.strategy if change is not None else request.strategy, "strategy"))
        elif (
            can_change
            and self._synchronizers.parameter_server is not None
            and not self._synchronizers.parameter_server.finished
        ):
            self._on_new_strategy()  # (the loader did not request samples, because a change was announced)

    async def _choose(self, requested: str) -> str | None:
        """Return the strategy of the first agent that wants another one; None if this agent does not take part yet."""
        if self._communicator is None:
            return requested
        own_choice = self.chooser.decide() if self.chooser is not None else ""
        first_choice = self._communicator.choose_text(requested or own_choice)
        return (
            self.chooser.check_decision(first_choice, own_choice)
            if self.chooser is not None and first_choice
            else first_choice
        )

    def adopt(self, strategy: str, *, joining: bool = False) -> None:
        """Change to a strategy before the state of other agents, or of a checkpoint, is loaded.

        Args:
            strategy: the strategy and the exchanged parameters, as :attr:`AgentState.strategy_text`.
            joining: whether this agent joins others at its next full synchronization.
        """
        if strategy == self._state.strategy_text:
            return
        strategy, *exchange_masks = strategy.split("\n")
        if strategy != self._state.switch_request.strategy:
            self._synchronizers.only_prepared  # noqa: B018
        for prepared in self._synchronizers.prepared:
            self._synchronizers.stop(prepared)
            exchange_mask = exchange_masks[prepared.index] if exchange_masks else ""
            while prepared.models.lacks_parameters(exchange_mask) and self._state.add_layers():
                continue
            prepared.models.load_exchange_mask(exchange_mask)
            prepared.add_residuals({})
            self._start(prepared, parse(strategy, "strategy"), joining=joining)

    def after_resume(self, partitions: Sequence[Any]) -> None:
        """Move optimizer states to where the strategy needs them, after a checkpoint was loaded.

        Args:
            partitions: the states of parameter servers in the checkpoint, as far as this agent has loaded them.
        """
        parameter_server, communicator, own_partitions = (
            self._synchronizers.parameter_server,
            self._communicator,
            [part for part in partitions if part],
        )
        if communicator is None and own_partitions:
            all_partitions = {
                number: partition for part in own_partitions for number, partition in part["slots"].items()
            }
            server_handover.load_locally(
                parse(self._state.switch_request.strategy, "strategy"),
                self._synchronizers.only_prepared,
                all_partitions,
                self._state,
            )
        elif (
            parameter_server is not None
            and communicator is not None
            and any(o.state for o in self._synchronizers.only_prepared.optimizers)
        ):
            strategy: Strategy = parse(self._state.switch_request.strategy, "strategy")
            if strategy.signal == "gradient":
                server_handover.send_to_servers(
                    parameter_server, strategy, self._synchronizers.only_prepared, Handover(), {}, communicator
                )

    def _move_state_to_servers(self) -> None:
        """Send the states of optimizers that have already made steps before ``prepare()`` to the parameter servers.

        Raises:
            Disagreement: these states differ between agents.
        """
        parameter_server, communicator = self._synchronizers.parameter_server, self._communicator
        if (
            parameter_server is None
            or communicator is None
            or parameter_server.joining
            or not isinstance(parameter_server.gradients, ServerGradients)
        ):
            return
        states = [
            packing.pack_new(local_state_dict(o)) for o in self._synchronizers.only_prepared.optimizers if o.state
        ]
        checksums = [hashlib.blake2b(x.numpy().data, digest_size=16).hexdigest() for x in states]
        communicator.check_equal("the state of the optimizers given to prepare()", "\n".join(checksums) or "nothing")
        if states:
            self.after_resume(())

    def _compare_trained_parameters(self) -> bool:
        """Check that all agents train the same parameters. Return whether these are others than are exchanged.

        Raises:
            Disagreement: the agents train different parameters.
        """
        communicator, all_prepared = self._communicator, self._synchronizers.prepared
        changed = any(prepared.models.differs for prepared in all_prepared)
        if communicator is None:
            return changed
        description = "\n".join(
            trained_parameters(prepared.models, prepared.models.next_exchanged()) for prepared in all_prepared
        )
        asynchronous = any(
            isinstance(prepared.strategy.exchange, ServerOptions) and prepared.strategy.exchange.staleness != 0
            for prepared in all_prepared
        )
        if asynchronous and not _equal_on_all_agents(description.encode(), communicator):
            self._postponed += 1
            if self._postponed < _MAX_POSTPONED:
                return False  # (the others may reach the same change some steps later)
        self._postponed = 0
        communicator.check_equal(f"which parameters train at step {self._state.steps}", description)
        return changed

    @torch.no_grad()
    def _exchange_new_parameters(self, prepared: PreparedModels) -> None:
        """Exchange parameters that got a gradient in this backward pass for the first time."""
        communicator, previously_exchanged = self._communicator, prepared.models.exchanged
        assert communicator is not None
        self._compare_trained_parameters()
        residuals = self._get_residuals(prepared.strategy, prepared)
        copy_in_chunks(prepared.models.pop_new_tensors(), communicator.scratch, communicator.broadcast)
        self._synchronizers.stop(prepared)
        prepared.models.update_exchanged()
        self._synchronizers.start(prepared, prepared.strategy, joining=False)
        prepared.add_residuals(residuals)
        communicator.set_strategy(self._state.strategy_text)
        self._synchronizers.exchange_new_parameters(prepared, previously_exchanged)

    def _switch_to(self, after: Strategy) -> None:
        """Change the strategy. All agents do so at the same point, with equal weights."""
        start_time, state, communicator = time.perf_counter(), self._state, self._communicator
        before: Strategy = parse(state.switch_request.strategy, "strategy")
        prepared = self._synchronizers.only_prepared
        handover = state.synchronizer.handover() if state.synchronizer is not None else None
        handover = handover or Handover(state.local_steps)
        asynchronous = isinstance(before.exchange, ServerOptions) and before.exchange.staleness != 0
        if asynchronous and communicator is not None:  # agents have made different numbers of steps
            average_optimizer_state(prepared.others, communicator)
        if self._synchronizers.parameter_server is not None and communicator is not None:
            handover, residuals = server_handover.fetch_from_servers(
                self._synchronizers.parameter_server, before, prepared, communicator
            )
        else:
            residuals = self._get_residuals(before, prepared)
        pseudo_gradients = residuals if before.signal == "pseudo_gradient" else {}
        if before.signal == "gradient":
            prepared.add_residuals(residuals)
        if before.signal == "pseudo_gradient" and after.signal == "gradient" and communicator is not None:
            if before.codec != Identity():
                self._apply_residuals(pseudo_gradients, prepared, communicator)
                pseudo_gradients = {}
            if not asynchronous:
                average_optimizer_state(state.local_parts, communicator)
        state.local_steps = handover.steps
        if communicator is not None:
            self._synchronize_new_tensors(prepared, communicator)
        self._synchronizers.stop(prepared)
        prepared.models.update_exchanged()
        prepared.add_residuals({})
        self._start(prepared, after)
        if state.synchronizer is not None:
            run_blocking(state.synchronizer.take_over(handover))
        if self._synchronizers.parameter_server is not None and communicator is not None:
            server_handover.send_to_servers(
                self._synchronizers.parameter_server, after, prepared, handover, pseudo_gradients, communicator
            )
        elif pseudo_gradients and communicator is not None:
            communicator.load_codec_state(
                packing.pack_new(residuals_for(pseudo_gradients, prepared.buckets, str(after))), 1.0
            )
        seconds = time.perf_counter() - start_time
        self._event_log.event("switch", step=state.steps, before=str(before), strategy=str(after), seconds=seconds)

    @torch.no_grad()
    def _synchronize_new_tensors(self, prepared: PreparedModels, communicator: Communicator) -> None:
        """Make parameters and buffers that were added to the models equal on all agents.

        If they were trained locally from equal initial values, they are averaged. Else those of the first agent are
        used, because a mean of unrelated weights is useless.
        """
        added = {id(x): x for x in prepared.models.pop_new_tensors()}
        trained: dict[int, Tensor] = {}
        if prepared.strategy.signal == "pseudo_gradient":
            next_exchanged, exchanged = prepared.models.next_exchanged(), prepared.models.exchanged
            trained = {key: p.detach() for key, p in next_exchanged.items() if key not in exchanged}
            initial_values = [prepared.initial_values.get(key, x) for key, x in added.items() if key in trained]
            if _equal_on_all_agents(b"".join(as_bytes(x) for x in initial_values), communicator):
                added = {key: x for key, x in added.items() if key not in trained}
        copy_in_chunks(list(added.values()), communicator.scratch, communicator.broadcast)
        average_tensors([x for key, x in trained.items() if key not in added], communicator)

    def _start(self, prepared: PreparedModels, after: Strategy, *, joining: bool = False) -> None:
        """Start the synchronizer for the new strategy, and tell the loaders and the communicator."""
        self._synchronizers.start(prepared, after, joining=joining)
        self._on_new_strategy()
        self._set_strategy(str(after))

    def _set_strategy(self, strategy: str) -> None:
        self._state.switch_request.strategy = strategy
        if self._communicator is not None:
            self._communicator.set_strategy(self._state.strategy_text)

    def _get_residuals(self, before: Strategy, prepared: PreparedModels) -> dict[int, Tensor]:
        """Return what compression has left out, by the ``id`` of parameters."""
        if self._communicator is None or before.codec == Identity():
            return {}
        self._communicator.configure_group(prepared.index, str(allreduce()), prepared.layouts)
        return residuals_of(packing.unpack(self._communicator.codec_state()), prepared.buckets, prepared.index)

    @torch.no_grad()
    def _apply_residuals(
        self, residuals: dict[int, Tensor], prepared: PreparedModels, communicator: Communicator
    ) -> None:
        """Apply the mean of what compression has left out of pseudo-gradients to the weights.

        Used if the new strategy sends no pseudo-gradients to which it could be added.
        """
        parameters = exchanged_parameters(prepared.models)
        means = [residuals.get(id(p), torch.zeros(p.numel())) for p in parameters]
        average_tensors(means, communicator)
        for p, mean in zip(parameters, means, strict=True):
            p.sub_(mean.view_as(p))


def _equal_on_all_agents(data: bytes, communicator: Communicator) -> bool:
    """Return whether all agents have the same data."""
    checksum = hashlib.blake2b(data, digest_size=16).hexdigest()
    differs = communicator.broadcast_text(checksum) not in (checksum, None)
    (share,), _ = communicator.average_numbers([differs])
    return not share
