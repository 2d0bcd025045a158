"""The training process's side of the communicator: :class:`Communicator`.

All agents take part in *rounds*, one after the other. Between rounds an agent may exchange with some peers or with
parameter servers.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Any, Final
from zlib import crc32

import torch
from msgspec.structs import replace
from torch import Tensor

from stretto import errors
from stretto.communicator.channel import Channel, ProcessChannel
from stretto.communicator.checkpoint_transfers import CheckpointTransfers
from stretto.communicator.connection import Connection, StateProvider
from stretto.communicator.messages import (
    Acknowledged,
    AskServers,
    CheckRound,
    CodecState,
    CodecStateLoaded,
    ConfigureGroup,
    EnableSharedMemory,
    FetchSetupRecord,
    GetCodecState,
    GetStatistics,
    KeepSetupRecord,
    Leave,
    LoadCodecState,
    OpenPort,
    Push,
    RevokePlan,
    RoundChecked,
    SetStrategy,
    SetupRecordFetched,
    StartServing,
    Statistics,
    StopServing,
    Track,
    UpdatePosition,
    encode,
)
from stretto.communicator.options import CommunicatorOptions
from stretto.communicator.session import StepReport, TrainerPosition
from stretto.communicator.session.rounds import ExchangeRequest, Operation
from stretto.communicator.session.step_comparison import encode as encode_report
from stretto.communicator.shared_memory_path import SharedMemoryRound
from stretto.core import Network, Payload, World
from stretto.core.round import BACKWARD, BucketLayout, RoundResult
from stretto.errors import StrettoError
from stretto.transport.report import Report
from stretto.transport.shared_memory import SharedMemory, SharedMemoryAllReduce

Wait = Callable[[], RoundResult | None]
SCRATCH: Final = 4 << 20
"""Bytes of the memory through which weights, texts and single numbers are exchanged."""
NUMBERS: Final = -1
"""The group of buckets for averages that belong to no model."""
_ENTER_WORLD: Final = "a change of members"
"""The call that is reported for rounds of :meth:`Communicator.enter_world`."""


def _has_ended(result: RoundResult | None) -> bool:
    """Whether the world has ended in the round with this result."""
    return result is not None and (result.world is not None or result.not_in_world)


class Communicator:
    """Requests the exchanges of one agent, and counts their rounds.

    Args:
        channel: leads to the communicator. Given options, a communicator process is started.

    Attributes:
        scratch: :data:`SCRATCH` bytes of shared memory.
        make_step_report: returns what this agent does in a round, from the name of the call that the script is in and a
            hash of what is exchanged.
        batches_trained: returns how many batches this agent has trained.
        after_round: called when this process has waited for a round, or for a bucket of one.
        has_peer_exchanges: agents also exchange between rounds, with some peers or with parameter servers.
        peers_in_step: all agents do so equally often.
        waiting_seconds: how long this process has waited for exchanges.
        waiting_for_numbers: the part of that time in :meth:`average`, which no strategy changes.
        is_waiting: whether it waits for one now.
    """

    def __init__(self, channel: Channel | CommunicatorOptions) -> None:
        self._channel = ProcessChannel(channel) if isinstance(channel, CommunicatorOptions) else channel
        self._connection, self._round_status = Connection(self._channel), self._channel.round_status
        self._common_memory: list[SharedMemory] = []
        self._all_reduce_memory: SharedMemory | None = None
        self._shared_all_reduce: SharedMemoryAllReduce | None = None
        self._shared_memory_round: SharedMemoryRound | None = None
        self._members: tuple[int, ...] = ()
        self._native_groups: set[int] = set()
        self._group_hashes: dict[int, int] = {}
        self._last_round = 0
        self._position = TrainerPosition(0, 0)
        self.make_step_report: Callable[[str, int], StepReport] = StepReport
        self.batches_trained: Callable[[], int] = int
        self.after_round: Callable[[], None] = lambda: None
        self.has_peer_exchanges = False
        self.peers_in_step = False
        self.is_waiting = False
        self.waiting_seconds = 0.0
        self.waiting_for_numbers = 0.0
        self._shared_bytes = 0
        """What a ring would have sent for the all-reduces that were made in shared memory."""
        self.checkpoint_transfers = CheckpointTransfers(self._connection)
        self.scratch = self.allocate(SCRATCH)
        self._numbers = self.allocate(64)
        self.configure_group(NUMBERS, "allreduce", native=self.needs_separate_output)

    @property
    def pid(self) -> int:
        """The process id of the communicator."""
        return self._channel.pid

    @property
    def last_round(self) -> int:
        """The number of the last round that has ended."""
        return self._last_round

    def set_state_provider(self, provider: StateProvider) -> None:
        """Use ``provider`` when an agent that joins needs the state, or when this agent does."""
        self._connection.state_provider = provider

    def set_strategy(self, strategy: str) -> None:
        """Use this strategy from the next round on, and tell it to agents that join."""
        self._connection.ask(SetStrategy(strategy), Acknowledged)

    def allocate(self, nbytes: int) -> Tensor:
        """Allocate zeroed memory (uint8) that is shared with the communicator.

        All agents must allocate the same sizes in the same order.
        """
        memory = self._connection.allocate(nbytes)
        self._common_memory.append(memory)
        if self._shared_all_reduce is not None:
            self._shared_all_reduce.register(self._common_memory, self.pid)
        return memory.bytes[:nbytes]

    def allocate_local(self, nbytes: int) -> Tensor:
        """Allocate such memory on this agent only, in any size and at any time."""
        return self._connection.allocate(nbytes).bytes[:nbytes]

    def map_memory(self, fd: int, nbytes: int) -> Tensor:
        """Return the bytes of an open file, which the communicator maps too."""
        return self._connection.share(SharedMemory(fd, nbytes)).bytes

    @property
    def needs_separate_output(self) -> bool:
        """Whether the output of :meth:`all_reduce` must not be its input."""
        return self._channel.link == "shm"

    def configure_group(
        self,
        group: int,
        strategy: str,
        layouts: Sequence[BucketLayout] = (),
        *,
        native: bool = False,
        reset: bool = False,
    ) -> None:
        """Average the buckets of ``group`` by ``strategy`` from now on.

        Args:
            layouts: what is in each bucket. Without them, buckets are sent uncompressed.
            native: average in shared memory without the communicator, where all agents share memory.
            reset: forget the state of the group's codecs.
        """
        message = ConfigureGroup(group, strategy, tuple(layouts), reset)
        self._connection.send(message)
        self._group_hashes[group] = crc32(encode(message))
        self._native_groups.discard(group)
        if native:
            self._native_groups.add(group)

    def enter_world(self, world: World, rank: int) -> RoundResult | None:
        """Set up all-reduce in shared memory for a new world, if all agents share memory.

        All members call this when the world begins. Returns the result of the round in which the world ended, if it
        ended before the setup was complete.
        """
        self._shared_all_reduce, self._members = None, world.uids
        if not self.needs_separate_output:
            return None
        handle = self._numbers[:24].view(torch.int64)
        own_memory, previous = (
            SharedMemory.create(SharedMemoryAllReduce.nbytes(world.size)) if rank == 0 else None,
            self._all_reduce_memory,
        )
        if own_memory is not None:
            handle.copy_(torch.tensor([os.getpid(), own_memory.fd, own_memory.nbytes], device="cpu"))
        self._all_reduce_memory = own_memory
        result = self._wait_for(self._start_round("broadcast", self._numbers[:24], call=_ENTER_WORLD))
        if previous is not None:
            previous.close()  # all agents have mapped it by now
        if _has_ended(result):
            return result
        error: errors.UsageError | None = None
        try:
            memory = own_memory or SharedMemory.open(*handle.tolist(), keep_descriptor=True)
        except errors.UsageError as e:
            error = e
        else:
            all_reduce = SharedMemoryAllReduce(memory, rank, world.size, self._world_ended)
            all_reduce.register(self._common_memory, self.pid)
            self._connection.send(EnableSharedMemory(os.getpid(), memory.fd, memory.nbytes, rank))
        failed = self._numbers[:8].fill_(error is not None)
        result = self._wait_for(
            self._start_round("choose_first", failed, call=_ENTER_WORLD)
        )  # all have registered, or one of them could not
        if error is None and own_memory is None:
            memory.close()
        if failed.any() and not _has_ended(result):
            # If the agent that created the memory was killed, it does not take part in another round: the world ends.
            result = self._wait_for(self._start_round("broadcast", self._numbers[:8], call=_ENTER_WORLD))
        if _has_ended(result):
            return result
        if error is not None:
            raise error
        self._shared_all_reduce = all_reduce
        return None

    def _world_ended(self) -> bool:
        """Whether to stop waiting for others in shared memory.

        That is so if the world or the communicator has ended, or if agents do different things.
        """
        return (
            self._round_status.frozen
            or not self._channel.is_alive()
            or (self._shared_all_reduce is not None and not self._shared_all_reduce.calls_match)
        )

    # Rounds

    def all_reduce(
        self,
        group: int,
        x: Tensor,
        out: Tensor,
        *,
        index: int = 0,
        count: int = 1,
        barrier: bool = False,
        bucket: int | None = None,
        call: str = BACKWARD,
    ) -> Wait:
        """Start to average ``x`` over all agents into ``out``, and return a function that waits for it.

        Args:
            group: the group of buckets, see :meth:`configure_group`.
            x: a 1-d tensor from :meth:`allocate`; or from :meth:`allocate_local`, unless :attr:`needs_separate_output`.
            out: may be ``x``, unless :attr:`needs_separate_output`.
            index, count: this is the ``index``-th of ``count`` buckets of the round.
            barrier: agents may join in this round.
            bucket: number of the bucket in its group, if that is not ``index``.
            call: what the script has called. The other agents must have called the same.

        Returns:
            A function that waits until ``out`` is complete. For one bucket of the round it returns the round's result.
        """
        bucket = index if bucket is None else bucket
        step_report = b""
        if index == 0:
            step_report, self._shared_memory_round = (
                self._report_step(call, hash((self._group_hashes.get(group, 0), count, bucket, x.numel()))),
                None,
            )
            if (
                self._shared_all_reduce is not None
                and group in self._native_groups
                and self._round_status.start_round(self._last_round + 1, count, barrier)
            ):
                self._shared_memory_round = SharedMemoryRound(
                    self._shared_all_reduce,
                    self._round_status,
                    self._last_round + 1,
                    count,
                    barrier,
                    self._members,
                    self,
                    step_report,
                )
        if self._shared_memory_round is not None:
            wait = self._shared_memory_round.submit(group, index, x, out, bucket)
            self._shared_bytes += 2 * x.nbytes * (len(self._members) - 1) // len(self._members)
        else:
            wait = self.request_all_reduce(
                group, x, out, index=index, count=count, barrier=barrier, bucket=bucket, step_report=step_report
            )
        return lambda: self._measure_wait(wait)

    def request_all_reduce(
        self,
        group: int,
        x: Tensor,
        out: Tensor,
        *,
        index: int,
        count: int,
        barrier: bool,
        bucket: int,
        step_report: bytes,
    ) -> Wait:
        """Do the same as :meth:`all_reduce`, always through the communicator."""
        in_place = out.data_ptr() == x.data_ptr()  # (there may be two tensors of the same memory)
        output = None if in_place else self._connection.find(out)
        number = self._request(
            "all_reduce",
            x,
            output=output,
            group=group,
            index=index,
            count=count,
            barrier=barrier,
            bucket=bucket,
            step_report=step_report,
        )

        def wait() -> RoundResult | None:
            result = self._wait_for(number)
            if not in_place and output is None:
                out.copy_(x)
            return result

        return wait

    def finish_round(self, round: int) -> None:
        """Note that this process has finished the round."""
        self._last_round = round

    def round_counts(self, round: int) -> bool:
        """Whether the communicator knew that this process had finished the round when the world ended."""
        return self._connection.ask(CheckRound(round), RoundChecked).yes

    def is_alive(self) -> bool:
        """Whether the communicator process is running."""
        return self._channel.is_alive()

    @property
    def agent_waiting_to_join(self) -> bool:
        """Whether an agent waits to join at the next barrier."""
        return self._round_status.agent_waiting_to_join

    @property
    def keeps_others_waiting(self) -> bool:
        """Whether another agent has begun a round that this one has not."""
        return self._round_status.latest_round_of_run > self._position.round

    def _start_round(self, operation: Operation, x: Tensor, call: str, **fields: Any) -> int:
        """Request a round that has one exchange."""
        content = x.numpy().tobytes() if operation == "check_equal" else f"{operation} {x.nbytes}".encode()
        return self._request(operation, x, step_report=self._report_step(call, request_hash=crc32(content)), **fields)

    def _request(self, operation: Operation, x: Tensor, **fields: Any) -> int:
        number = self._connection.next_number()
        self._connection.send(
            ExchangeRequest(number, operation, self._connection.locate(x), round=self._last_round + 1, **fields)
        )
        return number

    def _wait_for(self, number: int) -> RoundResult | None:
        """Wait until the request with this number is done, and return the result of its round."""
        self.is_waiting = True
        try:
            result = self._connection.wait_for(number)
        finally:
            self.is_waiting = False
        if result is not None and not result.not_in_world:
            self._last_round = result.round
        return result

    def _measure_wait(self, wait: Wait) -> RoundResult | None:
        begin, self.is_waiting = time.perf_counter(), True
        try:
            result = wait()
        finally:
            self.is_waiting = False
            self.waiting_seconds += time.perf_counter() - begin
        self.after_round()
        return result

    def _report_step(self, call: str, exchange_hash: int = 0, request_hash: int = 0) -> bytes:
        """Return the report of what this agent does in the round that begins, encoded."""
        self._connection.before_round(self._last_round)
        before, self._position = self._position, TrainerPosition(self._last_round + 1, 0)
        if self.has_peer_exchanges and call != BACKWARD and (self.peers_in_step or not before.peer_exchanges):
            self._connection.send(
                UpdatePosition(
                    TrainerPosition(
                        max(before.round, self._last_round), before.peer_exchanges, call, self.batches_trained()
                    )
                )
            )
        report = self.make_step_report(call, exchange_hash)
        step_report = encode_report(replace(report, request_hash=request_hash) if request_hash else report)
        if self._shared_all_reduce is not None:
            self._shared_all_reduce.announce_call(
                self._last_round + 1, int.from_bytes(blake2b(step_report, digest_size=8).digest(), signed=True)
            )
        return step_report

    # Rounds between two steps. All agents make the same ones.

    def run_round(self, operation: Operation, x: Tensor, call: str, **fields: Any) -> RoundResult | None:
        """Carry out a round with one operation on ``x``, which is in :attr:`scratch`, and return its result."""
        result = self._wait_for(self._start_round(operation, x, call, **fields))
        self.after_round()
        return self._report_changes(result)

    def average(self, x: Tensor, mean: Tensor, call: str) -> RoundResult | None:
        """Average ``x`` over all agents into ``mean``. Both are in memory that the communicator shares."""
        before, result = self.waiting_seconds, self.all_reduce(NUMBERS, x, mean, call=call)()
        self.waiting_for_numbers += self.waiting_seconds - before
        return self._report_changes(result)

    def measure_network(self) -> Network:
        """Measure the network between the agents, and return what they agree on."""
        x = self._numbers[32:48].view(torch.float64)
        self.run_round("measure_network", x, "prepare()")
        return Network(*x.tolist())

    def set_network(self, network: Network) -> None:
        """Use an earlier measurement of the network. All agents call this with the same values."""
        x = self._numbers[32:48].view(torch.float64)
        x.copy_(torch.tensor([network.delay, network.rate], dtype=torch.float64, device="cpu"))
        self.run_round("set_network", x, "a checkpoint")

    def _report_changes(self, result: RoundResult | None) -> RoundResult | None:
        if result is not None and result.world is not None and self._connection.state_provider is not None:
            self._connection.state_provider.on_members_changed(result)
        return result

    # With some peers, or with parameter servers

    def average_with_peers(self, group: int, x: Tensor, *, bucket: int, clock: int) -> Callable[[], bool]:
        """Start to average ``x`` with some peers, in place; ``clock`` is the same for all who take part.

        Returns:
            A function that waits for it and returns whether it succeeded. If it did not, ``x`` is unchanged.
        """
        if clock > 0 and bucket == 0:
            self._count_peer_exchange()
        number = self._request("average_with_peers", x, group=group, bucket=bucket, clock=clock)
        return lambda: self._measure_wait(lambda: self._wait_for(number)) is None

    def start_serving(
        self, spec: bytes, layouts: Sequence[BucketLayout], values: Sequence[Tensor], *, already_serving: bool = False
    ) -> None:
        """Let parameter servers hold the parameters.

        Args:
            spec: a packed :class:`~stretto.parameter_server.placement.ModelSpec`.
            values: where the values of each bucket are written, in memory from :meth:`allocate`.
            already_serving: the servers hold them already. Otherwise all agents call this after the same round.
        """
        locations = tuple(self._connection.locate(x) for x in values)
        self._connection.send(StartServing(spec, tuple(layouts), locations, 0 if already_serving else self._last_round))

    def stop_serving(self) -> None:
        """Let parameter servers forget the parameters. All agents call this at the same point."""
        self._connection.send(StopServing())

    def push(
        self, weights: Sequence[float], lease: int, hyper: tuple[float, ...], parts: Sequence[Payload]
    ) -> Callable[[], bool]:
        """Start to push gradients to the parameter servers.

        Args:
            parts: for each bucket its elements or, for a sparse embedding, the rows and their elements.

        Returns:
            A function that waits for the new values and returns whether the servers were reached.
        """
        self._count_peer_exchange()
        number = self._connection.next_number()
        locations = tuple(tuple(self._connection.locate(x) for x in tensors) for tensors in parts)
        self._connection.send(Push(number, tuple(weights), lease, hyper, locations))
        return lambda: self._measure_wait(lambda: self._wait_for(number)) is None

    def ask_servers(self, operation: str, x: Tensor, clock: int = 0) -> Callable[[], bool]:
        """Start a request to the parameter servers; the result is as that of :meth:`push`."""
        number = self._connection.next_number()
        self._connection.send(AskServers(number, operation, self._connection.locate(x), clock))
        return lambda: self._measure_wait(lambda: self._wait_for(number)) is None

    def _count_peer_exchange(self) -> None:
        """Tell the communicator that this agent has gone on, so that nobody waits for it in an earlier call."""
        if self.has_peer_exchanges:
            self._position = TrainerPosition(
                max(self._position.round, self._last_round), self._position.peer_exchanges + 1
            )
            self._connection.send(UpdatePosition(self._position))

    # For the ranks of stretto join

    def open_port(self, number: int, memory: Tensor, *, is_local: bool) -> Any:
        """Return the socket on which a rank has the bytes of ``memory`` moved, which is from :meth:`map_memory`."""
        return self._channel.open_port(OpenPort(number, self._connection.locate(memory), is_local))

    def revoke_plan(self, plan: int, labels: Sequence[int]) -> None:
        self._connection.send(RevokePlan(plan, tuple(labels)))

    # State of the communicator

    def codec_state(self) -> Tensor:
        """Return the state of the codecs, packed (uint8). Call this between two rounds."""
        response = self._connection.ask(GetCodecState(), CodecState)
        memory = self._channel.open_memory(response.fd, response.nbytes)
        state = memory.bytes[: response.nbytes].clone()
        memory.free_pages()
        return state

    def load_codec_state(self, parts: Tensor, scale: float) -> None:
        """Load a packed list of codec states, of one agent or several.

        Args:
            scale: how many agents there are now for each agent whose state is in ``parts``.

        Raises:
            DataError: the state does not fit the strategy or the model.
        """
        response = self._connection.ask(LoadCodecState(self._connection.copy_state(parts), scale), CodecStateLoaded)
        if response.why:
            raise errors.DataError(response.why)

    def statistics(self) -> Report:
        """Return what the communicator has counted so far."""
        return self._connection.ask(GetStatistics(), Statistics).report

    def count_shared_bytes(self) -> int:
        """Return the payload of all-reduces and of parameter servers that has passed through shared memory."""
        return self._shared_bytes + self._connection.ask(GetStatistics(), Statistics).shared_bytes

    def keep_setup_record(self, data: bytes) -> None:
        """Keep these bytes for agents that start later."""
        self._connection.send(KeepSetupRecord(data))

    def fetch_setup_record(self) -> bytes:
        """Return the bytes that the other agents keep; empty if none of them answers."""
        return self._connection.ask(FetchSetupRecord(), SetupRecordFetched).data

    def track(self, line: bytes) -> None:
        """Pass a line of the event log on to the trackers, without waiting."""
        self._channel.send(Track(line))

    def report_unsynchronized_call(self, call: str) -> None:
        """Tell all agents that this one ends with an error, because it made a call for which agents must be in step."""
        self._connection.send(
            UpdatePosition(
                TrainerPosition(
                    self._position.round,
                    self._position.peer_exchanges,
                    call,
                    self.batches_trained(),
                    unsynchronized=True,
                )
            )
        )
        with contextlib.suppress(StrettoError):
            self._wait_for(self._start_round("all_reduce", self.scratch[:8].view(torch.float64), call, group=NUMBERS))

    def close(self, *, failed: bool = False, finished: bool = False) -> None:
        """Leave the run, and end the communicator process.

        Args:
            failed: the others treat this agent as lost.
            finished: the training loop of this agent has ended.
        """
        self._channel.close(None if failed else Leave(finished))
