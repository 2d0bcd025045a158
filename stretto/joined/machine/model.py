"""The model that a machine's agent trains: all slots, on the memory that the script's ranks write and read."""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Final

import msgspec
import torch
from msgspec.structs import replace
from torch import Tensor, nn

from stretto.agent.agent import Agent
from stretto.checkpoint.state_tree import dtype_named, flatten
from stretto.core.devices import accelerator_in_use
from stretto.core.storages import byte_view, own_storage
from stretto.errors import NetworkError, TurnedAway
from stretto.joined.machine.gradients import GradientBuffer
from stretto.joined.machine.group import AgentGroup
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.machine.updates import Updates, divide
from stretto.joined.protocol.gathering import CutOff, gather
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.ports import Block, Bucket, Exchange, Group, Host, Script
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.saved_header import Header
from stretto.joined.saved_run import SavedRun
from stretto.joined.strategy import default_strategy, steps_to_next_exchange
from stretto.strategies.steady_outer import Steady
from stretto.training.clock import Clock
from stretto.training.local.synchronizer import ExchangeOrder
from stretto.training.local.written_weights import average_uncompressed
from stretto.training.peers import MAX_BYTES

_CALL: Final = "the first weights of stretto join"
_LOST_WITH_RUN: Final = "a machine was lost while it sent the saved run; start the run again with --resume"
_RECORD_SECONDS: Final = 30.0
_LAST_BITS: Final = 2.0**-22
"""Weights that differ by this fraction are only rounded differently, however small their update is."""


