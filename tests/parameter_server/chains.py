"""A parameter server without processes: replicas and clients exchange messages in random order."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Generator
from random import Random

import torch
from torch import Tensor
from torch.optim import SGD

from stretto.checkpoint.packing import pack_new, unpack
from stretto.codecs import Identity
from stretto.core import Message, Payload, TensorInfo
from stretto.parameter_server import OptimizerSpec, Partition, ServedBucket, ServerOptions, plan_partitions
from stretto.parameter_server.client import Client
from stretto.parameter_server.messages import REQUEST, SAMPLES_ANSWER, Request, read_request
from stretto.parameter_server.model import AgentBuffers
from stretto.parameter_server.partition import PartitionState
from stretto.parameter_server.push_codec import PushCodec
from stretto.parameter_server.replica import Replica

type Way = tuple[int, int, int, int]
"""Of which slot, from whom, to whom, by which tag."""
type Life = Generator[None]
"""What an agent does; it waits at every ``yield`` until what it asked for is there."""


class Chains:
    """An embedding table [rows, width] on servers, for some agents. Each partition has two replicas, if there are two
    agents.

    ``seen`` has, for each partition and version, its values [rows, width] and all clocks.
    """

    def __init__(self, server: ServerOptions, agents: int, rows: int, width: int, random: Random) -> None:
        self.server, self.random, self.width = server, random, width
        self.uids, self.size = tuple(range(10, 10 + agents)), agents
        self.slots = plan_partitions((ServedBucket("float32", ((rows * width, 0),), width),), server.slot)
        optimizer = SGD([torch.zeros(1)], lr=0.1)
        self.rule, self.hyper = (
            OptimizerSpec.from_optimizer(optimizer),
            OptimizerSpec.from_optimizer(optimizer).read_hyperparameters(optimizer),
        )
        self.chains = [[(s.number + i) % agents for i in range(min(2, agents))] for s in self.slots]
        self.stocks = {(s.number, rank): self._stock(s) for s in self.slots for rank in self.chains[s.number]}
        self.seen: list[dict[int, tuple[Tensor, dict[int, int]]]] = [{} for _ in self.slots]
        self.tables = [torch.zeros(rows, width) for _ in self.uids]
        self.parts = [AgentBuffers([table.view(-1)]) for table in self.tables]
        self.clients = [self._client(rank) for rank in range(agents)]
        self.nbytes = 0
        self.begin_epoch()

    def begin_epoch(self) -> None:
        """Change the members: messages on their way are lost, and the primary sends its state to the other replica."""
        self._queues: defaultdict[Way, deque[Payload]] = defaultdict(deque)
        first = {s.number: self.stocks[s.number, self.chains[s.number][0]] for s in self.slots}
        clock = min(stock.version for stock in first.values()) if self.server.staleness == 0 else None
        for stock in first.values():
            stock.enter_world(self.uids, clock)
        for (number, _), stock in self.stocks.items():
            if stock is not first[number]:
                stock.load(unpack(pack_new(first[number].state())))
                stock.enter_world(self.uids, None)
        self._replicas = {(number, rank): self._replica(number, rank) for number, rank in self.stocks}
        for number in first:
            self._look(number)
        for rank, client in enumerate(self.clients):
            client.leave_world()
            client.enter_world(
                lambda number, request, body, rank=rank: self._ask(rank, number, request, body), self.uids, clock
            )

    def run(self, lives: list[Life], epochs: int = 1) -> None:
        """Run all agents to their end, through ``epochs`` changes of members."""
        waiting = dict(enumerate(lives))
        while waiting:
            ways = [way for way, queue in self._queues.items() if queue]
            ready = [rank for rank in waiting if not self.clients[rank].is_waiting]
            if epochs > 1 and self.random.random() < 0.01:
                epochs -= 1
                self.begin_epoch()
            elif ready and (not ways or self.random.random() < 0.3):
                rank = self.random.choice(ready)
                if next(waiting[rank], "ended"):
                    del waiting[rank]
            else:
                way = self.random.choice(ways)
                self._arrive(way, self._queues[way].popleft())

    def _arrive(self, way: Way, payload: Payload) -> None:
        number, source, rank, tag = way
        if tag != REQUEST:
            (
                self.clients[rank].handle_samples_answer
                if tag == SAMPLES_ANSWER
                else lambda x: self.clients[rank].handle_answer(number, x)
            )(payload)
            return
        self._replicas[number, rank].receive(*read_request(Message(source, payload)))
        if rank == self.chains[number][0]:
            self._look(number)

    def _look(self, number: int) -> None:
        shard = self.stocks[number, self.chains[number][0]].store
        self.seen[number][shard.version] = shard.values.view(-1, self.width).clone(), dict(shard.clocks)

    def _ask(self, rank: int, number: int, request: Request, body: Payload) -> None:
        place = self.chains[number][0 if request.changes_state else -1]
        self._send((number, rank, place, REQUEST), (request.encode_header(), *body))

    def _send(self, way: Way, payload: Payload) -> None:
        self.nbytes += sum(x.nbytes for x in payload)
        self._queues[way].append(tuple(x.clone() for x in payload))

    def _replica(self, number: int, rank: int) -> Replica:
        def send(other: int, payload: Payload, tag: int) -> None:
            self._send((number, rank, other, tag), payload)

        stock, chain, gathers = self.stocks[number, rank], self.chains[number], self.server.staleness == 0
        like = TensorInfo((stock.partition.elements,), torch.float32)
        return Replica(
            stock, Identity(), like, chain, self.uids, rank, send, lambda: True, lambda x, _: x, forwards_mean=gathers
        )

    def _stock(self, slot: Partition) -> PartitionState:
        like = TensorInfo((slot.elements,), torch.float32)
        return PartitionState(slot, self.server, self.rule, Identity(), like, torch.ones(slot.elements))

    def _client(self, rank: int) -> Client:
        coding = PushCodec(Identity(), [TensorInfo((slot.elements,), torch.float32) for slot in self.slots])
        uid, memory = self.uids[rank], self.parts[rank]
        return Client(uid, self.slots, self.server, coding, memory, lambda *_: None, lambda _: None)
