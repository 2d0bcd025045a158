"""A machine's copy of the trained weights, in the memory that the script's ranks write and read.

Local steps need that memory all the time, and the library's shared weights and outer state beside it. An all-reduce
needs none of them. So until local steps begin, the shared weights are *parked* on the disk, and are in the memory only
during a round that copies them.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Final

import msgspec
import torch
from msgspec.structs import replace
from torch import Tensor, nn

from stretto.checkpoint.state_tree import dtype_named, flatten
from stretto.core.decoding import decode_msgpack
from stretto.core.storages import byte_view, own_storage
from stretto.errors import NetworkError, TurnedAway
from stretto.hooks.shared.checksum import checksum
from stretto.joined.machine.adapter import AgentCollectives, AgentWeightExchange
from stretto.joined.machine.disk_tensors import DiskTensors
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.machine.updates import Updates, divide
from stretto.joined.protocol.divisions import sync_mode_of
from stretto.joined.protocol.gathering import gather
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.ports import Block, Bucket, Exchange, Host, Script
from stretto.joined.protocol.run_state import MIN_INTERVAL, RunConfig, RunState
from stretto.joined.protocol.state_transfer import BUCKET_BYTES
from stretto.joined.protocol.sync.cadence import FRAGMENTS
from stretto.joined.saved.header import Header
from stretto.joined.saved.run import SavedRun
from stretto.strategies import streaming_diloco
from stretto.strategies.steady_outer import Steady

_RECORD_SECONDS: Final = 30.0
_KEPT_BYTES: Final = 128 << 20
"""Fewer weights keep their pages between rounds. Getting those back would take half of the time of a round."""
_LAST_BITS: Final = 2.0**-22
"""Weights that differ by this fraction are only rounded differently, however small their update is."""


class Model:
    """Exchanges the slots with the other machines. Implements :class:`stretto.joined.protocol.ports.Weights`.

    With local steps of the default strategy, the memory has the shared weights after each round.

    Args:
        config: holds until the machines have agreed on one.
        disk: has the parked weights.

    Attributes:
        slots: the tensor of each slot.
        drift: how far a machine was from the mean in the last exact exchange, as a fraction of the update's norm.
        skipped_rounds: the rounds since the shared weights were the scripts' weights.
        has_local_steps: whether local steps have begun, so that the weights stay in the memory.
    """

    def __init__(
        self,
        collectives: AgentCollectives,
        exchange: AgentWeightExchange,
        memory: SharedMemory,
        host: Host,
        config: RunConfig,
        disk: DiskTensors,
    ) -> None:
        self._collectives = collectives
        self._exchange = exchange
        self._memory = memory
        self._host = host
        self.config = config
        self.slots: dict[Slot, Tensor] = {}
        self._parameters: dict[Block, nn.Parameter] = {}
        self.drift = 0.0
        self.skipped_rounds = 0
        self._stages = 0
        self._has_begun = False
        self.has_local_steps = False
        self._disk = disk
        self._parked: dict[int, Tensor] = {}
        """By the ``id`` of their parameters. It is replaced, never changed, since other threads save the run."""
        self._is_in_memory = False
        self.updates = Updates(memory, self._parameters, self._shared_tensors)

    def _shared_tensors(self) -> Mapping[int, Tensor]:
        """Return the shared weights, by the ``id`` of their parameters."""
        return self._exchange.shared_tensors() if self._exchange.has_weights else self._parked

    @property
    def fragments(self) -> int:
        """The number of fragments. A named strategy decides itself what it exchanges, so the protocol sees one."""
        return self._exchange.fragments if self.config.is_default else 1

    @property
    def steps_to_exchange(self) -> int:
        """The steps until a named strategy exchanges next."""
        return self._exchange.steps_to_exchange

    @property
    def differ(self) -> bool:
        """Whether the memory may have other weights than that of another machine."""
        return self._exchange.weights_differ

    @property
    def equalizes(self) -> bool:
        return self._exchange.strategy.outer == Steady()

    @property
    def contributors(self) -> list[int]:
        """The labels of the members that were in the last exchange, without those that joined or returned in it."""
        return self._exchange.contributors

    @property
    def cores(self) -> int:
        return 0 if self._exchange.uses_gpu else torch.get_num_threads()

    def publish(self, config: RunConfig) -> None:
        """Adopt this record, and keep it for machines that join."""
        self.config = config
        self._collectives.keep_record(zlib.compress(msgspec.msgpack.encode(config)))

    def _allocate(self, slots: Sequence[Slot]) -> None:
        self._host.check_memory(slots, has_local_steps=self.has_local_steps)
        self.slots |= zip(slots, self._memory.add(slots), strict=True)
        for block in divide(slots) if self.config.is_default else map(Block, slots):
            x = self.slots[block.slot]
            if block.rows is not None:
                rows = x[slice(*block.rows)]
                x = own_storage(byte_view(rows)).view(rows.dtype).view(rows.shape)
            # The outer step equalizes the directions of a matrix. In a table, that raises the noise of its rare rows.
            # The factors of LoRA overshoot with it.
            is_flat = self.config.is_default and block.slot.tensor in self.config.unequalized
            self._parameters[block] = nn.Parameter(x.view(-1) if is_flat else x)
        self._stages += 1

    def _begin(self) -> None:
        self._has_begun = True
        if self.config.is_default:
            self._exchange.begin_without_weights(self._grow)
        else:
            self._exchange.begin(list(self._parameters.values()), self.config.strategy, self._grow)

    def _switch(self, strategy: str) -> None:
        self._exchange.switch(list(self._parameters.values()), strategy)
        self._parked = {}

    # The parked weights

    @property
    def _is_large(self) -> bool:
        return sum(x.nbytes for x in self.slots.values()) > _KEPT_BYTES

    def unpark(self) -> None:
        """Put the shared weights into the memory, where scripts can read them, and overwrite them with their own."""
        if not self._is_in_memory:
            if self._is_large:
                self._memory.release_gradients()
            for p in self._parameters.values():
                if id(p) in self._parked:
                    p.data.copy_(self._parked[id(p)])
            self._is_in_memory = True

    def park(self) -> None:
        """Free that memory, unless local steps have begun."""
        if self._is_in_memory and not self._exchange.has_weights:
            if self._is_large:
                self._memory.release_slots()
            self._is_in_memory = False

    def _make_room_on_disk(self, parameters: Collection[Tensor]) -> None:
        lacking = [p for p in parameters if id(p) not in self._parked]
        self._parked = self._parked | dict(zip(map(id, lacking), self._disk.empty_like(lacking), strict=True))

    def _copy_to_disk(self, parameters: Collection[Tensor]) -> None:
        self._make_room_on_disk(parameters)
        for p in parameters:
            self._parked[id(p)].copy_(p.data)

    def begin_local_steps(self) -> None:
        """Keep the weights in the memory from now on. All machines call it before they exchange updates."""
        self.has_local_steps = True
        if self._has_begun and not self._exchange.has_weights:
            self._host.check_memory(list(self.slots), has_local_steps=True)
            self.unpark()
            self._switch(self.config.strategy)

    def skip_round(self) -> None:
        """The scripts have equal weights, and keep them to themselves."""
        self.skipped_rounds += 1
        self.drift = 0.0

    def keep_written(self) -> None:
        """Make what this machine's script has written its shared weights. The other machines keep theirs."""
        self._start_from(self.slots)
        self.skipped_rounds = 0

    def go_back(self, saved: SavedRun) -> None:
        """Take the weights of an earlier round of this run."""
        self.unpark()
        for slot, blocks in saved.blocks().items():
            torch.cat([x.reshape(-1) for x in blocks], out=self.slots[slot].view(-1))
        self.keep_written()
        self.park()

    def forget(self) -> None:
        """Drop all slots. Only a run without local steps can."""
        self._memory.forget_slots()
        self._parked = {}
        self.slots.clear()
        self._parameters.clear()
        self._stages = self.skipped_rounds = 0
        self.publish(replace(self.config, stages=[], unequalized=(), frozen=b"", division="", shape=""))

    # A machine that joins a run in progress

    def join(self) -> None:
        """Wait for a round of the other machines, which gives this machine their weights."""
        self.park()
        self._parked = {}
        if not self._has_begun:
            self._fetch_record()
            self.has_local_steps = not self.config.is_default
            self._allocate(self.config.stages[0])
            self._begin()
        self._exchange.join()

    def catch_up(self, sender: int) -> None:
        """Give the machines that have joined what their exchange has not: the parked weights of the ``sender``.

        All machines call it. If the sender is lost meanwhile, they repeat that with another one.
        """
        own = [(self.config, self.skipped_rounds)] if sender == self._collectives.label else []
        if not (found := gather(self._collectives, own, list[tuple[RunConfig, int]]).get(sender)):
            return
        config, self.skipped_rounds = found[0]
        if self._exchange.has_weights:
            return
        self.publish(
            replace(self.config, strategy=config.strategy, stages=config.stages, unequalized=config.unequalized)
        )
        for slots in config.stages[self._stages :]:
            self._allocate(slots)
        self._make_room_on_disk(self._parameters.values())
        self._collectives.broadcast([self._parked[id(p)] for p in self._parameters.values()], [sender])

    def _fetch_record(self) -> None:
        """Ask the other machines for their record, and wait until they train more than this machine has.

        Raises:
            TurnedAway: they do not answer.
        """
        deadline = self._host.now() + _RECORD_SECONDS
        while self._host.now() < deadline:
            if data := self._collectives.fetch_record():
                config = decode_msgpack(zlib.decompress(data), RunConfig)
                if len(config.stages) > self._stages:  # (another newcomer may answer with an old record)
                    self.publish(config)
                    return
                if not config.stages:
                    deadline = self._host.now() + _RECORD_SECONDS
            self._host.sleep(0.5)
        raise TurnedAway("this machine cannot join, because the other machines do not answer; they may have finished")

    def _grow(self) -> list[nn.Parameter]:
        """The other machines exchange more weights than this one. Add the next ones, and return all."""
        self.has_local_steps = True
        if self._exchange.has_weights:
            if self._stages == len(self.config.stages):
                self._fetch_record()
            self._allocate(self.config.stages[self._stages])
        else:
            self._host.check_memory(list(self.slots), has_local_steps=True)
        return list(self._parameters.values())

    # The saved run

    @property
    def is_growing(self) -> bool:
        """Whether some slots have no shared weights yet."""
        return len(self._parameters) != len(self._shared_tensors())

    def snapshot(self, state: RunState) -> SavedRun:
        """Return the run between two rounds. Its tensors are not copied."""
        shared = self._shared_tensors()
        has_weights = self._exchange.has_weights
        outer = flatten(self._exchange.outer_state() if has_weights else [])
        blocks, buckets = self._layout()
        header = Header(
            config=self.config,
            state=state,
            strategy=str(self._exchange.strategy) if has_weights else self.config.strategy,
            blocks=blocks,
            buckets=buckets,
            outer=outer.metadata.decode(),
        )
        weights = (shared[id(p)].view(_shape_of(block)) for block, p in self._parameters.items())
        return SavedRun(header, [*weights, *outer.tensors])

    def _layout(self) -> tuple[list[int], list[list[int]]]:
        """Return the slot of each block, and the blocks of each bucket."""
        slots = {slot: i for i, slot in enumerate(self.slots)}
        blocks = {id(p): i for i, p in enumerate(self._parameters.values())}
        exchanged = self._exchange.buckets if self._exchange.has_weights else []
        buckets = [[blocks[id(p)] for p in bucket] for bucket in exchanged]
        return [slots[block.slot] for block in self._parameters], buckets

    def load(self, saved: SavedRun) -> None:
        """Load a saved run. Its slots are added stage by stage, as on a machine that joins later."""
        header = saved.header
        weights = saved.blocks()
        self.has_local_steps = not sync_mode_of(header.config, header.state).is_synchronous
        self.publish(replace(header.config, strategy=header.strategy) if header.config.is_default else header.config)
        self.unpark()
        for slots in header.config.stages:
            self._allocate(slots)
            for slot in slots:
                torch.cat([x.reshape(-1) for x in weights.pop(slot)], out=self.slots[slot].view(-1))
            if not self._has_begun:
                self._begin()
        if not self.has_local_steps:
            self._copy_to_disk(self._parameters.values())
            self.park()
            return
        if header.config.is_default or self._stages > 1 or header.strategy != str(self._exchange.strategy):
            self._switch(header.strategy)
        if header.config.is_default:  # (a named schedule begins again)
            self._exchange.skip_steps(header.state.steps)
        if self._layout() != (header.blocks, header.buckets):
            self._host.warn("the saved run has divided its weights differently, so its outer momentum begins at zero")
            return
        self._exchange.load_outer_state(saved.outer_state())

    # New slots. All machines make these calls together.

    def add(self, slots: Sequence[Slot], unequalized: Collection[str]) -> None:
        """Make room for new slots. :meth:`begin_exchanging` follows when all machines have their initial values.

        If the training has started again, slots may have their room already.
        """
        if self._exchange.has_weights:
            self._exchange.synchronize()
        if lacking := [slot for slot in slots if slot not in self.slots]:
            new = {slot.tensor for slot in lacking if slot.tensor in unequalized}
            self.publish(replace(self.config, unequalized=tuple(sorted({*self.config.unequalized, *new}))))
            self._allocate(lacking)

    @torch.no_grad()
    def spread(self, slots: Sequence[Slot], holders: Sequence[int]) -> None:
        """Give all machines the exact values that the machines with these labels have.

        Raises:
            NetworkError: all of these were lost meanwhile.
        """
        self._collectives.broadcast([self.slots[slot] for slot in slots], holders)
        if self._are_lost(holders):
            raise NetworkError("a machine was lost while it sent its weights; start the run again")

    def _are_lost(self, labels: Sequence[int]) -> bool:
        return set(labels).isdisjoint(self._collectives.labels)

    def begin_exchanging(self, slots: Sequence[Slot], *, equalizes: bool) -> None:
        config = self.config
        known = {slot for stage in config.stages for slot in stage}.intersection(slots)
        if known:
            self._start_from(known)
            self.skipped_rounds = 0
        if not (slots := [slot for slot in slots if slot not in known]):
            return
        named = None if config.is_default else config.options.strategy
        strategy = named or default_strategy(len(self._parameters), equalizes=equalizes)
        if not config.stages:
            strategy = config.strategy or strategy
        self.publish(replace(config, strategy=strategy, stages=[*config.stages, list(slots)]))
        if not self._has_begun:
            self._begin()
        if not self.has_local_steps:
            self._start_from(set(slots))
        elif config.stages or config.is_default:
            self._switch(strategy)

    def _start_from(self, slots: Container[Slot]) -> None:
        """Make the values in the memory the shared weights."""
        parameters = [p for block, p in self._parameters.items() if block.slot in slots]
        if self._exchange.has_weights:
            self._exchange.start_from(parameters)
        else:
            self._copy_to_disk(parameters)

    def stop_equalizing(self) -> None:
        self._switch(default_strategy(len(self._parameters), equalizes=False))

    # Each round

    def blocks_of(self, fragments: range) -> list[Block]:
        if len(fragments) == self.fragments:
            return list(self._parameters)
        return self._find_blocks(self._exchange.parameters_of(fragments))

    def blocks_of_schedule(self) -> tuple[list[Block], list[Block]]:
        """Return what a named strategy reads in its next exchange, and what it changes."""
        read, changed = self._exchange.scheduled_parameters()
        return self._find_blocks(read), self._find_blocks(changed)

    def _find_blocks(self, parameters: Iterable[Tensor]) -> list[Block]:
        ids = set(map(id, parameters))
        return [block for block, p in self._parameters.items() if id(p) in ids]

    def share(self, bucket: Bucket, script: Script | None, weight: float) -> None:
        """Give the script these tensors. If a source is lost meanwhile, all scripts keep their own."""
        [(start, raw)] = self._memory.scratch([torch.empty(bucket.nbytes, dtype=torch.uint8, device="meta")])
        starts = accumulate((x.nbytes for x in bucket.tensors), initial=start)
        offsets = {x.name: at for x, at in zip(bucket.tensors, starts, strict=False)}
        has_written = False
        values = raw.zero_().view(dtype_named(bucket.tensors[0].dtype.removeprefix("torch.")))
        if script is not None and self._collectives.label in bucket.sources:
            script.copy_state(offsets, writes=True)
            has_written = script.is_waiting
        self._collectives.average([values], bucket.sources, weight)
        complete = self._collectives.count(has_written)
        if script is not None and complete == len(bucket.sources):
            script.copy_state(offsets, writes=False)
        if bucket.nbytes > BUCKET_BYTES:  # (one large tensor)
            self._memory.release_scratch()

    def _find_unequal(self, exchange: Exchange) -> list[Slot]:
        """Return the slots that may have to travel. After all-reduces, usually all machines have written the same."""
        if not (exchange.written and exchange.is_exact):
            return list(self.slots) if exchange.written else []
        own = [checksum(x) for x in self.slots.values()]
        digests = zip(*gather(self._collectives, own, list[int]).values(), strict=True)
        return [slot for slot, found in zip(self.slots, digests, strict=True) if len(set(found)) > 1]

    def _measure_drift(self, exchange: Exchange, unequal: set[Slot]) -> float:
        """Return :attr:`drift`. Sketches keep distances, so no machine needs a copy of another's weights."""
        are_comparable = len(exchange.written) > 1 and len(set(exchange.written.values())) == 1
        if not (exchange.is_exact and are_comparable and unequal):
            return 0.0
        own = []
        if self._collectives.label in exchange.written:
            sketch = self.updates.sketch([block for block in self._parameters if block.slot in unequal])
            size = math.hypot(*(float(x.norm()) for slot, x in self.slots.items() if slot in unequal))
            own.append((sketch, self.updates.measure(list(self._parameters)), size))
        found = gather(self._collectives, own, list[tuple[list[float], float, float]])
        # An update over several intervals is longer than that of one, by about the root of their number or more.
        return _find_drift([one for sent in found.values() for one in sent]) * math.sqrt(1 + self.skipped_rounds)

    def _unite_written(self, exchange: Exchange) -> list[Tensor]:
        """Give all machines the mean of what scripts have written, and return these parameters."""
        by_sources: dict[tuple[int, ...], list[Slot]] = {}
        unequal = self._find_unequal(exchange)
        self.drift = self._measure_drift(exchange, set(unequal))
        for slot in unequal:
            if sources := tuple(label for label, tensors in exchange.written.items() if slot.tensor in tensors):
                by_sources.setdefault(sources, []).append(slot)
        is_complete = bool(exchange.written)
        for sources, slots in by_sources.items():
            self._collectives.average([self.slots[slot] for slot in slots], sources, exchange.share)
            if self._are_lost(sources):
                self._host.warn("the machines whose scripts had edited weights were lost, and so is that edit")
                self.updates.discard([block for block in self._parameters if block.slot in slots])
                is_complete = False
        if not self._exchange.has_weights:
            gather(self._collectives, 0, int)  # (only this tells a machine that it was cut off, and has no mean)
        if is_complete:
            self.skipped_rounds = 0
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
        written = self._unite_written(exchange)
        if self._exchange.has_weights:
            return self._exchange.exchange(exchange, written)
        self._copy_to_disk(written)
        return not exchange.admits or self._exchange.exchange(exchange, [])


def default_strategy(blocks: int, *, equalizes: bool) -> str:
    """Return the default strategy for this number of blocks. The protocol decides when each fragment is exchanged.

    >>> default_strategy(100, equalizes=True)
    'streaming_diloco(16, 8, 0, outer=steady, codec=int4)'
    """
    return str(streaming_diloco(MIN_INTERVAL, min(FRAGMENTS, blocks), 0, outer=Steady(equalizes), codec="int4"))


def _shape_of(block: Block) -> tuple[int, ...]:
    shape = block.slot.shape
    return shape if block.rows is None else (block.rows[1] - block.rows[0], *shape[1:])


def _find_drift(machines: Sequence[tuple[list[float], float, float]]) -> float:
    """Return the drift, given each machine's sketch of its update, and the norms of that update and its weights."""
    if not machines:
        return 0.0
    sketches, updates, sizes = zip(*machines, strict=True)
    mean = [sum(column) / len(column) for column in zip(*sketches, strict=True)]
    distance = max(math.dist(sketch, mean) for sketch in sketches)
    return distance / max(updates) if max(updates) and distance > _LAST_BITS * max(sizes) else 0.0
