"""Connects the synchronizer of one ``prepare()`` call to the step and to the other agents."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from torch import Tensor

from stretto.core import Payload
from stretto.core.round import RoundResult
from stretto.training.blocking import Blocking
from stretto.training.buckets.bucket import Bucket, Requests
from stretto.training.gradients.delayed import DelayedGradientSynchronizer
from stretto.training.interface import BucketExchange
from stretto.training.lost_graphs import refuse_second_derivatives
from stretto.training.peers import Peers
from stretto.training.prepared_models import PreparedModels
from stretto.training.step import Step


class Exchanges:
    """Implements ``GradientCommunication`` and ``Communication`` of :mod:`stretto.training.interface`."""

    def __init__(self, step: Step, peers: Peers, prepared: PreparedModels) -> None:
        self._step, self._peers, self._prepared = step, peers, prepared

    # Gradients, during the backward pass

    def requests(self) -> Requests:
        return self._step.requests()._replace(parameters_changed=self._prepared.models.changed)

    def all_reduce_bucket(self, index: int, count: int, bucket: Bucket) -> Callable[[], RoundResult | None]:
        return self._step.send_bucket(self._prepared, index, count, bucket)

    def on_gradients_averaged(self, result: RoundResult, requests: Requests) -> None:
        self._step.on_gradients_averaged(result, requests)

    def on_gradients_set(self) -> None:
        self._step.after_backward(self._prepared)
        refuse_second_derivatives(self._prepared.models.exchanged.values())

    def find_tensors(self) -> list[Tensor]:
        return self._step.guesses.find_tensors()

    # Delayed gradients, weights, and parameter servers

    def exchange_delayed(self, synchronizer: DelayedGradientSynchronizer) -> None:
        """Runs at the end of each backward pass if gradients are applied one step late."""
        self._step.on_gradients_sent(self._prepared)
        self._step.run(synchronizer.exchange())
        refuse_second_derivatives(self._prepared.models.exchanged.values())

    def all_reduce(self, exchanges: Sequence[BucketExchange], *, barrier: bool) -> Awaitable[RoundResult]:
        check, synchronizer = self._prepared.nonfinite_check, self._prepared.synchronizer
        gradients = [exchange.bucket for exchange in exchanges[1:]] if synchronizer.averages_gradients else []
        for index in gradients:
            check.before_send(index, synchronizer.buckets[index])
        wait = self._peers.all_reduce(self._prepared.index, exchanges, barrier=barrier)

        def wait_and_check() -> RoundResult:
            result = wait()
            if result.others_finished:
                self._step.on_others_finished()
            for index in gradients:
                check.after_receive(index, synchronizer.buckets[index])
            return result

        return Blocking(wait_and_check)

    def average_with_peers(self, bucket: int, x: Tensor, clock: int) -> Awaitable[bool]:
        return Blocking(self._peers.average_with_peers(self._prepared.index, bucket, x, clock))

    def push(
        self, weights: Sequence[float], lease: int, hyper: tuple[float, ...], parts: Sequence[Payload]
    ) -> Awaitable[bool]:
        return Blocking(self._peers.push(weights, lease, hyper, parts))

    def ask_servers(self, operation: str, x: Tensor, clock: int = 0) -> Awaitable[bool]:
        return Blocking(self._peers.ask_servers(operation, x, clock))
