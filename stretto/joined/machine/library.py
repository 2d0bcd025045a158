"""The interface through which the machine process uses Stretto's library. ``adapter.py`` implements it.

It has two parts. :class:`Collectives` holds no model, and is all that an all-reduce of gradients needs.
:class:`WeightExchange` holds the state of DiLoCo: the shared weights and the outer optimizer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol

from torch import Tensor, nn

from stretto.core import Strategy
from stretto.hooks.shared.tiles import TileBucket
from stretto.joined.protocol.ports import Exchange, Group


class Collectives(Group, Protocol):
    """The members of a run and their collective operations, like a process group that survives failures.

    All members call the collective operations in the same order. Machines are named by their labels.
    """

    # Sums of gradients

    def map_memory(self, file: int, nbytes: int) -> Tensor:
        """Return the bytes of an open file, as memory for :meth:`sum_buckets`."""

    def sum_buckets(
        self, buckets: Iterable[tuple[TileBucket, Tensor]], count: int, vote: Callable[[], bytes]
    ) -> list[bytes]:
        """Sum ``count`` buckets over all machines in place, each as soon as it is yielded.

        Returns:
            Each machine's ``vote()`` after its last bucket; zeros if it is not in the sums. Votes have one length.
        """

    def note_link(self, delay: float, rate: float) -> None:
        """Call this after a probe of the link, so that the library need not fill the link again to measure it."""

    # Transfers of state

    def broadcast(self, tensors: Sequence[Tensor], holders: Sequence[int]) -> None:
        """Overwrite the tensors with those of the ``holders``, which all have the same values."""

    def average(self, tensors: Sequence[Tensor], sources: Sequence[int], weight: float) -> None:
        """Overwrite the tensors with the uncompressed, weighted mean of the ``sources``."""

    def count(self, condition: bool) -> int | None:
        """Return on how many machines the condition holds; None if this machine is no member."""

    # For machines that join. These two calls are not collective.

    def keep_record(self, record: bytes) -> None:
        """Keep these bytes for machines that wait to join."""

    def fetch_record(self) -> bytes:
        """Return what the members have passed to :meth:`keep_record`; nothing if they do not answer."""


class WeightExchange(Protocol):
    """Averages parameters that the scripts have trained, and owns the shared weights and the outer optimizer's state.

    It allocates both when it gets the parameters. The shared weights are those that all machines had after the last
    exchange.
    """

    def begin(
        self, parameters: Sequence[nn.Parameter], strategy: str, grow: Callable[[], Sequence[nn.Parameter]]
    ) -> None:
        """Call this once, when the parameters have their first values. The strategy decides what each exchange has.

        Args:
            grow: is called if the others train more than this machine. It adds the next parameters, and returns all.
        """

    def begin_without_weights(self, grow: Callable[[], Sequence[nn.Parameter]]) -> None:
        """Call this in place of :meth:`begin`, if the protocol decides what each exchange has.

        The parameters come with :meth:`switch`, or from ``grow``. Until then, an exchange only lets machines join.
        """

    @property
    def has_weights(self) -> bool:
        """Whether it has got any parameters."""

    def switch(self, parameters: Sequence[nn.Parameter], strategy: str) -> None:
        """Continue with this strategy, and with any parameters that were appended. The weights must be equal."""

    def exchange(self, exchange: Exchange, written: Sequence[Tensor]) -> bool:
        """Average the parameters, and return False if a machine has joined meanwhile.

        Args:
            written: parameters that are already equal on all machines, and become the shared weights exactly.

        Raises:
            CutOff: the others have gone on without this machine. Call :meth:`join` next.
        """

    def start_from(self, parameters: Sequence[Tensor]) -> None:
        """Make these parameters, which are equal on all machines, the shared weights, without any momentum."""

    def synchronize(self) -> None:
        """Give all machines the same weights."""

    def join(self) -> None:
        """Wait for an exchange of the members, which gives this machine their weights and outer state."""

    # The state

    def shared_tensors(self) -> Mapping[int, Tensor]:
        """Return the shared weights, by the ``id`` of their parameters."""

    def outer_state(self) -> list[Any]:
        """Return the state of the outer optimizer for each of the :attr:`buckets`, without copying it."""

    def load_outer_state(self, state: Sequence[Any]) -> None:
        """Load what :meth:`outer_state` has returned for the same buckets."""

    def skip_steps(self, steps: int) -> None:
        """Count the steps that a saved run has made."""

    @property
    def buckets(self) -> list[Sequence[Tensor]]:
        """The parameters, in the groups that share a state of the outer optimizer."""

    @property
    def weights_differ(self) -> bool:
        """Whether the parameters may differ from those of another machine."""

    @property
    def contributors(self) -> list[int]:
        """The labels of the members that were in the last exchange, without those that joined or returned in it."""

    @property
    def uses_gpu(self) -> bool:
        """Whether a GPU does all the arithmetic of the exchanges."""

    # The schedule

    @property
    def strategy(self) -> Strategy:
        """The strategy of the next exchange."""

    @property
    def fragments(self) -> int:
        """The number of parts of the model that can be exchanged separately."""

    @property
    def steps_to_exchange(self) -> int:
        """The steps until the strategy's own schedule exchanges next."""

    def parameters_of(self, fragments: range) -> Sequence[Tensor]:
        """Return the parameters in these fragments."""

    def scheduled_parameters(self) -> tuple[Sequence[Tensor], Sequence[Tensor]]:
        """Return the parameters that the next exchange of that schedule reads, and those that it changes."""
