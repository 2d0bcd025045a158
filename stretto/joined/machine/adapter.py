"""What the machine process uses of Stretto's library. No other module of ``stretto join`` touches an agent.

It has two parts. :class:`AgentCollectives` holds no model, and is all that an all-reduce of gradients needs.
:class:`AgentWeightExchange` holds the state of DiLoCo: the shared weights and the outer optimizer.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import Any, Final

import torch
from torch import Tensor, nn

from stretto.agent.agent import Agent
from stretto.agent.join import join_as_agent
from stretto.collectives.measure_network import round_network
from stretto.core import Network, Strategy
from stretto.core.devices import accelerator_in_use
from stretto.core.storages import byte_view
from stretto.joined.protocol.gathering import CutOff
from stretto.joined.protocol.ports import Exchange
from stretto.launch.environment import read_identity
from stretto.training.clock import Clock
from stretto.training.local.synchronizer import ExchangeOrder
from stretto.training.local.written_weights import average_uncompressed
from stretto.training.peers import MAX_BYTES

# The names of the collective operations in error messages
_ROUND: Final = "a round of stretto join"
_PROBE: Final = "a probe of the link"
_STATE: Final = "the first weights of stretto join"

_WITHOUT_WEIGHTS: Final = "local_sgd(1)"
_NO_LIMIT: Final = "1e9"
_LABEL_BYTES: Final = 4
_MIN_BYTES: Final = 512
_SPARE_BYTES: Final = 64
_MAX_BYTES: Final = 4096


class Connection:
    """This machine's connection to the run that the environment describes. Creating it joins that run."""

    def __init__(self, machines: int) -> None:
        environ = {**os.environ, "STRETTO_PATIENCE": _NO_LIMIT}  # (a script may evaluate for any time)
        agent = join_as_agent(read_identity(environ), None, may_grow=True)
        agent.launched_size = machines
        agent.loop.leave_setup_to_script()
        agent.loop.allow_other_builds()
        agent.prints_summary = False
        self._agent = agent
        self.event_log = agent.event_log

    @property
    def label(self) -> int:
        return self._agent.label

    def make_collectives(self) -> AgentCollectives:
        """Return collectives for one caller. Each gather is sized by that caller's previous one."""
        return AgentCollectives(self._agent)

    def make_weight_exchange(self, gpu: torch.device | None) -> AgentWeightExchange:
        """Return the exchange of weights, which computes on this GPU or else on the CPU. Call it only once."""
        return AgentWeightExchange(self._agent, gpu)

    def leave(self) -> None:
        self._agent.leave()


