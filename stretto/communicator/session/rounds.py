"""Exchange rounds: the requests they consist of, their state, and the numbers of their exchanges.

A round is one collective of the training processes. It has one exchange for each bucket, and lasts from the first
request until every agent has all results.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal, cast

import msgspec
from torch import Tensor

from stretto.communicator.session.bucket_codecs import BucketMean
from stretto.errors import Disagreement

type Operation = Literal[
    "all_reduce",
    "broadcast",
    "check_equal",
    "choose_first",
    "gather",
    "probe",
    "measure_network",
    "set_network",
    "average_with_peers",
]
type Cancel = Callable[[], None]
type Result = Tensor | BucketMean

NUMBERS_PER_ROUND = 1 << 15
"""Exchange numbers reserved for each round; the lower half is for its buckets."""
_CALL = 1 << 13
"""Added to the number of an exchange that is not of the training."""
_CONFIRMATION = _CALL - 1
_RESEND = 1 << 14
_STATE = _RESEND + 1
_PEERS = 1 << 39
"""The first number of exchanges that belong to no round."""
_PARTITIONS = 3 << 38
_PLANS = 7 << 37
_LAST = (1 << 40) - 1
_ROUND_PERIOD, _CLOCK_PERIOD = _PEERS // NUMBERS_PER_ROUND, (_PARTITIONS - _PEERS) // NUMBERS_PER_ROUND
"""Numbers of rounds and of clocks repeat after this number; the exchanges that had them before ended long ago."""


class ExchangeRequest[T](msgspec.Struct, tag=True, frozen=True):
    """A request of the training process to exchange one tensor.

    The training process sends it with the location of the tensor in shared memory; the session gets the tensor itself
    (:meth:`with_tensors`), and writes the result into it, or into ``output``.

    Attributes:
        number: identifies the request in its response.
        operation: what to do with the tensor.
        tensor: the input, which the result replaces if there is no ``output``.
        output: where the result is written, with the size of ``tensor``; for ``all_reduce`` only. All agents have one,
            or none has.
        group: the group of buckets that it belongs to.
        index, count: this is the ``index``-th of ``count`` buckets of the round.
        barrier: the round is the first one since a batch was drawn, so agents may join in it.
        subject: what ``check_equal`` compares, for its error message.
        required_to_join: an agent that joins later must have the same text.
        part: for ``gather``, the number of elements that each agent gives. Its own come first in the tensor.
            For ``probe``, the bytes.
        round: the number of the round, which counts those that the training process did itself in shared memory.
        bucket: number of the bucket in its group.
        clock: for ``average_with_peers``, which belongs to no round: the same for all agents that take part. It comes
            after all rounds before ``round``.
        step_report: what this agent does in the round (:mod:`stretto.communicator.session.step_comparison`), sent with
            the first bucket. Either all agents send one or none does.
    """

    number: int
    operation: Operation
    tensor: T
    output: T | None = None
    group: int = 0
    index: int = 0
    count: int = 1
    barrier: bool = False
    subject: str = ""
    required_to_join: bool = False
    part: int = 0
    round: int = 0
    bucket: int = 0
    clock: int = 0
    step_report: bytes = b""

    def with_tensors(self, open_tensor: Callable[[T], Tensor]) -> ExchangeRequest[Tensor]:
        """Return the same request for the tensors at its locations."""
        output = None if self.output is None else open_tensor(self.output)
        return cast(
            "ExchangeRequest[Tensor]", msgspec.structs.replace(self, tensor=open_tensor(self.tensor), output=output)
        )

    @property
    def destination(self) -> T:
        """Where the result is written."""
        return self.tensor if self.output is None else self.output

    @property
    def is_training(self) -> bool:
        """Whether gradients or weights of a model are exchanged, and not what the script asks for between two steps."""
        return self.operation == "all_reduce" and self.group >= 0

    @property
    def text(self: ExchangeRequest[Tensor]) -> str:
        """The text that the tensor (uint8) contains."""
        return bytes(self.tensor.numpy()).decode()


@dataclass(frozen=True, slots=True)
class TrainerProgress:
    """How far the training process is with the rounds that it does itself in shared memory.

    Attributes:
        round: the lowest round that it has not finished.
        begun: it has begun this round.
        count: number of buckets of the round.
        barrier: agents may join in the round.
        finished: all agents have done their part, so the results can be read.
    """

    round: int
    begun: bool
    count: int
    barrier: bool
    finished: bool


@dataclass(frozen=True, slots=True)
class Contributors:
    """The uids of agents whose gradients are in a round, and how many agents took part in its exchanges."""

    uids: tuple[int, ...]
    size: int


@dataclass(slots=True)
class Round:
    """A round in progress.

    Attributes:
        number: number of the round.
        count: number of its buckets.
        barrier: agents may join in this round.
        requests, results, running: requests, results and cancel functions of running exchanges, by bucket.
        completed_by: who contributed, if the round was completed in an earlier world.
        snapshot_requested: the training process was asked for its state, which joining agents need.
        in_shared_memory: the training process began the round itself, in shared memory.
        disagreement: an error that says how agents differ; some may not have received it yet.
        left_behind: the others have ended their loops over the data, and do not take part.
        comparing: the neighbors have not confirmed yet that they do the same.
        holds_back: this agent is a newcomer, and sends nothing until it knows that it does the same as the others.
        waits_for_others: whether this agent waits until all agents have all results, since it holds no copy that it
            could send to one that lacks them; None until its own results are here.
    """

    number: int
    count: int
    barrier: bool
    requests: dict[int, ExchangeRequest[Tensor]] = field(default_factory=dict)
    results: dict[int, Result] = field(default_factory=dict)
    running: dict[int, Cancel] = field(default_factory=dict)
    completed_by: Contributors | None = None
    snapshot_requested: bool = False
    in_shared_memory: bool = False
    disagreement: Disagreement | None = None
    left_behind: bool = False
    comparing: bool = False
    holds_back: bool = False
    waits_for_others: bool | None = None

    @property
    def all_requested(self) -> bool:
        """Whether all buckets were requested, so that the training process waits."""
        return len(self.requests) == self.count

    @property
    def all_finished(self) -> bool:
        return len(self.results) == self.count

    @property
    def finished_buckets(self) -> bytes:
        """One byte for each bucket: 1 if its result is here."""
        return bytes(bucket in self.results for bucket in range(self.count))

    def cancel(self) -> None:
        for cancel in self.running.values():
            cancel()
        self.running.clear()
        self.comparing, self.holds_back, self.waits_for_others = False, False, None

    def lies_in_output(self, bucket: int) -> bool:
        """Whether the result of a bucket is where the training process reads it, which may then change it."""
        request = self.requests.get(bucket)
        output, result = None if request is None else request.output, self.results[bucket]
        return output is not None and isinstance(result, Tensor) and output.data_ptr() == result.data_ptr()

    def copy_outputs(self) -> None:
        """Copy results that lie in outputs, so that they can be sent after the training process has got them."""
        for bucket, result in self.results.items():
            if isinstance(result, Tensor) and self.lies_in_output(bucket):
                self.results[bucket] = result.clone()


def write_result(result: Result, destination: Tensor) -> None:
    """Write a result where the training process reads it, unless it is there."""
    if isinstance(result, BucketMean):
        result.write_to(destination)
    elif result.data_ptr() != destination.data_ptr():
        destination.copy_(result)


def exchange_number(number: int, bucket: int, *, training: bool = True) -> int:
    """Return the number of a bucket's exchange.

    ``training``: see :attr:`ExchangeRequest.is_training`. An agent that trains and one that has called ``agent.mean()``
    never exchange with each other, so that neither can finish the round.
    """
    return number % _ROUND_PERIOD * NUMBERS_PER_ROUND + bucket + (0 if training else _CALL)


def confirmation_number(number: int) -> int:
    """All agents wait for each other here until all have all results of the round."""
    return exchange_number(number, _CONFIRMATION)


def resend_number(number: int) -> int:
    return number % _ROUND_PERIOD * NUMBERS_PER_ROUND + _RESEND


def peer_averaging_number(clock: int, part: int) -> int:
    return _PEERS + clock % _CLOCK_PERIOD * NUMBERS_PER_ROUND + part


def shutdown_number() -> int:
    """All agents that leave exchange this with each other."""
    return _LAST


def comparison_number() -> int:
    """Neighbors exchange their step reports here."""
    return _LAST - 1


def disagreement_number() -> int:
    """All agents agree here on the text that says how they differ."""
    return _LAST - 2


def missed_calls_number() -> int:
    """An agent that waits for all others tells its neighbors here."""
    return _LAST - 3


def finished_agents_number() -> int:
    """An agent that has finished tells those that have returned here."""
    return _LAST - 4


def checkpoint_transfer_number() -> int:
    """Agents send their own states here to those that write checkpoints."""
    return _LAST - 5


def revocation_number() -> int:
    """Members of a plan for all-reduces tell each other here that it has ended."""
    return _LAST - 6


def plan_number(plan: int) -> int:
    """The all-reduces that ranks make by one plan."""
    return _PLANS + plan


def placement_number() -> int:
    """All members agree here on who holds which partition."""
    return _PARTITIONS


def partition_number(partition: int) -> int:
    """Requests for one partition of the parameter server."""
    return _PARTITIONS + 1 + partition


def peer_answers_number(synchronized_at: int, part: int) -> int:
    """Requests to agents that answer peers at any time, since the full synchronization in round ``since``."""
    return _PEERS + synchronized_at % _CLOCK_PERIOD * NUMBERS_PER_ROUND + _RESEND + part


def state_transfer_number(number: int, rank: int) -> int:
    return number % _ROUND_PERIOD * NUMBERS_PER_ROUND + _STATE + rank % (NUMBERS_PER_ROUND - _STATE)
