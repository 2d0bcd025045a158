"""How an agent reaches the other agents, also if there are none."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import torch
from torch import Tensor

from stretto.core import Network, Payload
from stretto.core.round import RoundResult
from stretto.training.buckets.bucket import Bucket
from stretto.training.interface import BucketExchange
from stretto.training.position import Position

MAX_BYTES: Final = 4 << 20
"""The most that one call of :meth:`Peers.choose_first` or :meth:`Peers.gather_rows` returns."""
FIRST_BYTES: Final = 1 << 12
MAX_NUMBERS: Final = MAX_BYTES // 16 - 16
"""The most that one call of :meth:`Peers.mean` or :meth:`Peers.sum` takes."""


class Peers:
    """All operations that involve other agents, with the results that an agent gets if it trains alone.

    :class:`stretto.agent.peers.Connected` carries them out with other agents. Then all agents must make the same calls
    in the same order. ``call`` names what the script has called; if agents differ in it, all of them get an error. An
    agent that is no member gets its own values back, or None where a method says so.

    Attributes:
        is_alone: whether the run has no other agents, and cannot get any.
        is_connected: whether there are other agents, and this agent has not left them.
    """

    is_alone = True
    is_connected = False

    def __init__(self, position: Position) -> None:
        self._position = position

    @property
    def agent_waiting_to_join(self) -> bool:
        """Whether an agent waits to join at the next barrier."""
        return False

    @property
    def waiting_seconds(self) -> float:
        """How long this agent has waited for exchanges."""
        return 0.0

    @property
    def working_seconds(self) -> float:
        """A clock that stands still while this agent waits for an exchange."""
        return 0.0

    def enter_world(self) -> RoundResult | None:
        """Set up the communication among new members. Returns the result of a round in which they changed again."""
        return None

    # Numbers

    def mean(self, numbers: Sequence[float] | Tensor, call: str) -> Tensor:
        """Return the mean over agents, as float64."""
        return torch.as_tensor(numbers, dtype=torch.float64, device="cpu")

    def sum(self, numbers: Sequence[float] | Tensor, call: str) -> Tensor | None:
        """Return the sum over agents, as float64; None if this agent is no member."""
        return torch.as_tensor(numbers, dtype=torch.float64, device="cpu")

    def gather_numbers(self, numbers: Sequence[float], call: str) -> list[list[float]] | None:
        """Return the numbers of each agent, by rank; None if the members have changed."""
        return [list(numbers)]

    # Texts

    def broadcast_text(self, text: str) -> str | None:
        """Return the first agent's text, of at most 256 bytes; None if this agent is no member."""
        return text

    def choose_text(self, text: str) -> str | None:
        """Return the text of the first agent that has any, of at most 4,096 bytes; None if this agent is no member."""
        return text

    def check_equal(self, subject: str, text: str, *, required_to_join: bool = False) -> None:
        """Check that all agents have the same text.

        Args:
            subject: what is compared, for the error message.
            required_to_join: agents that join later must have the same text.

        Raises:
            Disagreement: the text differs. The message says on which agents, and where.
        """

    def are_equal(self, data: bytes) -> bool:
        """Return whether all agents have the same data."""
        return True

    # Tensors and other values

    def broadcast_tensors(self, tensors: Sequence[Tensor], call: str = "prepare()") -> None:
        """Overwrite the tensors with those of the first agent."""

    def average_tensors(self, tensors: Sequence[Tensor]) -> None:
        """Overwrite each floating-point tensor with its mean over agents."""

    def choose_first(self, x: Tensor, call: str) -> Tensor | None:
        """Return the first agent's ``x`` (uint8) that is not all zeros; None if this agent is no member.

        ``x`` has the same length on all agents. The result is valid until the next call.
        """
        return x

    def gather_rows(self, x: Tensor, call: str) -> Tensor | None:
        """Return each agent's ``x`` (uint8) as a row, by rank; None if this agent is no member.

        ``x`` has the same length on all agents. If agents are lost, the last rows are zeros. The result is valid until
        the next call.
        """
        return x.unsqueeze(0)

    def gather_bytes(self, x: Tensor, call: str, first: int = FIRST_BYTES) -> list[Tensor] | None:
        """Return each agent's ``x`` (uint8) of any length, by rank; None if agents were lost between two pieces.

        All agents send ``first`` bytes at once. Only longer values take a second round.
        """
        return [x]

    def gather(self, value: Any, call: str) -> list[Any]:
        """Return each agent's value, by rank: plain values and tensors, as in :mod:`stretto.checkpoint.packing`."""
        return [value]

    # The buckets of a strategy. ``group`` is the index of the ``prepare()`` call. Each exchange is started at once, and
    # the function that is returned waits for its end.

    def all_reduce(
        self, group: int, exchanges: Sequence[BucketExchange], *, barrier: bool
    ) -> Callable[[], RoundResult]:
        """Average these buckets over all agents, in one round. ``barrier``: waiting agents may join in it."""
        for exchange in exchanges:
            if exchange.mean is not exchange.flat:
                exchange.mean.copy_(exchange.flat)
        return lambda: RoundResult(0, self._position.members)

    def all_reduce_bucket(
        self, group: int, index: int, count: int, bucket: Bucket, *, barrier: bool
    ) -> Callable[[], RoundResult | None]:
        """Average one of the ``count`` buckets of a round. The wait for one of them returns the result of the round."""
        return self.all_reduce(group, [BucketExchange(index, bucket.flat, bucket.mean)], barrier=barrier)

    def average_with_peers(self, group: int, bucket: int, x: Tensor, clock: int) -> Callable[[], bool]:
        """Average ``x`` in place with some of the agents. The wait returns whether that has succeeded."""
        return lambda: False

    def push(
        self, weights: Sequence[float], lease: int, hyper: tuple[float, ...], parts: Sequence[Payload]
    ) -> Callable[[], bool]:
        """Push to the parameter servers. The wait returns whether a server was reached."""
        return lambda: False

    def ask_servers(self, operation: str, x: Tensor, clock: int) -> Callable[[], bool]:
        """Send a request to the parameter servers, which answer in ``x``. The wait returns whether one was reached."""
        return lambda: False

    # What the exchanges remember

    def set_strategy(self, strategy: str) -> None:
        """Use this strategy from the next round on, and tell it to agents that join."""

    def measure_network(self) -> Network:
        """Measure the network between the agents, and return what they agree on."""
        return Network()

    def set_network(self, network: Network) -> None:
        """Use an earlier measurement of the network."""

    def codec_state(self) -> dict[str, Any]:
        """Return the state of codecs, of averages with peers, and of parameter servers. Call it between two rounds."""
        return {"codecs": [], "mixings": [], "slots": {}}

    def load_codec_state(self, states: Sequence[Any], scale: float) -> None:
        """Load the :meth:`codec_state` of one or more agents.

        Args:
            scale: how many agents there are now for each agent of ``states``.

        Raises:
            DataError: a state does not fit the strategy or the model.
        """
