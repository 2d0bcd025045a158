"""Changes the strategy during the training, and hands the training state over to the new one.

When the strategy changes, all agents have just synchronized fully, and have agreed on the new strategy (see
:mod:`stretto.training.switch_request`). Then this happens to the state:

* Weights and buffers stay as they are.
* Optimizer states stay too. But if the agents trained locally and will exchange gradients from now on, the states must
  be equal: they are averaged over the agents (:mod:`stretto.agent.switching.state_averaging`).
* Outer momentum is kept if both strategies have an outer optimizer. It is scaled to the new number of steps between two
  exchanges.
* What compression has left out is added to the next gradients or pseudo-gradients.
* The trained samples were committed by the synchronization, so none is lost or trained twice.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, Final

import torch
from torch import Tensor

from stretto.agent.loaders import Loaders
from stretto.agent.prepare.synchronizers import Synchronizers
from stretto.agent.servers import load_servers
from stretto.agent.switching.state_averaging import average_optimizer_state
from stretto.checkpoint.state_tree import as_bytes
from stretto.codecs import Identity
from stretto.core import Strategy
from stretto.core.event_log import EventLog
from stretto.core.registry import parse
from stretto.training.blocking import run_blocking
from stretto.training.buckets.bucket import exchanged_parameters
from stretto.training.buckets.residuals import residuals_for, residuals_of
from stretto.training.model_state import trained_parameters
from stretto.training.peers import Peers
from stretto.training.position import Position
from stretto.training.prepared_models import PreparedModels
from stretto.training.state import TrainingState
from stretto.training.step import Step
from stretto.training.synchronizer import Handover

_MAX_POSTPONED: Final = 100
"""With agents that are not in step: how many synchronizations may pass until all of them train the same parameters."""


class StrategySwitcher:
    """Changes the strategy of one agent, at the same step as all others.

    Attributes:
        follows_first_process: whether this is one of several processes of an agent, and not the first one. Then the
            first one has the data, and decides.
    """

    def __init__(
        self,
        position: Position,
        state: TrainingState,
        peers: Peers,
        step: Step,
        synchronizers: Synchronizers,
        loaders: Loaders,
        event_log: EventLog,
    ) -> None:
        self._position, self._state, self._peers, self._step = position, state, peers, step
        self._synchronizers, self._loaders, self._event_log = synchronizers, loaders, event_log
        self._postponed = 0
        self.follows_first_process = False

    def on_prepared(self, strategy: str, requested: str) -> None:
        """Record the strategy after ``prepare()``.

        Args:
            strategy: the strategy that is used.
            requested: the text that the script passed, which may be ``"auto"``.
        """
        self._state.requested_strategy = self._state.requested_strategy or requested
        if not self._state.switch_request.strategy:
            self._set_strategy(strategy)
            if self._state.parameter_server is not None:
                load_servers().send_earlier_state(self._state.only_prepared, self._peers)
                self._loaders.rebuild()  # (those that the script has created before)

    def request(self, strategy: str) -> None:
        """Ask all agents to change to this strategy at the next full synchronization."""
        if not self.follows_first_process:
            self._state.switch_request.request(strategy)
            if self._peers.is_alone:
                self._state.switch_request.announce()

    def follow(self, strategy: str, *, switch_pending: bool) -> None:
        """Change the strategy as the first process of this agent has done, at the same step.

        Args:
            switch_pending: whether another change is about to follow.
        """
        if strategy != self._state.switch_request.strategy:
            self._switch_to(parse(strategy, "strategy"))
        self._state.switch_request.announced = switch_pending

    def switch_now(self, strategy: str) -> None:
        """Change the strategy without a request.

        All agents call this at the same step, with equal weights. That includes added ones, so none of them travels.
        """
        self._switch_to(parse(strategy, "strategy"), has_equal_additions=True)

    def switch_if_due(self) -> None:
        """Change the strategy if it was requested and all agents are synchronized. Called between two steps."""
        request = self._state.switch_request
        if not request.is_pending or self.follows_first_process:
            return
        if request.others_use:
            strategy, request.others_use = request.others_use, ""
            self.adopt(strategy, joining=True)
            return
        # Servers assign no samples while a switch is pending, so the switch cannot wait for an accumulated step to end.
        servers = self._state.parameter_server
        if not (self._step.settled if servers is None else servers.in_sync):
            return
        request.announced = False
        chosen = self._choose(request.wanted)
        if chosen == request.wanted:
            request.wanted = ""
        if self._compare_trained_parameters() or (chosen and chosen != request.strategy):
            self._switch_to(parse(chosen or request.strategy, "strategy"))
        elif self._state.parameter_server is not None and not self._state.parameter_server.finished:
            self._loaders.rebuild()  # (the loader did not request samples, because a change was announced)

    def _choose(self, wanted: str) -> str | None:
        """Return the strategy of the first agent that wants another one; None if this agent does not take part yet."""
        chooser = self._state.switch_request.chooser
        own_choice = chooser.decide() if chooser is not None else ""
        first_choice = self._peers.choose_text(wanted or own_choice)
        return (
            chooser.check_decision(first_choice, own_choice) if chooser is not None and first_choice else first_choice
        )

    def adopt(self, strategy: str, *, joining: bool = False) -> None:
        """Change to a strategy before the state of other agents, or of a checkpoint, is loaded.

        Args:
            strategy: the strategy and the exchanged parameters, as :attr:`TrainingState.strategy_text`.
            joining: whether this agent joins others at its next full synchronization.
        """
        if strategy == self._state.strategy_text:
            return
        strategy, *exchange_masks = strategy.split("\n")
        if strategy != self._state.switch_request.strategy:
            self._state.only_prepared  # noqa: B018
        for prepared in self._state.prepared:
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
        loaded = [part for part in partitions if part]
        if (self._peers.is_alone and loaded) or self._state.parameter_server is not None:
            load_servers().after_resume(self._state, loaded, self._peers)

    def _compare_trained_parameters(self) -> bool:
        """Check that all agents train the same parameters. Return whether these are others than are exchanged.

        Raises:
            Disagreement: the agents train different parameters.
        """
        all_prepared = self._state.prepared
        changed = any(prepared.models.differs for prepared in all_prepared)
        description = "\n".join(
            trained_parameters(prepared.models, prepared.models.next_exchanged()) for prepared in all_prepared
        )
        if self._state.synchronizer.asynchronous and not self._peers.are_equal(description.encode()):
            self._postponed += 1
            if self._postponed < _MAX_POSTPONED:
                return False  # (the others may reach the same change some steps later)
        self._postponed = 0
        self._peers.check_equal(f"which parameters train at step {self._position.committed_steps}", description)
        return changed

    @torch.no_grad()
    def exchange_new_parameters(self, prepared: PreparedModels) -> None:
        """Exchange parameters that got a gradient in this backward pass for the first time."""
        previously_exchanged = prepared.models.exchanged
        self._compare_trained_parameters()
        residuals = self._get_residuals(prepared.strategy, prepared)
        self._peers.broadcast_tensors(prepared.models.pop_new_tensors())
        self._synchronizers.stop(prepared)
        prepared.models.update_exchanged()
        self._synchronizers.start(prepared, prepared.strategy, joining=False)
        prepared.add_residuals(residuals)
        self._peers.set_strategy(self._state.strategy_text)
        self._step.exchange_remaining_gradients(prepared, previously_exchanged)

    def _switch_to(self, after: Strategy, *, has_equal_additions: bool = False) -> None:
        """Change the strategy. All agents do so at the same point, with equal weights."""
        start_time, state, peers = time.perf_counter(), self._state, self._peers
        before: Strategy = parse(state.switch_request.strategy, "strategy")
        prepared = state.only_prepared
        handover = state.synchronizer.handover() or Handover(state.local_steps)
        asynchronous = state.synchronizer.asynchronous
        if asynchronous:  # agents have made different numbers of steps
            average_optimizer_state(prepared.others, peers)
        if state.parameter_server is not None:
            handover, residuals = load_servers().fetch_state(prepared, peers)
            self._step.skipped_batches.forget_current_batch()  # (batches of other agents are not skipped ones)
        else:
            residuals = self._get_residuals(before, prepared)
        pseudo_gradients = residuals if before.signal == "pseudo_gradient" else {}
        if before.signal == "gradient":
            prepared.add_residuals(residuals)
        if before.signal == "pseudo_gradient" and after.signal == "gradient" and not peers.is_alone:
            if before.codec != Identity():
                self._apply_residuals(pseudo_gradients, prepared)
                pseudo_gradients = {}
            if not asynchronous:
                average_optimizer_state(prepared.local_parts, peers)
        state.local_steps = handover.steps
        if has_equal_additions:
            prepared.models.pop_new_tensors()
        elif not peers.is_alone:
            self._synchronize_new_tensors(prepared)
        self._synchronizers.stop(prepared)
        prepared.models.update_exchanged()
        prepared.add_residuals({})
        self._start(prepared, after)
        run_blocking(state.synchronizer.take_over(handover))
        if state.parameter_server is not None:
            load_servers().send_state(prepared, handover, pseudo_gradients, peers)
        elif pseudo_gradients:
            peers.load_codec_state(residuals_for(pseudo_gradients, prepared.buckets, str(after)), 1.0)
        seconds = time.perf_counter() - start_time
        self._event_log.event(
            "switch", step=self._position.committed_steps, before=str(before), strategy=str(after), seconds=seconds
        )

    @torch.no_grad()
    def _synchronize_new_tensors(self, prepared: PreparedModels) -> None:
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
            if self._peers.are_equal(b"".join(as_bytes(x) for x in initial_values)):
                added = {key: x for key, x in added.items() if key not in trained}
        self._peers.broadcast_tensors(list(added.values()))
        self._peers.average_tensors([x for key, x in trained.items() if key not in added])

    def _start(self, prepared: PreparedModels, after: Strategy, *, joining: bool = False) -> None:
        """Start the synchronizer for the new strategy, and tell the loaders and the communicator."""
        self._synchronizers.start(prepared, after, joining=joining)
        self._loaders.rebuild()
        self._set_strategy(str(after))

    def _set_strategy(self, strategy: str) -> None:
        self._state.switch_request.strategy = strategy
        self._peers.set_strategy(self._state.strategy_text)

    def _get_residuals(self, before: Strategy, prepared: PreparedModels) -> dict[int, Tensor]:
        """Return what compression has left out, by the ``id`` of parameters."""
        if self._peers.is_alone or before.codec == Identity():
            return {}
        self._synchronizers.stop_compressing(prepared)
        return residuals_of(self._peers.codec_state(), prepared.buckets, prepared.index)

    @torch.no_grad()
    def _apply_residuals(self, residuals: dict[int, Tensor], prepared: PreparedModels) -> None:
        """Apply the mean of what compression has left out of pseudo-gradients to the weights.

        Used if the new strategy sends no pseudo-gradients to which it could be added.
        """
        parameters = exchanged_parameters(prepared.models)
        means = [residuals.get(id(p), torch.zeros(p.numel(), device="cpu")) for p in parameters]
        self._peers.average_tensors(means)
        for p, mean in zip(parameters, means, strict=True):
            p.sub_(mean.view_as(p).to(p.device))