class AgentCollectives:
    """The members of a run and their collective operations, like a process group that survives failures.

    All members call the collective operations in the same order. Machines are named by their labels.
    """

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self._last: tuple[object, int] = None, 0
        """The members before the last gather, and its longest value. The next gather leaves that much room."""

    @property
    def label(self) -> int:
        return self._agent.label

    @property
    def labels(self) -> Sequence[int]:
        """The labels of all members, the oldest first."""
        return self._agent.members.labels

    @property
    def is_member(self) -> bool:
        return not self._agent.is_waiting

    @property
    def sees_newcomer(self) -> bool:
        return self._agent.loop.peers_for(_ROUND).agent_waiting_to_join

    @property
    def sent_bytes(self) -> int:
        """The bytes that this machine has sent, with headers and with what it has relayed."""
        return self._agent.report().wire_sent

    def gather(self, data: bytes) -> dict[int, bytes] | None:
        """Return the data of each machine that is still a member, by label; None if this machine is no member."""
        own = torch.frombuffer(bytearray(self.label.to_bytes(_LABEL_BYTES) + data), dtype=torch.uint8)
        peers = self._agent.loop.peers_for(_ROUND)
        parts = None
        while parts is None:
            members = self._agent.members
            longest = self._last[1] if self._last[0] is members else 0
            parts = peers.gather_bytes(own, _ROUND, min(_MAX_BYTES, max(_MIN_BYTES, longest + _SPARE_BYTES)))
        if len(parts) == 1 and peers.sum([0], _ROUND) is None:
            return None
        self._last = members, max(map(len, parts))
        found = {int.from_bytes(raw[:_LABEL_BYTES]): raw[_LABEL_BYTES:] for raw in (x.numpy().tobytes() for x in parts)}
        return {label: found[label] for label in self.labels}

    @property
    def last_round(self) -> int:
        """The number of the communicators' latest round. Each collective operation has one or more."""
        return self._agent.loop.communicator.last_round

    def map_memory(self, file: int, nbytes: int) -> Tensor:
        """Return the bytes of an open file, as memory for :meth:`open_port`."""
        return self._agent.loop.communicator.map_memory(file, nbytes)

    def open_port(self, rank: int, memory: Tensor, *, is_local: bool) -> Any:
        """Return the socket on which this rank has the communicator move the bytes of ``memory``."""
        return self._agent.loop.communicator.open_port(rank, memory, is_local=is_local)

    def revoke_plan(self, plan: int, labels: Sequence[int]) -> None:
        self._agent.loop.communicator.revoke_plan(plan, labels)

    def probe(self, nbytes: int) -> None:
        """Move as many bytes as an all-reduce of this size does."""
        communicator = self._agent.loop.communicator
        communicator.run_round("probe", communicator.scratch[:1], _PROBE, part=nbytes)

    def note_link(self, delay: float, rate: float) -> None:
        """Call this after a probe of the link, so that the library need not fill the link again to measure it."""
        self._agent.loop.assume_network(round_network(Network(delay, min(rate, Network().rate))))

    def broadcast(self, tensors: Sequence[Tensor], holders: Sequence[int]) -> None:
        """Overwrite the tensors with those of the ``holders``, which all have the same values."""
        peers = self._agent.loop.peers_for(_STATE)
        if list(holders) == [self.labels[0]]:
            peers.broadcast_tensors(tensors, _STATE)
            return
        for chunk in (chunk for x in tensors for chunk in byte_view(x).split(MAX_BYTES)):
            chosen = peers.choose_first(chunk if self.label in holders else chunk.zero_(), _STATE)
            chunk.copy_(chunk if chosen is None else chosen)

    def average(self, tensors: Sequence[Tensor], sources: Sequence[int], weight: float) -> None:
        """Overwrite the tensors with the uncompressed, weighted mean of the ``sources``."""
        if len(sources) > 1:
            average_uncompressed(tensors, self._agent.loop.peers_for(_STATE), weight=weight * (self.label in sources))
        else:
            self.broadcast(tensors, sources)

    def count(self, condition: bool) -> int | None:
        """Return on how many machines the condition holds; None if this machine is no member."""
        total = self._agent.loop.peers_for(_STATE).sum([condition], _STATE)
        return None if total is None else round(float(total))

    # For machines that join. These two calls are not collective.

    def keep_record(self, record: bytes) -> None:
        """Keep these bytes for machines that wait to join."""
        self._agent.loop.keep_record(record)

    def fetch_record(self) -> bytes:
        """Return what the members have passed to :meth:`keep_record`; nothing if they do not answer."""
        return self._agent.loop.fetch_record()


