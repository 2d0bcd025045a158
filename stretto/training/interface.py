"""What a synchronizer needs from the communication side, and the status that is sent with each exchange.

Before the buckets of an exchange, each agent sends a few numbers: its *status*. It says that the agent takes part,
whether its weights are finite, and what it requests of the others
(:class:`stretto.training.buckets.bucket.Requests`). From the mean of these numbers every agent learns in the
same exchange whether any agent has diverged or has a request.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

import torch
from torch import Tensor

from stretto.core import Payload
from stretto.core.round import RoundResult
from stretto.training.buckets.bucket import NO_REQUESTS, Bucket, BucketOptions, Requests


class Accumulation(NamedTuple):
    """What a status says about gradient accumulation over several batches. In the mean: what any agent says.

    Attributes:
        is_used: the script has accumulated gradients at some time.
        is_open: the script has accumulated gradients for an optimizer step that is still to come.
    """

    is_used: bool = False
    is_open: bool = False


NO_ACCUMULATION: Final = Accumulation()
_COUNT_BITS: Final = 20
_REQUESTS_END: Final = 2 + len(NO_REQUESTS)
_FLAGS_NUMEL: Final = _REQUESTS_END + len(NO_ACCUMULATION)
STATUS_NUMEL: Final = _FLAGS_NUMEL + _COUNT_BITS
"""Elements of a status: 1 for taking part, 1 if weights are not finite, the requests, the accumulation, and counts."""


@dataclass(frozen=True, slots=True)
class BucketExchange:
    """One bucket of an exchange.

    Attributes:
        bucket: its index among the buckets of the synchronizer.
        flat: what is sent.
        mean: where the mean over agents is written.
    """

    bucket: int
    flat: Tensor
    mean: Tensor


class Progress(Protocol):
    """What a synchronizer asks and tells its own agent: :class:`stretto.training.step.Step`, or that of a forecast."""

    @property
    def rank(self) -> int:
        """The rank of this agent now."""
        ...

    @property
    def size(self) -> int:
        """The number of agents now."""
        ...

    @property
    def batches_drawn(self) -> int | None:
        """How many batches each agent has drawn so far, or None if ``agent.shard()`` is not used."""
        ...

    @property
    def last_batch_drawn(self) -> bool:
        """Whether the batch that was drawn last is the last one, as far as that is known."""
        ...

    @property
    def is_within_step(self) -> bool:
        """Whether the script has accumulated gradients for an optimizer step that is still to come."""
        ...

    @property
    def open_batches(self) -> int:
        """How many of the last batches belong to an optimizer step that is still to come."""
        ...

    @property
    def switch_pending(self) -> bool:
        """Whether all agents know that the strategy is to be changed.

        Then the next exchange must leave all agents with equal weights, and no exchange in progress.
        """
        ...

    @property
    def saves_checkpoints(self) -> bool:
        """Whether this run writes checkpoints."""
        ...

    def requests(self) -> Requests:
        """Return what this agent requests of the others now."""
        ...

    def on_local_gradient(self) -> None:
        """With local steps: backward has reached a parameter."""
        ...

    def on_weights_exchanged(self, result: RoundResult, requests: Requests, *, pending: int) -> None:
        """An exchange has ended: all batches drawn before are trained, except the last ``pending`` ones."""
        ...

    def on_members_changed(self, result: RoundResult) -> None:
        """An exchange round has ended that is no full synchronization. The members may have changed."""
        ...

    def on_own_step_sent(self) -> None:
        """A step of this agent has ended, and no exchange round will list this agent as its contributor."""
        ...

    def on_servers_stopped(self, result: RoundResult, status: bytes, requests: Requests) -> None:
        """All agents are synchronized.

        Args:
            status: which samples are trained (:class:`stretto.training.served.TrainingStatus`, as JSON).
        """
        ...


class Communication(Protocol):
    """How a synchronizer reaches other agents and servers: :class:`stretto.training.exchanges.Exchanges`."""

    def all_reduce(self, exchanges: Sequence[BucketExchange], *, barrier: bool) -> Awaitable[RoundResult]:
        """Start to average these buckets over all agents. Await the result to wait for the means.

        Args:
            barrier: whether waiting agents may join with this exchange round.
        """
        ...

    def average_with_peers(self, bucket: int, x: Tensor, clock: int) -> Awaitable[bool]:
        """Start to average ``x`` in place with some of the agents. Await the result to learn whether that succeeded."""
        ...

    def push(
        self, weights: Sequence[float], lease: int, hyper: tuple[float, ...], parts: Sequence[Payload]
    ) -> Awaitable[bool]:
        """Start to push. Await the result to wait for the new values; it is False if no server can be reached.

        See :meth:`stretto.parameter_server.client.Client.push`.
        """
        ...

    def ask_servers(self, operation: str, x: Tensor, clock: int = 0) -> Awaitable[bool]:
        """Start a request to the servers. Await the result to wait for the answer, which is written to ``x``.

        It is False if no server can be reached. See :meth:`stretto.communicator.session.Session.ask_servers`.
        """
        ...


class GradientCommunication(Protocol):
    """How gradients are averaged during backward: one bucket at a time, without a separate status."""

    def requests(self) -> Requests:
        """Return what this agent requests of the others now."""
        ...

    def all_reduce_bucket(self, index: int, count: int, bucket: Bucket) -> Callable[[], RoundResult | None]:
        """Start to average one of the ``count`` buckets of an exchange, and return a function that waits for the mean.

        All buckets of an exchange are started in order. One of the functions returns the result of the exchange.
        """
        ...

    def on_gradients_averaged(self, result: RoundResult, requests: Requests) -> None:
        """All means have arrived, and are about to be used. ``requests``: what any agent requests."""
        ...

    def on_gradients_set(self) -> None:
        """``.grad`` of all parameters is set to the mean, and backward is about to end."""
        ...

    def find_tensors(self) -> list[Tensor]:
        """Return all tensors of the process. It is called once, if the script has kept a view of a gradient."""
        ...


def status_tensors(options: BucketOptions) -> tuple[Tensor, Tensor]:
    """Allocate the tensors for this agent's status and for the mean of all, in separate cache lines."""
    memory = options.allocate(4 * 32 * STATUS_NUMEL).view(torch.float32)
    own = memory[:STATUS_NUMEL]
    return own, memory[-STATUS_NUMEL:] if options.separate_mean else own


