"""Connects synchronizers to the communicator process.

Synchronizers are written as coroutines (:mod:`stretto.training`), so that the simulator can run them in
virtual time. In a real training process there is nothing else to do while an exchange runs. So everything they await
here blocks until it is done, and :func:`run_blocking` runs a coroutine to its end in one go.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Generator, Sequence
from typing import Any, Generic, Protocol, TypeVar

import torch
from torch import Tensor

from stretto.communicator import Communicator
from stretto.core import Payload, World
from stretto.core.round import RoundResult
from stretto.errors import NonFinite
from stretto.training.buckets.bucket import Requests
from stretto.training.interface import BucketExchange, ServerProgress, TrainingProgress

T = TypeVar("T")


class AgentProgress(TrainingProgress, ServerProgress, Protocol):
    """How far the training is and who takes part; implemented by :class:`stretto.agent.progress.Progress`."""

    @property
    def world(self) -> World: ...
    @property
    def members(self) -> tuple[int, ...]: ...
    @property
    def steps(self) -> int: ...
    def run_exchange(self, work: Coroutine[Any, Any, None]) -> None: ...
    def on_gradients_exchanged(self, result: RoundResult, requests: Requests, *, first: bool) -> None: ...
    def on_others_finished(self) -> None: ...


class CommunicatorAdapter:
    """Sends the exchanges of one ``prepare()`` call to the communicator process. An agent alone gets its own values
    back.

    Implements :class:`stretto.training.interface.Communication`, and the same for parameter servers.

    Args:
        group: the index of the ``prepare()`` call.
    """

    def __init__(self, progress: AgentProgress, communicator: Communicator | None, group: int) -> None:
        self._progress, self._communicator, self._group = progress, communicator, group

    def all_reduce(self, exchanges: Sequence[BucketExchange], *, barrier: bool) -> Awaitable[RoundResult]:
        communicator = self._communicator
        if communicator is None:
            for exchange in exchanges:
                if exchange.mean is not exchange.flat:
                    exchange.mean.copy_(exchange.flat)
            return _Immediate(lambda: RoundResult(0, self._progress.members))
        waits = [
            communicator.all_reduce(
                self._group,
                exchange.flat,
                exchange.mean,
                index=i,
                count=len(exchanges),
                barrier=barrier,
                bucket=exchange.bucket,
            )
            for i, exchange in enumerate(exchanges)
        ]
        return _Immediate(lambda: self._wait_for_result(waits))

    def average_with_peers(self, bucket: int, x: Tensor, clock: int) -> Awaitable[bool]:
        if self._communicator is None:
            return _Immediate(lambda: False)
        return _Immediate(self._communicator.average_with_peers(self._group, x, bucket=bucket, clock=clock))

    # Parameter servers

    def push(
        self, weights: Sequence[float], lease: int, hyper: tuple[float, ...], parts: Sequence[Payload]
    ) -> Awaitable[bool]:
        assert self._communicator is not None
        return _Immediate(self._communicator.push(weights, lease, hyper, parts))

    def ask_servers(self, operation: str, x: Tensor, clock: int = 0) -> Awaitable[bool]:
        assert self._communicator is not None
        return _Immediate(self._communicator.ask_servers(operation, x, clock))

    def _wait_for_result(self, waits: Sequence[Callable[[], RoundResult | None]]) -> RoundResult:
        """Wait for all buckets. One of them returns the result of the exchange round."""
        results = [with_step_number(self._progress.steps, wait) for wait in waits]
        result = next(result for result in results if result is not None)
        if result.others_finished:
            self._progress.on_others_finished()
        return result


class _Immediate(Generic[T]):
    """An awaitable that blocks instead of suspending the coroutine."""

    def __init__(self, wait: Callable[[], T]) -> None:
        self._wait = wait

    def __await__(self) -> Generator[None, None, T]:
        yield from ()
        return self._wait()


def with_step_number(steps: int, wait: Callable[[], T]) -> T:
    """Return ``wait()``. If it raises NonFinite, add the number of the step to the message."""
    try:
        return wait()
    except NonFinite as e:
        raise NonFinite(f"step {steps + 1}: {e}") from None


def run_blocking(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to its end, with gradients off.

    It may only await objects that block, such as those of :class:`CommunicatorAdapter`.
    """
    try:
        with torch.no_grad():
            coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise RuntimeError("run_blocking(): the coroutine awaits something that does not block")