class Model:
    """Exchanges the slots with the other machines. Implements :class:`stretto.joined.protocol.ports.Weights`.

    With the default strategy, the memory has the shared weights after each round.

    Args:
        config: holds until the machines have agreed on one.
        has_gpu: whether the agent computes its exchanges on a GPU.

    Attributes:
        slots: their tensors.
        drift: how far a machine was from the mean in the last exact exchange, as a fraction of the update's norm.
    """

    def __init__(self, agent: Agent, memory: SharedMemory, host: Host, config: RunConfig, *, has_gpu: bool) -> None:
        self._agent = agent
        self._group = AgentGroup(agent)
        self._memory = memory
        self._host = host
        self.config = config
        self._has_gpu = has_gpu
        self._module = nn.ParameterList()
        self._clock = Clock()
        self.slots: dict[Slot, Tensor] = {}
        self._parameters: dict[Block, nn.Parameter] = {}
        self._blocks: dict[int, Block] = {}
        """The blocks, by the ``id`` of their parameters."""
        self.drift = 0.0
        self._stages = 0
        self._has_returned = False
        """Whether the last exchange has already done what :meth:`join` does."""
        self.updates = Updates(memory, self._parameters, self.shared_tensors)
        self.gradients = GradientBuffer(agent, memory)

    def shared_tensors(self) -> dict[int, Tensor]:
        return self._agent.loop.local_steps.shared_tensors()

    @property
    def fragments(self) -> int:
        """Their number. A named strategy decides itself what it exchanges, so the protocol sees one fragment."""
        return len(self._agent.loop.local_steps.pseudo_gradients.fragments) if self.config.is_default else 1

    @property
    def steps_to_exchange(self) -> int:
        """The steps until a named strategy exchanges next."""
        return steps_to_next_exchange(self._agent.strategy, self._agent.steps)

    @property
    def differ(self) -> bool:
        """Whether the memory may have other weights than that of another machine."""
        return self._agent.loop.weights_differ

    @property
    def equalizes(self) -> bool:
        return self._agent.strategy.outer == Steady()

    @property
    def contributors(self) -> list[int]:
        """The labels of the members that were in the last exchange, without those that joined or returned in it."""
        members = self._agent.members
        uids = self._agent.loop.local_steps.last_result.contributors
        return [label for label, uid in zip(members.labels, members.uids, strict=True) if uid in uids]

    @property
    def cores(self) -> int:
        return 0 if self._has_gpu and not self._agent.loop.device_lacks_room else torch.get_num_threads()

    def publish(self, config: RunConfig) -> None:
        """Adopt this record, and keep it for machines that join."""
        self.config = config
        self._agent.loop.keep_record(zlib.compress(msgspec.msgpack.encode(config)))

    def _allocate(self, slots: Sequence[Slot]) -> None:
        self._host.check_memory(slots)
        self.slots |= zip(slots, self._memory.add(slots), strict=True)
        for block in divide(slots) if self.config.is_default else map(Block, slots):
            x = self.slots[block.slot]
            if block.rows is not None:
                rows = x[slice(*block.rows)]
                x = own_storage(byte_view(rows)).view(rows.dtype).view(rows.shape)
            self._parameters[block] = nn.Parameter(x)
            self._blocks[id(self._parameters[block])] = block
        self._stages += 1

    def _add_to_module(self) -> None:
        self._module.extend(list(self._parameters.values())[len(self._module) :])

    def _prepare(self) -> None:
        self._add_to_module()
        self._agent.loop.allow_idle_agents()
        self._agent.prepare(self._module, self._clock, strategy=self.config.strategy, grow=self._add_next_stage)

    # A machine that joins a run in progress

    def join(self) -> None:
        """Wait for a round of the other machines, which gives this machine their weights."""
        if not self.slots:
            self._fetch_record()
            self._allocate(self.config.stages[0])
            self._prepare()
        members = self._agent.members
        has_returned = self._has_returned
        self._has_returned = False
        while self._agent.members is members and not has_returned:
            order = ExchangeOrder(range(self.fragments), admits=True) if self.config.is_default else None
            self._agent.loop.exchange(self._clock, 1, 0.0, order)
        self._agent.loop.catch_up()

    def _fetch_record(self) -> None:
        """Ask the other machines for their record, and wait until they train more than this machine has.

        Raises:
            TurnedAway: they do not answer.
        """
        deadline = self._host.now() + _RECORD_SECONDS
        while self._host.now() < deadline:
            if data := self._agent.loop.fetch_record():
                config = msgspec.msgpack.decode(zlib.decompress(data), type=RunConfig)
                if len(config.stages) > self._stages:  # (another newcomer may answer with an old record)
                    self.publish(config)
                    return
                if not config.stages:
                    deadline = self._host.now() + _RECORD_SECONDS
            self._host.sleep(0.5)
        raise TurnedAway("this machine cannot join, because the other machines do not answer; they may have finished")

    def _add_next_stage(self) -> None:
        if self._stages == len(self.config.stages):
            self._fetch_record()
        self._allocate(self.config.stages[self._stages])
        self._add_to_module()

    # The saved run

    @property
    def is_growing(self) -> bool:
        """Whether some slots have no shared weights yet."""
        return len(self._blocks) != len(self.shared_tensors())

    def snapshot(self, state: RunState) -> SavedRun:
        """Return the run between two rounds. Its tensors are not copied."""
        shared = self.shared_tensors()
        outer = flatten(self._agent.loop.local_steps.pseudo_gradients.shared_state())
        blocks, buckets = self._layout()
        header = Header(
            config=self.config,
            state=state,
            strategy=str(self._agent.strategy),
            blocks=blocks,
            buckets=buckets,
            outer=outer.metadata.decode(),
        )
        return SavedRun(header, [*(shared[key] for key in self._blocks), *outer.tensors])

    def _layout(self) -> tuple[list[int], list[list[int]]]:
        """Return the slot of each block, and the blocks of each bucket."""
        slots = {slot: i for i, slot in enumerate(self.slots)}
        blocks = {key: i for i, key in enumerate(self._blocks)}
        buckets = [[blocks[id(p)] for p in bucket.parameters] for bucket in self._agent.loop.local_steps.buckets]
        return [slots[block.slot] for block in self._blocks.values()], buckets

    def fetch_saved(self, group: Group, own: SavedRun | None) -> SavedRun | None:
        """Return the latest run that any machine has saved, a complete one first. All machines call it together."""
        reached = (own.header.is_complete, own.header.state.steps, own.header.state.round) if own is not None else ()
        found = gather(group, tuple(map(int, reached)), tuple[int, ...])
        source = max(found, key=found.__getitem__)
        return self._receive(group, own if source == group.label else None, source) if found[source] else None

    def _receive(self, group: Group, own: SavedRun | None, source: int) -> SavedRun:
        offer = [(own.header, [(tuple(x.shape), str(x.dtype)) for x in own.tensors])] if own is not None else []
        found = gather(group, offer, list[tuple[Header, list[tuple[tuple[int, ...], str]]]])
        if source not in found:
            raise NetworkError(_LOST_WITH_RUN)
        header, kinds = found[source][0]
        empty = (torch.empty(shape, dtype=dtype_named(dtype.removeprefix("torch."))) for shape, dtype in kinds)
        saved = own or SavedRun(header, list(empty))
        self._unite(saved.tensors, [source], 1.0)
        if source not in group.labels:
            raise NetworkError(_LOST_WITH_RUN)
        return saved

    def load(self, saved: SavedRun) -> None:
        """Go through the stages as the run did, so that the agent is like that of a machine which joins later."""
        header = saved.header
        weights = saved.weights()
        self.publish(header.config)
        for index, slots in enumerate(header.config.stages):
            self._allocate(slots)
            for slot in slots:
                self.slots[slot].copy_(weights.pop(slot))
            if not index:
                self._prepare()
        self._add_to_module()
        if self._stages > 1 or header.strategy != str(self._agent.strategy):
            self._agent.loop.switch_now(header.strategy)
        for _ in range(header.state.steps * header.config.is_default):  # (a named schedule begins again)
            self._agent.loop.count_step()
        if self._layout() != (header.blocks, header.buckets):
            self._host.warn("the saved run has divided its weights differently, so its outer momentum begins at zero")
            return
        with torch.no_grad():
            self._agent.loop.local_steps.pseudo_gradients.load_shared(saved.outer_state())

    # New slots. All machines make these calls together.

    def add(self, slots: Sequence[Slot]) -> None:
        """Make room for new slots. :meth:`begin_exchanging` follows when all machines have their initial values."""
        if self.slots:
            self._agent.loop.synchronize_weights()
        self._allocate(slots)

    @torch.no_grad()
    def spread(self, slots: Sequence[Slot], holders: Sequence[int]) -> None:
        """Give all machines the exact values that the agents with these labels have.

        Raises:
            NetworkError: all of these were lost meanwhile.
        """
        self._copy([self.slots[slot] for slot in slots], holders)
        if self._are_lost(holders):
            raise NetworkError("a machine was lost while it sent its weights; start the run again")

    def _are_lost(self, labels: Sequence[int]) -> bool:
        return set(labels).isdisjoint(self._agent.members.labels)

    def _unite(self, tensors: Sequence[Tensor], sources: Sequence[int], weight: float) -> None:
        """Give all machines the uncompressed mean of the agents with these labels, in which this one has a weight."""
        if len(sources) > 1:
            peers = self._agent.loop.peers_for(_CALL)
            average_uncompressed(tensors, peers, weight=weight * (self._agent.label in sources))
        else:
            self._copy(tensors, sources)

    def _copy(self, tensors: Sequence[Tensor], holders: Sequence[int]) -> None:
        peers = self._agent.loop.peers_for(_CALL)
        if list(holders) == [self._agent.members.labels[0]]:
            peers.broadcast_tensors(tensors, _CALL)
            return
        for chunk in (chunk for x in tensors for chunk in byte_view(x).split(MAX_BYTES)):
            chosen = peers.choose_first(chunk if self._agent.label in holders else chunk.zero_(), _CALL)
            chunk.copy_(chunk if chosen is None else chosen)

    def begin_exchanging(self, slots: Sequence[Slot], *, equalizes: bool) -> None:
        config = self.config
        named = None if config.is_default else config.options.strategy
        strategy = named or default_strategy(len(self._parameters), equalizes=equalizes)
        self.publish(replace(config, strategy=config.strategy or strategy, stages=[*config.stages, list(slots)]))
        if config.stages:
            self._add_to_module()
            self._agent.loop.switch_now(strategy)
        else:
            self._prepare()

    def stop_equalizing(self) -> None:
        self._agent.loop.switch_now(default_strategy(len(self._parameters), equalizes=False))

    # Each round

    def blocks_of(self, fragments: range) -> list[Block]:
        if len(fragments) == self.fragments:
            return list(self._parameters)
        return self._find_blocks(self._agent.loop.local_steps.parameters_of(fragments))

    def blocks_of_schedule(self) -> tuple[list[Block], list[Block]]:
        """Return what a named strategy reads in its next exchange, and what it changes."""
        read, changed = self._agent.loop.local_steps.parameters_in(self.steps_to_exchange)
        return self._find_blocks(read), self._find_blocks(changed)

    def _find_blocks(self, parameters: Iterable[Tensor]) -> list[Block]:
        ids = set(map(id, parameters))
        return [block for key, block in self._blocks.items() if key in ids]

    def share(self, bucket: Bucket, script: Script | None, weight: float) -> None:
        """Give the script these tensors. If a source is lost meanwhile, all scripts keep their own."""
        [(start, raw)] = self._memory.scratch([torch.empty(bucket.nbytes, dtype=torch.uint8, device="meta")])
        starts = accumulate((x.nbytes for x in bucket.tensors), initial=start)
        offsets = {x.name: at for x, at in zip(bucket.tensors, starts, strict=False)}
        has_written = False
        values = raw.zero_().view(dtype_named(bucket.tensors[0].dtype.removeprefix("torch.")))
        if script is not None and self._agent.label in bucket.sources:
            script.copy_state(offsets, writes=True)
            has_written = script.is_waiting
        self._unite([values], bucket.sources, weight)
        complete = self._agent.loop.peers_for(_CALL).sum([has_written], _CALL)
        if script is not None and complete is not None and round(float(complete)) == len(bucket.sources):
            script.copy_state(offsets, writes=False)

    def _find_unequal(self, exchange: Exchange) -> list[Slot]:
        """Return the slots that may have to travel. After all-reduces, usually all machines have written the same."""
        if not (exchange.written and exchange.is_exact):
            return list(self.slots) if exchange.written else []
        own = [zlib.crc32(byte_view(x).numpy().data) for x in self.slots.values()]
        digests = zip(*gather(self._group, own, list[int]).values(), strict=True)
        return [slot for slot, found in zip(self.slots, digests, strict=True) if len(set(found)) > 1]

    def _measure_drift(self, exchange: Exchange, unequal: set[Slot]) -> float:
        """Sketches keep distances, so all machines find the same number without a copy of their weights."""
        are_comparable = len(exchange.written) > 1 and len(set(exchange.written.values())) == 1
        if not (exchange.is_exact and are_comparable and unequal):
            return 0.0
        own = []
        if self._agent.label in exchange.written:
            sketch = self.updates.sketch([block for block in self._parameters if block.slot in unequal])
            size = math.hypot(*(float(x.norm()) for slot, x in self.slots.items() if slot in unequal))
            own.append((sketch, self.updates.measure(list(self._parameters)), size))
        found = gather(self._group, own, list[tuple[list[float], float, float]])
        return _find_drift([one for sent in found.values() for one in sent])

    def _unite_written(self, exchange: Exchange) -> list[Tensor]:
        """Give all machines the mean of what scripts have written, and return these parameters."""
        by_sources: dict[tuple[int, ...], list[Slot]] = {}
        unequal = self._find_unequal(exchange)
        self.drift = self._measure_drift(exchange, set(unequal))
        for slot in unequal:
            if sources := tuple(label for label, tensors in exchange.written.items() if slot.tensor in tensors):
                by_sources.setdefault(sources, []).append(slot)
        for sources, slots in by_sources.items():
            self._unite([self.slots[slot] for slot in slots], sources, exchange.share)
            if self._are_lost(sources):
                self._host.warn("the machines whose scripts had edited weights were lost, and so is that edit")
                self.updates.discard([block for block in self._parameters if block.slot in slots])
        written = frozenset[str]().union(*exchange.written.values())
        return [p for block, p in self._parameters.items() if block.slot.tensor in written]

    def exchange(self, exchange: Exchange) -> bool:
        """Exchange what the ranks have written.

        Returns:
            Whether all machines go on together. A machine that has just joined knows nothing of the present round, so
            the round ends at once for all.

        Raises:
            CutOff: the others have gone on without this machine. :meth:`join` follows.
        """
        loop = self._agent.loop
        steps = exchange.steps
        order = None
        if self.config.is_default:
            order = ExchangeOrder(exchange.fragments, exchange.outer, exchange.admits)
        else:
            steps = min(steps, self.steps_to_exchange)
        written = self._unite_written(exchange)
        received = loop.states_received
        if exchange.is_exact and written and not exchange.admits:  # (nothing is left to exchange)
            with torch.no_grad():
                loop.local_steps.script.share(written)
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


def _find_drift(machines: Sequence[tuple[list[float], float, float]]) -> float:
    """Each machine has a sketch of its update, the norm of that update, and that of its weights."""
    if not machines:
        return 0.0
    sketches, updates, sizes = zip(*machines, strict=True)
    mean = [sum(column) / len(column) for column in zip(*sketches, strict=True)]
    distance = max(math.dist(sketch, mean) for sketch in sketches)
    return distance / max(updates) if max(updates) and distance > _LAST_BITS * max(sizes) else 0.0