def write_status(
    status: Tensor,
    requests: Requests,
    *,
    diverged: bool = False,
    accumulation: Accumulation = NO_ACCUMULATION,
    counts: Sequence[int] = (),
) -> None:
    """Write this agent's status. ``diverged``: its weights are not finite. ``counts``: see :func:`read_counts`."""
    padding = [0] * (_COUNT_BITS - len(counts))
    status.copy_(torch.tensor([1.0, diverged, *requests, *accumulation, *counts, *padding], device="cpu"))


def read_status(mean: Tensor) -> tuple[Requests, bool]:
    """Return what any agent requests, and whether any agent has diverged."""
    _, diverged, *requests = (mean[:_REQUESTS_END] > 0).tolist()
    return Requests(*requests), diverged


def read_accumulation(mean: Tensor) -> Accumulation:
    """Return what any agent says about gradient accumulation."""
    return Accumulation(*(mean[_REQUESTS_END:_FLAGS_NUMEL] > 0).tolist())


def read_counts(mean: Tensor) -> list[float]:
    """Return the means of the ``counts`` that the agents have written."""
    return mean[_FLAGS_NUMEL:].tolist()


def to_bits(count: int) -> list[int]:
    """Return a number as ``counts``, for :func:`read_upper_bound`."""
    return [min(count, (1 << _COUNT_BITS) - 1) >> bit & 1 for bit in range(_COUNT_BITS)]


def read_upper_bound(mean: Tensor) -> int:
    """Return the number that all agents wrote with :func:`to_bits`. If they differ, it is at least the largest."""
    return sum(1 << bit for bit, share in enumerate(read_counts(mean)) if share > 0)