class AgentWeightExchange:
    """Averages parameters that the scripts have trained, and owns the shared weights and the outer optimizer's state.

    It allocates both when it gets the parameters. The shared weights are those that all machines had after the last
    exchange.

    An agent expects a model and an optimizer. It gets a list of the parameters, and a clock that only counts steps.
    Machines can join only in an exchange, so a list without parameters has one number in their place.
    """

    def __init__(self, agent: Agent, gpu: torch.device | None = None) -> None:
        self._agent = agent
        self._loop = agent.loop
        self._module = nn.ParameterList()
        self._placeholder = nn.Parameter(torch.zeros(1))
        self._clock = Clock()
        self._follows_schedule = False
        self._has_returned = False
        """Whether the last exchange has already done what :meth:`join` does."""
        self._has_gpu = gpu is not None
        if gpu is not None:
            self._loop.compute_exchanges_on(gpu)

    def begin(
        self, parameters: Sequence[nn.Parameter], strategy: str, grow: Callable[[], Sequence[nn.Parameter]]
    ) -> None:
        """Call this once, when the parameters have their first values. The strategy decides what each exchange has.

        Args:
            grow: is called if the others train more than this machine. It adds the next parameters, and returns all.
        """
        self._follows_schedule = True
        self._add_new(parameters)
        self._prepare(strategy, grow)

    def begin_without_weights(self, grow: Callable[[], Sequence[nn.Parameter]]) -> None:
        """Call this in place of :meth:`begin`, if the protocol decides what each exchange has.

        The parameters come with :meth:`switch`, or from ``grow``. Until then, an exchange only lets machines join.
        """
        self._module.register_parameter("placeholder", self._placeholder)
        self._prepare(_WITHOUT_WEIGHTS, grow)

    def _prepare(self, strategy: str, grow: Callable[[], Sequence[nn.Parameter]]) -> None:
        self._loop.allow_idle_agents()
        self._agent.prepare(self._module, self._clock, strategy=strategy, grow=lambda: self._add_new(grow()))

    @property
    def has_weights(self) -> bool:
        """Whether it has got any parameters."""
        return len(self._module) > 0

    def switch(self, parameters: Sequence[nn.Parameter], strategy: str) -> None:
        """Continue with this strategy, and with any parameters that were appended. The weights must be equal."""
        self._add_new(parameters)
        self._loop.switch_now(strategy)

    def _add_new(self, parameters: Sequence[nn.Parameter]) -> None:
        self._module.extend(parameters[len(self._module) :])
        self._placeholder.requires_grad_(not self.has_weights)  # (a frozen parameter is in no bucket)

    def exchange(self, exchange: Exchange, written: Sequence[Tensor]) -> bool:
        """Average the parameters, and return False if a machine has joined meanwhile.

        Args:
            written: parameters that are already equal on all machines, and become the shared weights exactly.

        Raises:
            CutOff: the others have gone on without this machine. Call :meth:`join` next.
        """
        loop = self._loop
        steps = exchange.steps
        order = None
        if self._follows_schedule:
            steps = min(steps, self.steps_to_exchange)
        else:
            order = ExchangeOrder(exchange.fragments, exchange.outer, exchange.admits)
        received = loop.states_received
        if exchange.is_exact and written and not exchange.admits:  # (nothing is left to exchange)
            self.start_from(written)
            written = []
            order = ExchangeOrder(range(0))
        try:
            is_together = loop.exchange(self._clock, steps, exchange.share, order, written=written)
            if is_together and exchange.needs_full_sync and order is None:
                loop.synchronize_weights()
            self._has_returned = loop.states_received != received
            if self._has_returned or loop.local_steps.last_result.not_in_world:
                raise CutOff
            return is_together
        finally:
            if (kind := accelerator_in_use()) is not None:
                torch.get_device_module(kind).empty_cache()  # (the script cannot use what this process keeps)

    def start_from(self, parameters: Sequence[Tensor]) -> None:
        """Make these parameters, which are equal on all machines, the shared weights, without any momentum."""
        with torch.no_grad():
            self._loop.local_steps.script.share(parameters)

    def synchronize(self) -> None:
        """Give all machines the same weights."""
        self._loop.synchronize_weights()

    def join(self) -> None:
        """Wait for an exchange of the members, which gives this machine their weights and outer state."""
        members = self._agent.members
        has_returned = self._has_returned
        self._has_returned = False
        while self._agent.members is members and not has_returned:
            order = None if self._follows_schedule else ExchangeOrder(range(self.fragments), admits=True)
            self._loop.exchange(self._clock, 1, 0.0, order)
        self._loop.catch_up()

    def shared_tensors(self) -> Mapping[int, Tensor]:
        """Return the shared weights, by the ``id`` of their parameters."""
        return self._loop.local_steps.shared_tensors()

    def outer_state(self) -> list[Any]:
        """Return the state of the outer optimizer for each of the :attr:`buckets`, without copying it."""
        return self._loop.local_steps.pseudo_gradients.shared_state()

    def load_outer_state(self, state: Sequence[Any]) -> None:
        """Load what :meth:`outer_state` has returned for the same buckets."""
        with torch.no_grad():
            self._loop.local_steps.pseudo_gradients.load_shared(state)

    def skip_steps(self, steps: int) -> None:
        """Count the steps that a saved run has made."""
        for _ in range(steps):
            self._loop.count_step()

    @property
    def buckets(self) -> list[Sequence[Tensor]]:
        """The parameters, in the groups that share a state of the outer optimizer."""
        return [bucket.parameters for bucket in self._loop.local_steps.buckets]

    @property
    def weights_differ(self) -> bool:
        """Whether the parameters may differ from those of another machine."""
        return self._loop.weights_differ

    @property
    def contributors(self) -> list[int]:
        """The labels of the members that were in the last exchange, without those that joined or returned in it."""
        members = self._agent.members
        uids = self._loop.local_steps.last_result.contributors
        return [label for label, uid in zip(members.labels, members.uids, strict=True) if uid in uids]

    @property
    def uses_gpu(self) -> bool:
        """Whether a GPU does all the arithmetic of the exchanges."""
        return self._has_gpu and not self._loop.device_lacks_room

    @property
    def strategy(self) -> Strategy:
        """The strategy of the next exchange."""
        return self._agent.strategy

    @property
    def fragments(self) -> int:
        """The number of parts of the model that can be exchanged separately."""
        return len(self._loop.local_steps.pseudo_gradients.fragments)

    @property
    def steps_to_exchange(self) -> int:
        """The steps until the strategy's own schedule next sends weights, or applies their mean."""
        steps = self._agent.steps
        schedule = self.strategy.schedule
        delay = self.strategy.landing.behind
        due = (at for at in count(steps) if schedule.due(at) or (at >= delay and schedule.due(at - delay)))
        return next(due) + 1 - steps

    def parameters_of(self, fragments: range) -> Sequence[Tensor]:
        """Return the parameters in these fragments."""
        return self._loop.local_steps.parameters_of(fragments)

    def scheduled_parameters(self) -> tuple[Sequence[Tensor], Sequence[Tensor]]:
        """Return the parameters that the next exchange of that schedule reads, and those that it changes."""
        return self._loop.local_steps.parameters_in(self.steps_to_exchange)
