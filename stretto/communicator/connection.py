"""The training process's connection to its communicator: requests, responses and shared memory.

While the training process waits for a response, it can send its training state to an agent that joins, or load the
state of another agent.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from torch import Tensor

from stretto import errors
from stretto.communicator.channel import Channel
from stretto.communicator.messages import (
    LAST_RESPONSE,
    Done,
    Failed,
    LoadState,
    MemoryReady,
    Request,
    RequestMemory,
    RequestSnapshot,
    Response,
    SnapshotReady,
    StateLoaded,
    TensorLocation,
)
from stretto.core.round import RoundResult
from stretto.errors import StrettoError
from stretto.transport.shared_memory import SharedMemory


class StateProvider(Protocol):
    """The object that has the training state."""

    def snapshot(self, allocate: Callable[[int], Tensor]) -> Tensor:
        """Return the state as bytes (uint8), in memory from ``allocate(nbytes)``, which may be larger."""
        ...

    def load_state(self, state: Tensor) -> None:
        """Load the state that another agent's :meth:`snapshot` returned."""
        ...

    def on_members_changed(self, result: RoundResult) -> None:
        """The members changed in a round that belongs to no training step."""
        ...

    def follow_strategy(self, strategy: str) -> None:
        """The other agents use another strategy now: come to the next barrier with the same one."""
        ...


class Connection:
    """Sends requests to the communicator, and reads its responses.

    Attributes:
        state_provider: has the training state.
    """

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._memory: list[SharedMemory] = []
        self._state_memory: Tensor | None = None
        self._state_round: int | None = None
        """The last finished round when the next one began after the state memory was used; None until then."""
        self._state_has_pages = False
        self._responses: dict[int, Done | Failed] = {}
        self._last_request = 0
        self._turned_away: errors.TurnedAway | None = None
        self.state_provider: StateProvider | None = None

    # Requests and responses

    def next_number(self) -> int:
        """Return the number for the next request that :meth:`wait_for` waits for."""
        self._last_request += 1
        return self._last_request

    def send(self, request: Request) -> None:
        """Send a request. If the communicator has ended, raise the error that it gave as the reason."""
        if self._channel.send(request):
            return
        while True:  # until its last response, which may say why it has ended
            self._receive()

    def ask[T](self, request: Request, answer: type[T]) -> T:
        """Send a request, and return the response of this type."""
        self.send(request)
        while not isinstance(response := self._receive(), answer):
            self._handle(response)
        return response

    def wait_for(self, number: int) -> RoundResult | None:
        """Wait until the request with this number is done, and return the result of its round.

        Raises:
            StrettoError: it has failed.
        """
        while number not in self._responses:
            self._handle(self._receive())
        response = self._responses.pop(number)
        if isinstance(response, Failed):
            error = _to_exception(response)
            if isinstance(error, errors.TurnedAway):
                self._turned_away = error
                self._channel.hang_up()  # (the others wait until this agent is gone)
            raise error
        if response.result is not None and response.result.strategy and self.state_provider is not None:
            self.state_provider.follow_strategy(response.result.strategy)
        return response.result

    def _receive(self) -> Response:
        if self._turned_away is not None:  # (code that cleans up after that error may still make a request)
            raise self._turned_away
        response = self._channel.receive()
        if response is None:
            last = self._responses.get(LAST_RESPONSE)
            raise _to_exception(last) if isinstance(last, Failed) else self._channel.explain_end()
        if isinstance(response, Done | Failed):
            self._responses[response.number] = response
        return response

    def _handle(self, response: Response) -> None:
        """Handle requests for the training state that arrive while this process waits."""
        match response:
            case RequestSnapshot():
                assert self.state_provider is not None
                self._state_memory = self.state_provider.snapshot(self._state_buffer)
                self.send(SnapshotReady(self.locate(self._state_memory)))
            case RequestMemory():
                self._state_memory = self._state_buffer(response.nbytes)[: response.nbytes]
                self.send(MemoryReady(self.locate(self._state_memory)))
            case LoadState():
                assert self.state_provider is not None and self._state_memory is not None
                self.state_provider.load_state(self._state_memory)
                self.send(StateLoaded())

    # Shared memory

    def allocate(self, nbytes: int) -> SharedMemory:
        """Allocate zeroed memory that the communicator can access."""
        self._memory.append(memory := self._channel.create_memory(nbytes, len(self._memory)))
        return memory

    def share(self, memory: SharedMemory) -> SharedMemory:
        """Let the communicator access this memory."""
        self._memory.append(self._channel.share_memory(memory, len(self._memory)))
        return memory

    def locate(self, x: Tensor) -> TensorLocation:
        """Return where a tensor is in shared memory.

        Raises:
            UsageError: it is not there.
        """
        location = self.find(x)
        if location is None:
            raise errors.UsageError(
                "only tensors in the communicator's shared memory can be exchanged; allocate them with "
                "communicator.allocate()"
            )
        return location

    def find(self, x: Tensor) -> TensorLocation | None:
        """Return where a tensor is in shared memory, or None if it is elsewhere."""
        for i, memory in enumerate(self._memory):
            offset = memory.offset_of(x)
            if offset is not None:
                return TensorLocation(i, offset, x.numel(), str(x.dtype).removeprefix("torch."))
        return None

    def copy_state(self, state: Tensor) -> TensorLocation:
        """Copy a packed state (uint8) into shared memory, and return where it is."""
        self._state_memory = self._state_buffer(len(state))
        self._state_memory[: len(state)].copy_(state)
        return self.locate(self._state_memory[: len(state)])

    def before_round(self, last_finished: int) -> None:
        """Free the memory of a state once a later round has finished: then every agent that needed the state has it."""
        if not self._state_has_pages or self._state_memory is None:
            return
        if self._state_round is None:
            self._state_round = last_finished
        elif last_finished > self._state_round:
            self._memory[self.locate(self._state_memory).memory].free_pages()
            self._state_has_pages = False

    def _state_buffer(self, nbytes: int) -> Tensor:
        """Return memory for a state of ``nbytes``; it is reused, and replaced if it is too small."""
        self._state_round, self._state_has_pages = None, True
        capacity = nbytes + nbytes // 8  # pages that are never written take no memory
        if self._state_memory is None:
            return self.allocate(capacity).bytes
        index = self.locate(self._state_memory).memory
        if self._memory[index].nbytes < nbytes:
            self._state_memory = None
            self._memory[index].close()
            self._memory[index] = self._channel.create_memory(capacity, index)
        return self._memory[index].bytes


def _to_exception(failed: Failed) -> StrettoError:
    """Return the communicator's error as an exception of the same class, whatever arguments its constructor takes."""
    error_type = getattr(errors, failed.error, StrettoError)
    error: StrettoError = error_type.__new__(error_type)
    error.args = (failed.message,)
    return error
