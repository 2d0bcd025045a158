"""What a session asks of parameter servers. :mod:`stretto.parameter_server.session.server_traffic` provides it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from torch import Tensor

from stretto.codecs.metered import CodecMeter
from stretto.communicator.session.interfaces import ResultReceiver, SessionContext
from stretto.core import Payload, World
from stretto.core.round import BucketLayout
from stretto.errors import StrettoError


class Traffic(Protocol):
    """One process's traffic with parameter servers, as far as every session must keep it informed."""

    @property
    def is_waiting(self) -> bool:
        """Whether a request of this agent has no answer yet."""
        ...

    def enter_world(self, world: World, rank: int) -> None: ...
    def leave_world(self) -> None: ...
    def removed_from_view(self) -> None: ...
    def fail(self, error: StrettoError) -> None: ...
    def state_dict(self) -> dict[str, Any]: ...
    def load_state_dicts(self, states: Sequence[Mapping[str, Any]], scale: float) -> None: ...

    def hand_over(self, on_handed_over: Callable[[], object]) -> None:
        """Let others hold the partitions of this process, and then call ``on_handed_over()``."""
        ...


class ServedTraffic(Traffic, Protocol):
    """The traffic of an agent whose strategy uses servers, or has used them."""

    def start_serving(
        self, spec: bytes, layouts: Sequence[BucketLayout], values: Sequence[Tensor], start_round: int = 0
    ) -> None: ...
    def stop_serving(self) -> None: ...
    def push(
        self, number: int, weights: Sequence[float], lease: int, hyper: tuple[float, ...], parts: Sequence[Payload]
    ) -> None: ...
    def ask_servers(self, number: int, operation: str, tensor: Tensor, clock: int = 0) -> None: ...


type CreateTraffic = Callable[
    [int, SessionContext, ResultReceiver, CodecMeter, Callable[[StrettoError], None]], ServedTraffic
]
"""Takes the uid of the process, its context, its trainer, the meter of its codecs, and what to call when all fails."""


class NoTraffic:
    """The :class:`Traffic` until a strategy uses servers. It only remembers the worlds of this process."""

    is_waiting = False

    def __init__(self) -> None:
        self._joined: tuple[World, int] | None = None
        self._latest: tuple[World, int] | None = None
        self._has_ended = False

    def tell_worlds(self, traffic: Traffic) -> None:
        """Tell the traffic that replaces this one in which world this process has joined, and in which it was last."""
        if self._joined is None or self._latest is None:
            return
        traffic.enter_world(*self._joined)
        traffic.leave_world()
        traffic.enter_world(*self._latest)
        if self._has_ended:
            traffic.leave_world()

    def enter_world(self, world: World, rank: int) -> None:
        self._latest, self._has_ended = (world, rank), False
        self._joined = self._joined or self._latest

    def leave_world(self) -> None:
        self._has_ended = True

    def removed_from_view(self) -> None:
        self._joined = self._latest = None

    def fail(self, error: StrettoError) -> None:
        """Do nothing: there are no requests."""

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dicts(self, states: Sequence[Mapping[str, Any]], scale: float) -> None:
        """Do nothing: an agent changes to the strategy of a checkpoint before it loads the checkpoint."""

    def hand_over(self, on_handed_over: Callable[[], object]) -> None:
        on_handed_over()
