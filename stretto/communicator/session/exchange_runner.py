"""Runs one requested exchange. The result is in other memory than the tensor of the request."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, Final

import torch
from torch import Tensor

from stretto.codecs import Identity
from stretto.codecs.metered import CodecMeter
from stretto.collectives import AllReduce, all_gather, broadcast, check_equal, first_proposal, measure
from stretto.collectives.allreduce import keeps_mean_encoded
from stretto.collectives.probe import probe_all_reduce
from stretto.communicator.session.bucket_codecs import BucketCodecs, DividedCodecs, RankInfo
from stretto.communicator.session.interfaces import SessionContext
from stretto.communicator.session.rounds import ExchangeRequest, Result, Round
from stretto.core import CodecSlot, Link, Network, Strategy, TensorInfo
from stretto.core.round import BucketLayout, bucket_and_piece
from stretto.core.tensor_info import derive_seed
from stretto.errors import DataError, Disagreement, NetworkError, PeerLost, StrettoError

_UNCOMPRESSED: Final = Identity()
_LARGE: Final = 4 << 20
"""Bytes from which on copying a result takes longer than waiting for the others on a fast network."""
_DELAYS: Final = 10
"""How many delays of the network the exchange of a tensor must take, so that one more does not matter."""
_COMPRESSION: Final = 8
"""How many times fewer bytes a codec is assumed to send."""


class ExchangeRunner:
    """Has the strategy of each group, the codecs of each bucket, and the agreed measurement of the network."""

    def __init__(self, context: SessionContext) -> None:
        self._context = context
        self._strategies: dict[int, Strategy] = {}
        self._codecs: dict[tuple[int, int], BucketCodecs | DividedCodecs] = {}
        self._used_in_round: set[BucketCodecs] = set()
        self._layouts: dict[tuple[int, int], BucketLayout] = {}
        self._rank_info = RankInfo(0, 0, (0,))
        self.meter = CodecMeter(context.cpu_seconds)
        self._free_tensors: dict[tuple[torch.dtype, int], list[Tensor]] = {}
        self.network = Network()

    def configure_group(self, group: int, strategy: Strategy, layouts: Sequence[BucketLayout] = ()) -> None:
        """Average the buckets of ``group`` by ``strategy`` from now on.

        The residuals of earlier codecs are added to the next gradients.

        Args:
            layouts: what is in each bucket. Without them, buckets are sent uncompressed.
        """
        self._strategies[group] = strategy
        for bucket, layout in enumerate(layouts):
            self._layouts[group, bucket] = layout
            previous = self._codecs.pop((group, bucket), None)
            if previous is not None or (strategy.codec != _UNCOMPRESSED and layout.num_gradients):
                codecs = self._create_codecs(group, bucket)
                if previous is not None:
                    previous.flush()
                    codecs.residual = previous.residual

    def remove_group(self, group: int) -> None:
        """Forget the buckets of ``group`` and the state of their codecs."""
        for values in self._codecs, self._layouts:
            for key in [key for key in values if key[0] == group]:
                del values[key]

    def enter_world(self, rank_info: RankInfo, repeated: int | None) -> None:
        """Prepare for a new world.

        Args:
            repeated: number of the interrupted round that will be repeated, if any: its codecs are rolled back.
        """
        self._rank_info = rank_info
        for codecs in self._codecs.values():
            if repeated is not None:
                codecs.roll_back(repeated)
            codecs.flush()

    def reset_codecs(self) -> None:
        """Forget all codec state, since this agent was removed and the others went on without it."""
        for codecs in self._codecs.values():
            codecs.reset()

    def codec_states(self) -> list[Any]:
        """Return the state of each bucket's codecs, as plain values."""
        return [[list(key), codecs.state_dict()] for key, codecs in sorted(self._codecs.items())]

    def load_codec_states(self, states: Sequence[Any], scale: float) -> None:
        """Load the codec states of one agent or several; see :meth:`BucketCodecs.load_state_dicts`.

        Raises:
            DataError: a state is damaged, or belongs to another model.
        """
        states_of_bucket: dict[tuple[int, int], list[Any]] = {}
        for (group, bucket), state in (item for agent_states in states for item in agent_states):
            states_of_bucket.setdefault((group, bucket), []).append(state)
        for key, bucket_states in states_of_bucket.items():
            if key not in self._layouts:
                raise DataError(f"the checkpoint has a bucket {key} that these models do not have")
            (self._codecs.get(key) or self._create_codecs(*key)).load_state_dicts(bucket_states, self._rank_info, scale)

    def _create_codecs(self, group: int, bucket: int) -> BucketCodecs | DividedCodecs:
        layout, number = self._layouts[group, bucket], derive_seed(group, bucket)
        create = DividedCodecs if layout.piece_stops else BucketCodecs
        codecs = self._codecs[group, bucket] = create(self._strategies[group], layout, number, self.meter)
        return codecs

    def set_network(self, network: Network) -> None:
        """Use this measurement of the network."""
        self.network = network
        self._context.set_network(network)

    async def run(self, r: Round, request: ExchangeRequest[Tensor], link: Link, *, contributes: bool) -> Result:
        """Return the result of ``request``.

        Args:
            contributes: whether this agent has a weight in averages; if not, its input counts as zero.

        Raises:
            PeerLost: an agent is lost, and the world is about to end. Nothing has changed.
            Disagreement: agents differ in what must be equal.
        """
        match request.operation:
            case "all_reduce":
                return await self._all_reduce(r, request, link, contributes=contributes)
            case "broadcast":
                x = request.tensor.clone()
                await broadcast(link, x)
                return x
            case "check_equal":
                await _check_equal(r, link, request)
            case "choose_first":
                return await first_proposal(link, request.tensor.clone())
            case "gather":
                parts = torch.zeros_like(request.tensor)
                await all_gather(link, request.tensor[: request.part].clone(), parts.split(request.part)[: link.size])
                return parts
            case "probe":
                await probe_all_reduce(link, request.part)
            case "measure_network":
                self.set_network(await measure(link))
                return torch.tensor([self.network.delay, self.network.rate], dtype=torch.float64)
            case "set_network":
                self.set_network(Network(*request.tensor.tolist()))
        return request.tensor

    def writes_output(self, request: ExchangeRequest[Tensor]) -> bool:
        """Whether the result of a request is written where the training process reads it, and no copy is kept.

        Then the round ends when all agents have all results. All agents decide the same. While the last bucket is
        exchanged, they can wait for each other as regards the earlier ones, so only the last one must be large.
        """
        if request.output is None:
            return False
        strategy = self._strategies[request.group]
        if not isinstance(strategy.exchange, AllReduce) or keeps_mean_encoded(strategy):
            return False
        nbytes, in_transit = request.tensor.nbytes, _DELAYS * self.network.delay * self.network.rate
        if strategy.codec != _UNCOMPRESSED:
            if nbytes < _LARGE // 4:
                return False
            in_transit *= _COMPRESSION
        elif self._context.shares_memory:  # (the training processes may do such rounds themselves)
            return False
        return request.index < request.count - 1 or nbytes >= max(_LARGE, in_transit)

    def finish_round(self) -> None:
        """The round will not be repeated: free what was kept for that."""
        while self._used_in_round:
            self._used_in_round.pop().finish_round()

    def recycle(self, results: Iterable[Tensor]) -> None:
        """Reuse the memory of these results, which nobody reads any more, in place of that of earlier ones."""
        self._free_tensors.clear()
        for x in results:
            self._free_tensors.setdefault((x.dtype, x.numel()), []).append(x)

    def _empty_like(self, x: Tensor) -> Tensor:
        free = self._free_tensors.get((x.dtype, x.numel()))
        return free.pop() if free else torch.empty_like(x)

    async def _all_reduce(self, r: Round, request: ExchangeRequest[Tensor], link: Link, *, contributes: bool) -> Result:
        """Return the mean of a request's tensor in other memory."""
        x, strategy = request.tensor, self._strategies[request.group]
        bucket, piece = bucket_and_piece(request.bucket)
        of_bucket = self._codecs.get((request.group, bucket))
        if (codecs := None if of_bucket is None else of_bucket.piece(piece)) is not None:
            self._used_in_round.add(codecs)
            if keeps_mean_encoded(strategy):
                return await codecs.mean_apart(
                    link, x if contributes else torch.zeros_like(x), self._rank_info, r.number
                )
        mean = request.output if request.output is not None and self.writes_output(request) else self._empty_like(x)
        if contributes and codecs is None and isinstance(strategy.exchange, AllReduce):
            await strategy.exchange.reduce(link, x, out=mean)
            return mean
        if contributes:
            mean.copy_(x)
        else:
            mean.zero_()
        if codecs is not None:
            return await codecs.all_reduce(link, mean, self._rank_info, r.number)
        return await strategy.exchange.mean(link, mean, _UNCOMPRESSED, CodecSlot(TensorInfo.of(x)))


def to_stretto_error(error: BaseException) -> StrettoError:
    """Return the error to report for a failed exchange."""
    if isinstance(error, StrettoError):
        return error
    return NetworkError(f"an exchange failed: {type(error).__name__}: {error}; this is a bug, please report it")


async def _check_equal(r: Round, link: Link, request: ExchangeRequest[Tensor]) -> None:
    """Compare a text on all agents.

    An agent that gets the error may end at once, so all agents wait until every one has it.
    """
    try:
        await check_equal(link, request.subject, request.text)
    except Disagreement as e:
        r.disagreement = e
        with suppress(PeerLost):
            await check_equal(link, "that all agents have the error", "")
        raise
