"""A process's traffic with the parameter server: it pushes for its agent, and holds partitions for all.

In each new world all members agree on who holds which partition (:mod:`stretto.parameter_server.placement`) and send
each other missing copies. Then holders answer requests, and agents repeat the requests that were not answered before.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor

from stretto.checkpoint import packing
from stretto.codecs.metered import CodecMeter
from stretto.communicator.session.exchange_runner import to_stretto_error
from stretto.communicator.session.interfaces import ResultReceiver, SessionContext
from stretto.communicator.session.rounds import Cancel, partition_number, placement_number
from stretto.communicator.session.servers import CreateTraffic
from stretto.core import Link, Member, Payload, World
from stretto.core.decoding import decode_msgpack
from stretto.core.round import BucketLayout, RoundResult
from stretto.errors import PeerLost, RunLost, StrettoError
from stretto.membership.next_view import describe_members
from stretto.parameter_server.client import Client
from stretto.parameter_server.messages import ALL_VALUES, ANSWER, PAUSE, REQUEST, SAMPLES_ANSWER, VALUES, Request
from stretto.parameter_server.model import DEFAULT_FACTORIES, AgentBuffers, Factories, ServerModel
from stretto.parameter_server.placement import ModelSpec, Placement, Report, place_partitions
from stretto.parameter_server.push_codec import PushCodec
from stretto.parameter_server.push_payloads import referenced_bytes
from stretto.parameter_server.recovery import Recovery, describe_loss
from stretto.parameter_server.session.partition_host import PartitionHost, receive

_UNUSED_TAG: Final = 20
"""A tag that no message has: receiving it only shows whether the sender is lost."""


class ServerTraffic:
    """One process's part in it.

    Args:
        uid: the uid of this process.
        fail: called with an error when nothing can be carried out any more.
        is_server: this process is a server and has no agent.
    """

    def __init__(
        self,
        uid: int,
        context: SessionContext,
        trainer: ResultReceiver,
        meter: CodecMeter,
        fail: Callable[[StrettoError], None],
        factories: Factories = DEFAULT_FACTORIES,
        *,
        is_server: bool = False,
    ) -> None:
        self._uid, self._context, self._trainer, self._meter, self._fail_session = uid, context, trainer, meter, fail
        self._factories, self._is_server = factories, is_server
        self._is_member = False
        self._world: World | None = None
        self._rank = 0
        self._model: ServerModel | None = None
        self._buffers = AgentBuffers(())
        self._client: Client | None = None
        self._placement: Placement | None = None
        self._host = PartitionHost(self, context)
        self._joined_world = 0
        self._agreed_world = 0
        self._known_world = 0
        self._start_round = 0
        self._negotiated_world = 0
        self._last_members: tuple[Member, ...] = ()
        self._running: list[Cancel] = []
        self._departed: set[int] = set()
        self._reply_tensors: dict[int, Tensor] = {}
        self._restored: dict[int, Tensor] = {}
        self._leaving = False
        self._on_handed_over: Callable[[], object] = lambda: None

    def start_serving(
        self, spec: bytes, layouts: Sequence[BucketLayout], values: Sequence[Tensor], start_round: int = 0
    ) -> None:
        """Let this agent push gradients of parameters that are laid out like this, and receive their values.

        Args:
            spec: a packed :class:`ModelSpec`.
            values: where the values of each bucket are written.
            start_round: the last round before all agents called this; 0 if the servers held the parameters already.
        """
        self._start_round = start_round
        model = self._model = ServerModel(decode_msgpack(spec, ModelSpec), self._meter, self._factories)
        self._buffers = AgentBuffers(values)
        codec = PushCodec(
            model.codec, [model.tensor_info(partition, layouts, self._uid) for partition in model.partitions]
        )
        self._client = self._factories.client(
            self._uid,
            model.partitions,
            model.options,
            codec,
            self._buffers,
            self._on_answered,
            self._context.share_tensor,
        )
        if self._world is not None and self._negotiated_world == self._world.number:  # members agree once per world
            self._context.request_new_view("parameter servers get the model again")
        else:
            self._negotiate_placement()

    def stop_serving(self) -> None:
        """Forget the model, since no agent pushes any more."""
        world = self._world
        self.leave_world()
        self._world, self._client, self._model = world, None, None
        self._clear()

    def _clear(self) -> None:
        """Forget all partitions and placements."""
        self._host.clear()
        self._agreed_world = self._known_world = 0

    # Called by the training process

    def push(
        self, number: int, weights: Sequence[float], lease: int, hyper: tuple[float, ...], parts: Sequence[Payload]
    ) -> None:
        """Push the gradients ``parts``, by bucket. The request is done when the new values are here."""
        if self._check_member(number):
            self._buffers.gradients = parts
            self._run_or_fail(lambda: self._agent_client.push(number, weights, lease, hyper))

    def ask_servers(self, number: int, operation: str, tensor: Tensor, clock: int = 0) -> None:
        """Send another request to the servers.

        The operations are:

        * ``pull``: get the current values.
        * ``look up``: get the rows ``tensor`` of the sparse embedding that is bucket ``clock``.
        * ``load``: set the values to those of the first agent.
        * ``restore``: set the values to those that the agents have from a checkpoint.
        * ``keep``: keep this agent's part of all values, for a checkpoint.
        * ``deal``: start to assign batches. ``lease``: get one. ``return``: give one back. ``read``: read how far all
          are.

        The answer to the last four is written to ``tensor``: its length in bytes, then the data.
        """
        if self._check_member(number):
            self._reply_tensors[number] = tensor
            self._run_or_fail(lambda: self._send(number, operation, tensor, clock))

    def _send(self, number: int, operation: str, tensor: Tensor, clock: int) -> None:
        client = self._agent_client
        match operation:
            case "pull":
                client.pull(number)
            case "look up":
                client.look_up(number, clock, tensor)
            case "load":
                client.load(number, self._initial_states())
            case "restore":
                client.load(number, self._restored)
                self._restored = {}
            case "deal":
                client.start_pass(number, clock, tensor)
            case "lease":
                batch, request_flag, fences, idle, ahead, skipped = tensor[:6].tolist()
                terms = [batch, idle, ahead, *tensor[6 : 6 + int(skipped)].tolist()]
                client.request_lease(number, terms, bool(request_flag), int(fences))
            case "read":
                client.read_status(number)
            case "return":
                client.return_lease(number, int(tensor[0]))
            case "keep":
                rank, size = tensor[:2].tolist()
                client.copy_partitions(number, int(rank), int(size))

    @property
    def is_waiting(self) -> bool:
        """Whether a request of this agent has no answer yet."""
        return self._client is not None and self._client.is_waiting

    @property
    def client(self) -> Client | None:
        """The client that sends requests for this process's agent, if it pushes."""
        return self._client

    @property
    def _agent_client(self) -> Client:
        assert self._client is not None
        return self._client

    def _check_member(self, number: int) -> bool:
        if not self._is_member:
            self._trainer.done(number, RoundResult(0, not_in_world=True))
        return self._is_member

    # Called by the session

    def enter_world(self, world: World, rank: int) -> None:
        """Agree with the other members of a new world on who holds what."""
        if not self._is_member:
            self._joined_world = world.number
        self._world, self._rank, self._is_member = world, rank, True
        self._negotiate_placement()

    def leave_world(self) -> None:
        """Cancel everything, since the world has ended."""
        for cancel in self._running:
            cancel()
        self._running.clear()
        self._host.leave_world()
        self._departed.clear()
        self._world = self._placement = None
        if self._client is not None:
            self._client.leave_world()

    def removed_from_view(self) -> None:
        """Stop, since this process is no member any more.

        It keeps its partitions, which may be the last copies if it joins again.
        """
        self.leave_world()
        self._is_member = False
        if self._leaving:
            self._on_handed_over()
        for number in self._client.drop_out() if self._client is not None else ():
            self._trainer.done(number, RoundResult(0, not_in_world=True))

    def fail(self, error: StrettoError) -> None:
        """Let all requests fail."""
        for number in self._client.drop_out() if self._client is not None else ():
            self._trainer.failed(number, error)

    def state_dict(self) -> dict[str, Any]:
        """Return this agent's part of the partitions, as kept last, and what its codec holds back, as plain values."""
        if self._client is None:
            return {}
        kept = {str(number): partition for number, partition in self._client.copies.items()}
        return {"slots": kept, "pushes": self._client.codec.state()}

    def load_state_dicts(self, states: Sequence[Mapping[str, Any]], scale: float) -> None:
        """Load what one agent's :meth:`state_dict` returned, or those of several.

        ``scale``: how many agents there are now for each of these.
        """
        non_empty = [state for state in states if state]
        self._restored = {int(number): partition for state in non_empty for number, partition in state["slots"].items()}
        if self._client is not None:
            self._client.codec.restore([state["pushes"] for state in non_empty], scale)

    # Leaving

    def hand_over(self, on_handed_over: Callable[[], object]) -> None:
        """Let others hold the partitions of this process from the next world on.

        ``on_handed_over()`` is called when they have them.
        """
        if not self._leaving:
            self._leaving, self._on_handed_over = True, on_handed_over
            self.on_released()
            if self._world is not None and self._host:
                self._context.request_new_view("a process leaves, and others take over its partitions of the model")

    def on_released(self) -> None:
        """Leave, if this process holds no partition and all members know that."""
        agreed = self._world is not None and self._agreed_world == self._world.number
        if self._leaving and not self._host and (agreed or self._model is None):
            self._on_handed_over()

    # The start of a world

    def _negotiate_placement(self) -> None:
        world = self._world
        if world is None or not (self._is_server or self._client):
            return
        spec = self._model.spec if self._model is not None else None
        report = Report(
            self._uid,
            self._is_server,
            spec,
            self._joined_world,
            self._agreed_world,
            self._known_world,
            self._host.copies,
            self._host.missing,
            self._leaving,
            self._client.last_seen if self._client is not None else None,
            self._host.pushed_clocks,
            self._start_round,
        )
        self._negotiated_world = world.number
        placement_options = lambda spec: ServerModel(spec, self._meter, self._factories).placement_options  # noqa: E731
        self.run(
            place_partitions(self._placement_link(), report, placement_options, self._set_placement),
            self._apply_placement,
        )

    def _set_placement(self, placement: Placement) -> None:
        """Use a new placement. Other members may not have it yet."""
        assert self._world is not None
        if self._awaits_strategy(placement):
            return
        if placement.start_round != self._start_round:  # our partitions are outdated: another strategy came in between
            self._clear()
            self._start_round = placement.start_round
        self._known_world = self._world.number
        if self._model is None or (self._client is None and self._model.spec != placement.spec):
            self._model = ServerModel(placement.spec, self._meter, self._factories)
        self._host.set_placement(self._model, placement, self._rank)
        if placement.recovery is not None and placement.sources[min(placement.recovery.versions)] == (self._rank,):
            self._report_failure(placement.recovery)

    def _awaits_strategy(self, placement: Placement) -> bool:
        """Return whether the others have changed the strategy, and this training process is about to.

        Then all will agree on a placement again.
        """
        return self._client is not None and self._model is not None and self._model.spec != placement.spec

    def _report_failure(self, recovery: Recovery) -> None:
        """Tell the user what was lost."""
        assert self._world is not None and self._model is not None
        model, removed = self._model, [member for member in self._last_members if member.uid not in self._world.uids]
        names, partitions = describe_members([member.label for member in removed]), sorted(recovery.versions)
        missing: int | None = max(
            sum(
                recovery.max_missing_pushes(member.uid, self._agent_client.values.clocks(partition).get(member.uid, 0))
                for member in removed
                if not member.serves
            )
            for partition in partitions
        )
        if len(partitions) == len(model.partitions) and missing:
            missing = None  # no agent is left that knows
        self._context.event("recovered", slots=recovery.versions, lost=names, missing=missing)
        scattered = any(model.has_partial_rows(model.partitions[partition]) for partition in partitions)
        if any((*recovery.versions.values(), *recovery.clocks.values())):  # otherwise no agent had pushed yet
            self._context.log_message(
                describe_loss(
                    partitions, len(model.partitions), names, missing, model.options.staleness == 0, scattered
                )
            )

    def _apply_placement(self, placement: Placement) -> None:
        """Start to serve and to send requests, since all members have the placement."""
        assert self._model is not None and self._world is not None
        if self._awaits_strategy(placement):
            return
        self._agreed_world, self._last_members = self._known_world, self._world.members
        self._host.apply_placement(self._model, placement, self._world)
        for peer in {rank for chain in placement.chains for rank in chain} - {self._rank}:
            self._watch_peer(peer)
        if self._client is not None and not self._leaving:
            for number, chain in enumerate(placement.chains):
                if chain:
                    self._receive_answers(number, chain[-1])
            self._placement, client = placement, self._client
            lost = placement.recovery.versions if placement.recovery is not None else ()
            self._run_or_fail(lambda: client.enter_world(self._send_request, placement.members, placement.clock, lost))
        self.on_released()

    # Requests and answers

    def _send_request(self, number: int, request: Request, body: Payload) -> None:
        """Send a request of this agent to the first replica of the partition's chain.

        Requests that only read go to the last replica.
        """
        assert self._placement is not None and self._model is not None
        chain = self._placement.chains[number]
        if not chain and request.kind == PAUSE:
            return  # no server is left that would wait for this agent
        if not chain:
            raise RunLost(
                f"partition {number} of the model is lost, because all processes that held a copy were lost together; "
                "resume from the last checkpoint, and use more copies (replicas=3) if this may happen again"
            )
        server = chain[0 if request.changes_state else -1]
        if server != self._rank:
            self._link(number).send(server, (request.encode_header(), *body), REQUEST)
            if shared := referenced_bytes(self._model.partitions[number], body):
                self._context.count_shared(shared)
        else:
            self._host.receive(number, request, body)
        for peer in self._departed:
            self._context.report_missing_peer(peer)

    def on_answer(self, number: int, payload: Payload, tag: int) -> None:
        """Handle an answer to this agent about a partition."""
        if tag == SAMPLES_ANSWER:
            self._agent_client.handle_samples_answer(payload)
        else:
            self._agent_client.handle_answer(number, payload)

    def _receive_answers(self, number: int, server: int) -> None:
        """Receive answers from the last replica of a partition's chain."""
        if server == self._rank:
            return
        link = self._link(number)
        values = self._agent_client.values.values_of(number)
        self.run(_receive_values(link, server, values, lambda payload: self.on_answer(number, payload, ANSWER)))
        if number == 0:
            self.run(
                _receive_payloads(
                    link, server, SAMPLES_ANSWER, lambda payload: self.on_answer(number, payload, SAMPLES_ANSWER)
                )
            )

    def _watch_peer(self, peer: int) -> None:
        """Notice if a server leaves on purpose. It is reported as missing only if a request waits for it."""

        def on_done(value: Any, error: BaseException | None) -> None:
            if isinstance(error, PeerLost):
                self._departed.add(peer)
                if self._client is not None and self._client.is_waiting:
                    self._context.report_missing_peer(peer)

        self._running.append(self._context.spawn(receive(self._placement_link(), peer, _UNUSED_TAG), on_done))

    def _placement_link(self) -> Link:
        """Return the link on which all members agree on a placement."""
        return self._context.link(placement_number(), whole=True)

    def _on_answered(self, number: int, answer: Tensor | None) -> None:
        tensor = self._reply_tensors.pop(number, None)
        if tensor is not None and answer is not None:
            raw = answer.view(torch.uint8)
            whole = torch.cat([torch.tensor([raw.numel()]).view(torch.uint8), raw])
            tensor.view(torch.uint8)[: whole.numel()] = whole
        self._trainer.done(number, None)

    def _link(self, number: int) -> Link:
        return self._context.link(partition_number(number), whole=True)

    def run(self, coroutine: Coroutine[Any, Any, Any], on_result: Callable[[Any], None] = lambda value: None) -> None:
        """Run ``coroutine`` in this world. A lost peer ends the world; any other error ends this process's part."""

        def on_done(value: Any, error: BaseException | None) -> None:
            if error is None:
                self._run_or_fail(lambda: on_result(value))
            elif isinstance(error, PeerLost):
                self._context.report_missing_peer(error.peer)
            else:
                self._fail_session(to_stretto_error(error))

        self._running.append(self._context.spawn(coroutine, on_done))

    def _run_or_fail(self, operation: Callable[[], None]) -> None:
        """Call a function; if it raises, let the session fail."""
        try:
            operation()
        except Exception as e:
            self._fail_session(to_stretto_error(e))

    def _initial_states(self) -> dict[int, Tensor]:
        """Return the state of all partitions with the first agent's values; on other agents return nothing."""
        assert self._model is not None
        if self._rank:
            return {}
        states = {
            partition.number: self._model.create_partition(partition, self._buffers.values(partition))
            for partition in self._model.partitions
        }
        return {number: packing.pack_new(state.state()) for number, state in states.items()}


FEATURE: Final[CreateTraffic] = ServerTraffic


async def _receive_values(link: Link, server: int, values: Tensor, on_payload: Callable[[Payload], None]) -> None:
    """Receive answers, and large values directly into the memory where they belong."""
    while True:
        coming = link.recv(server, VALUES, values)
        separate_values = False
        while not separate_values:
            payload = (await link.recv(server, ANSWER)).payload
            separate_values = len(payload) == 1 and int(payload[0][0]) == ALL_VALUES
            if separate_values:
                await coming
            on_payload(payload)


async def _receive_payloads(link: Link, peer: int, tag: int, on_payload: Callable[[Payload], None]) -> None:
    while True:
        on_payload((await link.recv(peer, tag)).payload)
