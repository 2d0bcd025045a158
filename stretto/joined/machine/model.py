"""The model that a machine's agent trains: all slots, on the memory that the script's ranks write and read."""

from __future__ import annotations

import time
import zlib
from collections.abc import Sequence
from typing import Final

import msgspec
import torch
from msgspec import Struct
from torch import Tensor, nn

from stretto.agent.agent import Agent
from stretto.core.devices import accelerator_in_use
from stretto.core.storages import byte_view
from stretto.errors import NetworkError, TurnedAway
from stretto.hooks.settings import Options
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.protocol.layout import Slot
from stretto.training.clock import Clock
from stretto.training.peers import MAX_BYTES

_CALL: Final = "the first weights of stretto join"
_SKETCH: Final = 251
"""A prime, so that a sketch sums neither the rows nor the columns of a matrix."""
_RECORD_SECONDS: Final = 30.0


class Record(Struct, kw_only=True):
    """What a machine needs to know before it can join a run that has begun.

    Attributes:
        strategy: the first one.
        frozen: the packed description of the frozen weights; empty if it cannot be compared.
        stages: the first slots, and those that were added each time.
    """

    options: Options
    machines: int
    strategy: str = ""
    frozen: bytes = b""
    stages: list[list[Slot]] = []


def fetch_record(agent: Agent) -> Record:
    """Ask the other machines for their record, and wait until they train.

    Raises:
        TurnedAway: they do not answer.
    """
    deadline = time.monotonic() + _RECORD_SECONDS
    while time.monotonic() < deadline:
        if data := agent.loop.fetch_record():
            deadline = time.monotonic() + _RECORD_SECONDS
            if (record := msgspec.msgpack.decode(zlib.decompress(data), type=Record)).stages:
                return record
        time.sleep(0.5)
    raise TurnedAway("this machine cannot join, because the other machines do not answer; they may have finished")


class Model:
    """Exchanges the slots with the other machines.

    Attributes:
        parameters: by slot.
    """

    def __init__(self, agent: Agent, memory: SharedMemory, record: Record) -> None:
        self._agent, self._memory, self.record = agent, memory, record
        self._module, self._clock = nn.ParameterList(), Clock()
        self.parameters: dict[Slot, nn.Parameter] = {}
        self._stages = 0
        self._publish()

    def _publish(self) -> None:
        self._agent.loop.keep_record(zlib.compress(msgspec.msgpack.encode(self.record)))

    def _allocate(self, slots: Sequence[Slot]) -> None:
        self.parameters |= zip(slots, map(nn.Parameter, self._memory.add(slots)), strict=True)
        self._stages += 1

    def _add_to_module(self) -> None:
        self._module.extend(list(self.parameters.values())[len(self._module) :])

    def _prepare(self) -> None:
        self._add_to_module()
        self._agent.loop.allow_idle_agents()
        self._agent.prepare(self._module, self._clock, strategy=self.record.strategy, grow=self._add_next_stage)

    # A machine that joins a run in progress

    def prepare_to_join(self) -> None:
        """Prepare the run's first slots. Their values come with :meth:`wait_for_admission`."""
        self._allocate(self.record.stages[0])
        self._prepare()

    def _add_next_stage(self) -> None:
        if self._stages == len(self.record.stages):
            self.record = fetch_record(self._agent)
        if self._stages < len(self.record.stages):
            self._allocate(self.record.stages[self._stages])
            self._add_to_module()

    def wait_for_admission(self) -> None:
        """Wait for the next exchange of the other machines, which gives this machine their weights."""
        members = self._agent.members
        self._agent.loop.set_share(0.0)
        while self._agent.members is members:
            self._clock.step()
        self._agent.loop.catch_up()

    # New slots. All machines make these calls together.

    def add(self, slots: Sequence[Slot]) -> None:
        """Make room for new slots. :meth:`begin_exchanging` follows when all machines have their initial values."""
        if self.parameters:
            self._agent.loop.synchronize_weights()
        self._allocate(slots)

    @torch.no_grad()
    def spread(self, slots: Sequence[Slot], source: int) -> None:
        """Give all machines the exact values that the agent with the label ``source`` has.

        Raises:
            NetworkError: a machine was lost meanwhile.
        """
        peers, members = self._agent.loop.peers_for(_CALL), self._agent.members
        tensors = [self.parameters[slot].data for slot in slots]
        if members.labels[0] == source:
            peers.broadcast_tensors(tensors, _CALL)
        else:
            for chunk in (chunk for x in tensors for chunk in byte_view(x).split(MAX_BYTES)):
                chosen = peers.choose_first(chunk if self._agent.label == source else chunk.zero_(), _CALL)
                chunk.copy_(chunk if chosen is None else chosen)
        if source not in self._agent.members.labels:
            raise NetworkError("a machine was lost while it sent its weights; start the run again")

    def begin_exchanging(self, slots: Sequence[Slot]) -> None:
        self.record.stages.append(list(slots))
        self._publish()
        if len(self.record.stages) == 1:
            self._prepare()
        else:
            self._add_to_module()
            self.change_strategy(str(self._agent.strategy))

    def change_strategy(self, strategy: str) -> None:
        """Exchange all slots with this strategy from now on. All machines have equal weights."""
        self._agent.loop.switch_now(strategy)

    # Each round

    def exchange(self, steps: int, share: float, *, is_last: bool, source: int | None = None) -> bool:
        """Do what the strategy does in this number of steps. The ranks have written their weights.

        Args:
            share: the weight of this machine in the mean.
            is_last: all machines need the same weights afterward.
            source: the label of an agent whose weights become the shared ones exactly, without codec and momentum.

        Returns:
            Whether all machines go on together. A machine that has just joined knows nothing of the present round, so
            the round ends at once for all.
        """
        agent, last_join = self._agent, self._agent.loop.last_join_step
        edits = agent.loop.edits
        assert edits is not None
        if source is not None:
            self.spread(list(self.parameters), source)
            edits.load(None)  # (else several loads would look like a routine edit)
            edits.mark(range(len(self.parameters)))
        edits.record()
        agent.loop.set_share(share)
        try:
            for _ in range(steps):
                self._clock.step()
                if agent.loop.last_join_step != last_join:
                    return False
            if is_last:
                agent.loop.synchronize_weights()
            return True
        finally:
            if (kind := accelerator_in_use()) is not None:
                torch.get_device_module(kind).empty_cache()  # (the script cannot use what this process keeps)

    @torch.no_grad()
    def sketch(self) -> Tensor:
        """Return a few sums that are linear in the weights."""
        total = torch.zeros(_SKETCH, dtype=torch.float64)
        for p in self.parameters.values():
            for chunk in p.view(-1).split(_SKETCH << 12):
                total += nn.functional.pad(chunk, (0, -len(chunk) % _SKETCH)).view(-1, _SKETCH).double().sum(0)
        return total
