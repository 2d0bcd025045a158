"""What code that runs a training loop for the script needs beyond the methods of ``Agent``.

Reinforcement learning (:mod:`stretto.rl`) and the integrations use ``agent.loop``, and no private part of an agent.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.swa_utils import AveragedModel

from stretto.agent.components import AgentComponents
from stretto.agent.logged_values import flatten, is_name, is_number
from stretto.agent.peers import Connected
from stretto.checkpoint.state_dict import Stateful
from stretto.core import Network, Strategy
from stretto.hooks.shared.manual_edits import ManualEdits
from stretto.training.clock import Clock
from stretto.training.local.synchronizer import ExchangeOrder, LocalTrainingSynchronizer
from stretto.training.peers import Peers

T = TypeVar("T")


class Loop:
    """Does by hand what the loader of ``agent.shard()`` does for a script."""

    def __init__(self, components: AgentComponents) -> None:
        self._components = components
        self._position, self._state, self._step = components.position, components.state, components.step

    # What is prepared

    @property
    def models(self) -> Sequence[nn.Module]:
        """The models that were given to ``prepare()``."""
        return self._components.modules

    @property
    def optimizers(self) -> list[Optimizer]:
        """The optimizers that were given to ``prepare()``."""
        return self._state.optimizers

    @property
    def requested_strategy(self) -> str:
        """The strategy that ``prepare()`` was given first, as text. It may be ``"auto"``."""
        return self._state.requested_strategy

    def strategy_of(self, model: nn.Module) -> Strategy:
        """Return the strategy by which a prepared model is exchanged now."""
        return next(prepared.strategy for prepared in self._state.prepared if model in prepared.models)

    @property
    def steps_together(self) -> bool:
        """Whether there are other agents, and all make each step together with the mean of their gradients."""
        return not self._components.peers.is_alone and self._state.steps_together

    @property
    def exchanges_between_steps(self) -> bool:
        """Whether the strategy exchanges outside of the backward pass, as ``diloco`` does."""
        return self._state.synchronizer.exchanges_between_steps

    @property
    def weights_differ(self) -> bool:
        """Whether the agents have made steps that no full synchronization has followed."""
        return self._state.synchronizer.weights_differ

    @property
    def uses_servers(self) -> bool:
        """Whether parameter servers hold the weights."""
        return self._state.synchronizer.uses_servers

    def leave_setup_to_script(self) -> None:
        """The script makes the weights equal, divides the data and seeds its generators. Call it after ``join()``."""
        self._components.leave_process_to_script()

    def allow_other_builds(self) -> None:
        """This agent only exchanges weights, so the others may have other builds of its PyTorch release."""
        self._components.needs_same_build = False

    @property
    def edits(self) -> ManualEdits | None:
        """Finds weights that were changed by hand. Call its ``compare()`` before each step of an optimizer that is not
        prepared, and its ``record()`` after that step.
        """
        return self._state.synchronizer.edits

    # Steps

    def drive(self) -> None:
        """The caller says from now on where steps begin, and when to resume and to save."""
        self._step.loops.drive()

    def begin_step(self) -> None:
        """The next exchange of gradients begins a step. Other agents can join in it."""
        self._step.begin()

    def extend_step(self) -> None:
        """The next exchange of gradients belongs to the current step. No agent can join in it."""
        self._step.extend()

    def count_step(self) -> None:
        """Count a step that no exchange counts."""
        self._position.on_step_without_exchange()

    @contextmanager
    def step_without_exchange(self) -> Iterator[None]:
        """All agents compute the same step inside the context, and exchange no gradients."""
        self.count_step()
        with self._step.accumulate(exchanged_later=False):
            yield

    def leave_out(self, steps: int) -> None:
        """Exchange nothing after ``steps`` optimizer steps: the others have made them before this agent joined."""
        self._step.leave_out(steps)

    def fall_behind(self) -> None:
        """The script passes through a part that the run has finished. Its exchanges are made without the others."""
        self._position.on_trained_part_reached()

    def catch_up(self) -> None:
        """The script has reached the place where the run is."""
        self._position.on_caught_up()

    # Exchanges

    @property
    def local_steps(self) -> LocalTrainingSynchronizer:
        """The synchronizer of a strategy with local steps."""
        synchronizer = self._state.synchronizer
        assert isinstance(synchronizer, LocalTrainingSynchronizer)
        return synchronizer

    @property
    def states_received(self) -> int:
        """How often this agent has joined or returned. That can happen in any exchange that admits agents."""
        return self._step.states_received

    def exchange(
        self,
        clock: Clock,
        steps: int,
        share: float,
        order: ExchangeOrder | None = None,
        *,
        written: Sequence[Tensor] = (),
    ) -> bool:
        """Exchange what other processes have trained in this number of steps. Return False if an agent has joined.

        Args:
            clock: the prepared optimizer.
            share: the weight of this agent in the mean. The shares of all agents have the mean 1.
            order: what to exchange, in place of what the strategy's schedule says.
            written: parameters into which all agents have written the same values, to become the shared ones exactly.
        """
        synchronizer, last_join = self.local_steps, self._position.last_join_step
        if ids := set(map(id, written)):
            synchronizer.edits.load(None)  # (else several loads would look like a routine edit)
            synchronizer.edits.mark(index for index, p in enumerate(synchronizer.edits.parameters) if id(p) in ids)
        synchronizer.edits.clear()
        for left in reversed(range(steps)):
            self.local_steps.pseudo_gradients.share = share
            self.local_steps.order = ExchangeOrder(range(0)) if order is not None and left else order
            clock.step()
            if self._position.last_join_step != last_join:
                return False
        return True

    def allow_idle_agents(self) -> None:
        """Let the outer step count only agents with an update. All agents call it before ``prepare()``."""
        self._components.synchronizers.has_idle_agents = True

    def assume_network(self, network: Network) -> None:
        """Let ``prepare()`` use this in place of a measurement. All agents call it with the same values."""
        self._components.known_network = network

    def compute_exchanges_on(self, device: torch.device) -> None:
        """Use this GPU for the exchanges of parameters that are in CPU memory. Call it before ``prepare()``."""
        self._components.synchronizers.device = device

    @property
    def device_lacks_room(self) -> bool:
        """Whether the CPU has had to compute a piece of an exchange in place of the GPU."""
        synchronizer = self._state.synchronizer
        return (
            isinstance(synchronizer, LocalTrainingSynchronizer) and synchronizer.pseudo_gradients.on_device.lacks_room
        )

    def call_after_rounds(self, callback: Callable[[], None]) -> None:
        """Call a function whenever a round with the other agents has ended. A large exchange has many rounds."""
        assert self._components.communicator is not None
        self._components.communicator.after_round = callback

    def switch_now(self, strategy: str) -> None:
        """Use this strategy, and exchange the parameters that were added. All agents call it with equal weights."""
        self._components.switcher.switch_now(strategy)

    def keep_record(self, record: bytes) -> None:
        """Keep these bytes for agents that wait to join, in place of the values of :meth:`agree`."""
        assert self._components.communicator is not None
        self._components.communicator.keep_setup_record(record)

    def fetch_record(self) -> bytes:
        """Return what the other agents have passed to :meth:`keep_record`; nothing if they do not answer."""
        assert self._components.communicator is not None
        return self._components.communicator.fetch_setup_record()

    def count_shared_bytes(self) -> int:
        """Return the payload that ``Agent.report()`` lacks, because it went through shared memory."""
        peers = self._components.peers
        return peers.count_shared_bytes() if isinstance(peers, Connected) and peers.is_connected else 0

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the time in this context as waiting. It is for gathers and broadcasts, which otherwise do not count."""
        begin = time.perf_counter()
        yield
        if self._components.communicator is not None:
            self._components.communicator.waiting_seconds += time.perf_counter() - begin

    def peers_for(self, call: str) -> Peers:
        """Return the other agents, for exchanges that all agents make between the same two steps.

        Args:
            call: what error messages call these exchanges.

        Raises:
            UsageError: the agents are not in step, because they use parameter servers.
        """
        return self._components.peers_for(call)

    def agree(self, own: T, broadcast: Callable[[], T]) -> T:
        """Return ``broadcast()``, a value of one agent. A restarted script gets what the same call has returned before.

        That holds for calls before the first step. ``own`` is returned if the others cannot tell.
        """
        return self._components.setup_values.agree(own, broadcast)

    @property
    def has_requests(self) -> bool:
        """Whether this agent has something to tell the others that only travels with gradients or weights."""
        return self._step.requests().need_exchange

    def synchronize_weights(self) -> None:
        """Do what ``agent.synchronize()`` does, but leave frozen weights as they are."""
        self._step.synchronize(followers=False)

    def request_full_synchronization(self) -> None:
        """Let all agents take the mean of all weights soon, if the strategy does not do that by itself."""
        self._state.synchronizer.request_full_synchronization()

    def common_value(self, buffer: Tensor) -> Tensor | None:
        """Return the value that all agents had of a model's buffer after the last exchange; None if it has none."""
        shared = (buffers.shared_tensors() for buffers in self._state.exchanged_buffers)
        return next((tensors[id(buffer)] for tensors in shared if id(buffer) in tensors), None)

    def mark_buffers_as_common(self) -> None:
        """Record that the buffers of the models are equal on all agents now."""
        self._state.mark_buffers_as_common()

    # Metrics

    def log(self, values: Mapping[Any, Any]) -> None:
        """Do what ``agent.log()`` does with the numbers among the values. Frameworks also log texts and images."""
        found = {name: value for name, value in flatten(values) if is_name(name) and is_number(value)}
        self._components.metrics_logger.add_values(found)

    def plan(self, *, epochs: float | None = None, steps: int | None = None) -> None:
        """Say after how many epochs or steps the training will end, so that the time left can be shown."""
        metrics = self._components.metrics_logger
        metrics.planned_epochs, metrics.planned_steps = max(0, epochs or 0), max(0, steps or 0)

    # Checkpoints

    def resume(self) -> bool:
        """Continue from the newest checkpoint, if there is one. All agents call it before their first step."""
        return self._components.resume()

    def save_if_due(self) -> None:
        """Save a checkpoint if it is time. All agents call it between the same two steps."""
        self._components.save_if_due()

    def set_followers(self, copies: Sequence[AveragedModel]) -> None:
        """Average these moving averages across agents, after each epoch and in ``synchronize()``."""
        self._state.followers = list(copies)

    def keep(self, part: Stateful) -> None:
        """Save an object in all checkpoints whose state each agent has for itself."""
        if all(part is not kept for kept in self._state.own_parts):
            self._state.own_parts.append(part)
