"""The codecs of one bucket, and their state.

A bucket has parts that are exchanged separately. Values that are sent along with the gradients (flags, weights,
buffers) are never compressed, so they are a part of their own. Where a strategy has different codecs for different
parameters (``per_layer``), so is each group of parameters.

A round that is interrupted is repeated, but the state of its codecs has changed by then. So the state before a round is
kept until that round is finished, and :meth:`BucketCodecs.roll_back` restores it.

When the members change, only the residual is kept, which is what the codecs have held back: :meth:`BucketCodecs.flush`
adds it to the next gradients, whatever codec these are sent with. All other state starts anew. The random seeds follow
from the number of the new world, so agents that join draw the same numbers.
"""

from __future__ import annotations

from collections.abc import Coroutine, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any, Final, cast

import torch
from torch import Tensor

from stretto.codecs import Identity
from stretto.codecs.base import expect_one_tensor
from stretto.codecs.metered import CodecMeter, MeteredCodec
from stretto.collectives import AllReduce, TaggedLink
from stretto.collectives.encoded_shards import EncodedShards
from stretto.collectives.reduce_scatter import EncodedMean
from stretto.core import Codec, CodecSlot, Link, Strategy, TensorInfo
from stretto.core.registry import parse
from stretto.core.round import BucketLayout
from stretto.core.tensor_info import derive_seed
from stretto.errors import DataError, UsageError

_UNCOMPRESSED: Final = Identity()


@dataclass(frozen=True, slots=True)
class RankInfo:
    """The position of this agent, from which the random seeds of codecs follow.

    Attributes:
        world: number of the world.
        rank: rank of this agent in it.
        hosts: number of the host of each agent.
    """

    world: int
    rank: int
    hosts: tuple[int, ...]


@dataclass(slots=True)
class _CodecPart:
    """A part of the bucket: these ranges of the gradients are compressed together by ``codec``."""

    codec: Codec
    ranges: tuple[tuple[int, int], ...]
    codec_slot: CodecSlot

    def gather(self, x: Tensor) -> Tensor:
        pieces = [x[start:stop] for start, stop in self.ranges]
        return pieces[0] if len(pieces) == 1 else torch.cat(pieces)

    def scatter(self, mean: Tensor, x: Tensor) -> None:
        sizes = [stop - start for start, stop in self.ranges]
        for (start, stop), piece in zip(self.ranges, mean.split(sizes), strict=True):
            if x[start:stop].data_ptr() != piece.data_ptr():
                x[start:stop] = piece


@dataclass(frozen=True, slots=True)
class BucketMean:
    """The mean of a bucket of ``numel`` elements: that of each part, and that of what is sent along with them.

    Attributes:
        stays_encoded: whether the training process has encoded its payloads itself. It decodes those of the mean too.
    """

    numel: int
    parts: tuple[tuple[_CodecPart, Tensor | EncodedMean], ...]
    extras: Tensor
    stays_encoded: bool = False

    def write_to(self, bucket: Tensor) -> None:
        """Write the mean in the form of what was sent."""
        if not self.stays_encoded:
            self.decode_into(bucket)
            return
        ((part, mean),) = self.parts
        shards = sorted(cast(EncodedMean, mean).shards, key=lambda entry: entry[0].start)
        encoded = EncodedShards.lay_out(bucket[: self.numel - len(self.extras)], part.codec, len(shards))
        for place, (_, payload, _, _) in zip(encoded.payloads, shards, strict=True):
            place.copy_(expect_one_tensor(payload, len(place), part.codec))
        bucket[self.numel - len(self.extras) :].copy_(self.extras)

    def decode_into(self, out: Tensor) -> Tensor:
        """Write the mean into ``out``, and return that."""
        for part, mean in self.parts:
            part.scatter(mean.decode_into(part.gather(out)) if isinstance(mean, EncodedMean) else mean, out)
        out[self.numel - len(self.extras) :].copy_(self.extras)
        return out

    def decode(self) -> Tensor:
        """Return the mean in new memory."""
        return self.decode_into(self.extras.new_empty(self.numel))


class BucketCodecs:
    """Averages one bucket as ``strategy`` says. Its random numbers follow from ``number``."""

    def __init__(self, strategy: Strategy, layout: BucketLayout, number: int, meter: CodecMeter) -> None:
        self._strategy, self._layout, self._number, self._meter = strategy, layout, number, meter
        self._dtype = torch.float32
        self._rank_info: RankInfo | None = None
        self._parts: list[_CodecPart] = []
        self._residual: Tensor | None = None
        self._round = 0
        self._previous: tuple[list[Any], Tensor | None] = ([], None)

    async def all_reduce(self, link: Link, x: Tensor, rank_info: RankInfo, round: int) -> Tensor:
        """Average ``x`` (1-d) over all agents in round ``round``, in place."""
        gradients, extras = x[: self._layout.num_gradients], x[self._layout.num_gradients :]
        if (residual := self._begin_round(x.dtype, rank_info, round)) is not None:
            gradients += residual
        work = [self._reduce_part(TaggedLink(link, i), part, gradients) for i, part in enumerate(self._parts, 1)]
        await link.gather(*self._reduce_extras(link, extras), *work)
        return x

    async def mean_apart(self, link: Link, x: Tensor, rank_info: RankInfo, round: int) -> BucketMean:
        """Return the same mean in as little memory as possible, and leave ``x`` as it is."""
        gradients, extras = x[: self._layout.num_gradients], x[self._layout.num_gradients :].clone()
        residual = self._begin_round(x.dtype, rank_info, round)
        exchange, parts, codec = cast(AllReduce, self._strategy.exchange), self._parts, self._strategy.codec
        if self._strategy.signal == "pseudo_gradient" and (sent := EncodedShards.find(gradients, codec)) is not None:
            (part,) = parts
            if residual is None and len(sent.payloads) == exchange.count_shards(
                link.hosts, codec, part.codec_slot.like
            ):
                own = exchange.mean_of_encoded(
                    TaggedLink(link, 1), gradients, part.codec, part.codec_slot, sent.payloads
                )
                *_, mean = await link.gather(*self._reduce_extras(link, extras), own)
                return BucketMean(len(x), ((part, mean),), extras, stays_encoded=True)
            gradients = sent.decode(codec, x.dtype)
        if residual is not None:
            gradients = gradients + residual
        work = [
            exchange.mean_apart(TaggedLink(link, i), part.gather(gradients), part.codec, part.codec_slot)
            for i, part in enumerate(parts, 1)
        ]
        means = await link.gather(*self._reduce_extras(link, extras), *work)
        return BucketMean(len(x), tuple(zip(parts, means[len(means) - len(parts) :], strict=True)), extras)

    def _begin_round(self, dtype: torch.dtype, rank_info: RankInfo, round: int) -> Tensor | None:
        """Keep the present state for :meth:`roll_back`, and return what is to be added to the gradients."""
        if self._rank_info is None or self._dtype != dtype:
            self._create_parts(self._strategy, dtype, rank_info)
        residual, self._residual = self._residual, None
        self._round, self._previous = round, ([part.codec_slot.state for part in self._parts], residual)
        return None if residual is None else residual.to(dtype)

    def _reduce_extras(self, link: Link, extras: Tensor) -> list[Coroutine[Any, Any, Tensor]]:
        if not extras.numel():
            return []
        return [
            self._strategy.exchange.mean(TaggedLink(link, 0), extras, _UNCOMPRESSED, CodecSlot(TensorInfo.of(extras)))
        ]

    async def _reduce_part(self, link: Link, part: _CodecPart, gradients: Tensor) -> None:
        mean = await self._strategy.exchange.mean(link, part.gather(gradients), part.codec, part.codec_slot)
        part.scatter(mean, gradients)

    def piece(self, index: int) -> BucketCodecs:
        """Return the codecs of a piece of the bucket, which has only one."""
        return self

    def finish_round(self) -> None:
        """Forget the state from before the last round, which will not be repeated."""
        self._round, self._previous = 0, ([], None)

    def roll_back(self, round: int) -> None:
        """Restore the state from before round ``round``, if that was the last one."""
        if round == self._round:
            states, self._residual = self._previous
            for part, state in zip(self._parts, states, strict=True):
                part.codec_slot.state = state
            self._round = 0

    def flush(self) -> None:
        """Keep only the residual, since the world has ended. :meth:`roll_back` is still possible."""
        self._flush(self._strategy)

    def _flush(self, strategy: Strategy) -> None:
        if self._rank_info is None:
            return
        states, residual = self._previous
        self._previous = [], self._add_residuals(strategy, states, residual) if self._round else None
        self._residual = self._add_residuals(strategy, [part.codec_slot.state for part in self._parts], self._residual)
        self._rank_info, self._parts = None, []

    def _add_residuals(self, strategy: Strategy, states: Sequence[Any], residual: Tensor | None) -> Tensor | None:
        """Return ``residual`` plus what the codecs held back in these states."""
        assert self._rank_info is not None
        for part, state in zip(self._parts, states, strict=True):
            held_back = strategy.exchange.residual(
                part.codec, CodecSlot(part.codec_slot.like, state), self._rank_info.hosts
            )
            if held_back is not None:
                residual = torch.zeros(self._layout.num_gradients) if residual is None else residual.clone()
                part.scatter(part.gather(residual) + held_back, residual)
        return residual

    def reset(self) -> None:
        """Forget everything, the residual too."""
        self._rank_info, self._parts, self._round, self._residual = None, [], 0, None

    @property
    def residual(self) -> Tensor | None:
        """What is added to the next gradients. After :meth:`flush` it is all that was not sent."""
        return self._residual

    @residual.setter
    def residual(self, residual: Tensor | None) -> None:
        self._residual = residual

    def state_dict(self) -> Any:
        """Return the state between two rounds, as plain values."""
        rank_info = self._rank_info
        return {
            "strategy": str(self._strategy),
            "dtype": str(self._dtype).removeprefix("torch."),
            "place": [rank_info.world, rank_info.rank, list(rank_info.hosts)] if rank_info is not None else None,
            "ways": [part.codec_slot.state for part in self._parts],
            "owed": self._residual,
        }

    def load_state_dicts(self, states: Sequence[Any], rank_info: RankInfo, scale: float) -> None:
        """Load what :meth:`state_dict` returned, here or on other agents.

        If it is the state of one agent with the same rank, hosts and strategy, codecs continue exactly. Otherwise only
        the residuals are used: their sum, times ``scale``.

        Args:
            scale: how many agents there are now for each agent of ``states``.

        Raises:
            DataError: a state is damaged, or belongs to another model.
        """
        residual: Tensor | None = None
        for state in states:
            try:
                strategy = self._load(state)
            except (KeyError, TypeError, ValueError, AttributeError, UsageError) as e:
                raise DataError(f"the codec state in the checkpoint does not fit this model: {e}") from e
            saved = self._rank_info
            same = saved is not None and (saved.rank, saved.hosts) == (rank_info.rank, rank_info.hosts)
            if same and len(states) == 1 and strategy == self._strategy:
                self._rank_info = rank_info
                return
            self._flush(strategy)
            if self._residual is not None:
                residual = self._residual * scale if residual is None else residual.add_(self._residual, alpha=scale)
        self._residual = residual

    def _load(self, state: Any) -> Strategy:
        """Load one state, and return the strategy that it was saved with."""
        strategy: Strategy = parse(state["strategy"], "strategy")
        if "pieces" in state:
            raise ValueError("a bucket was divided that is whole now")
        self.reset()
        self._residual = state["owed"]
        if self._residual is not None and self._residual.shape != (self._layout.num_gradients,):
            raise ValueError(
                f"the residual has shape {tuple(self._residual.shape)}, not {(self._layout.num_gradients,)}"
            )
        if state["place"] is not None:
            world, rank, hosts = state["place"]
            self._create_parts(strategy, getattr(torch, state["dtype"]), RankInfo(world, rank, tuple(hosts)))
            for part, codec_state in zip(self._parts, state["ways"], strict=True):
                part.codec_slot.state = codec_state
        return strategy

    def _create_parts(self, strategy: Strategy, dtype: torch.dtype, rank_info: RankInfo) -> None:
        info = TensorInfo((self._layout.num_gradients,), dtype, self._layout.parameters)
        seed = derive_seed(rank_info.world, self._number)
        self._dtype, self._rank_info, self._parts = dtype, rank_info, []
        for i, (codec, ranges) in enumerate(strategy.codec.groups(info)):
            pieces = tuple(piece for start, stop in ranges for piece in info.part(start, stop, 0).parameters)
            numel = sum(piece.numel for piece in pieces)
            codec_slot = CodecSlot(
                TensorInfo((numel,), dtype, pieces, derive_seed(seed, i), derive_seed(seed, i, rank_info.rank))
            )
            self._parts.append(_CodecPart(MeteredCodec(codec, self._meter), ranges, codec_slot))


class DividedCodecs:
    """The same for a bucket that is divided: each piece has codecs of its own.

    Its state is that of a whole bucket without codecs, and has those of the pieces under ``"pieces"``.
    """

    def __init__(self, strategy: Strategy, layout: BucketLayout, number: int, meter: CodecMeter) -> None:
        self._whole, self._stops = BucketCodecs(strategy, layout, number, meter), list(layout.piece_stops)
        self._ranges = list(pairwise([0, *self._stops]))
        self._pieces = [
            BucketCodecs(strategy, _layout_between(layout, start, stop), derive_seed(number, start), meter)
            for start, stop in self._ranges
        ]

    def piece(self, index: int) -> BucketCodecs:
        return self._pieces[index]

    def roll_back(self, round: int) -> None:
        for piece in self._pieces:
            piece.roll_back(round)

    def flush(self) -> None:
        for piece in self._pieces:
            piece.flush()

    def reset(self) -> None:
        for piece in self._pieces:
            piece.reset()

    @property
    def residual(self) -> Tensor | None:
        found = [piece.residual for piece in self._pieces]
        if all(x is None for x in found):
            return None
        return torch.cat(
            [torch.zeros(b - a) if x is None else x for x, (a, b) in zip(found, self._ranges, strict=True)]
        )

    @residual.setter
    def residual(self, residual: Tensor | None) -> None:
        for piece, (start, stop) in zip(self._pieces, self._ranges, strict=True):
            piece.residual = None if residual is None else residual[start:stop].clone()

    def state_dict(self) -> Any:
        pieces = [piece.state_dict() | {"owed": None} for piece in self._pieces]
        return self._whole.state_dict() | {"owed": self.residual, "stops": self._stops, "pieces": pieces}

    def load_state_dicts(self, states: Sequence[Any], rank_info: RankInfo, scale: float) -> None:
        """See :meth:`BucketCodecs.load_state_dicts`. Of a bucket that was saved whole, the residual is used."""
        if not any(isinstance(state, dict) and "pieces" in state for state in states):
            self._whole.load_state_dicts(states, rank_info, scale)
            self._whole.flush()
            self.reset()
            self.residual = self._whole.residual
            self._whole.reset()
            return
        try:
            if any(state["stops"] != self._stops for state in states):
                raise ValueError("a bucket was divided in other places")
            by_piece = [
                [state["pieces"][i] | {"owed": _copy_of(state["owed"], start, stop)} for state in states]
                for i, (start, stop) in enumerate(self._ranges)
            ]
        except (LookupError, TypeError, ValueError) as e:
            raise DataError(f"the codec state in the checkpoint does not fit this model: {e}") from e
        for piece, piece_states in zip(self._pieces, by_piece, strict=True):
            piece.load_state_dicts(piece_states, rank_info, scale)


def _copy_of(x: Tensor | None, start: int, stop: int) -> Tensor | None:
    return None if x is None else x[start:stop].clone()


def _layout_between(layout: BucketLayout, start: int, stop: int) -> BucketLayout:
    """Describe these elements of a bucket. A part of a matrix is a matrix with fewer rows."""
    parameters, at = [], 0
    for p in layout.parameters:
        numel = min(stop, at + p.numel) - max(start, at)
        if numel > 0:
            parameters.append(
                p if numel == p.numel else replace(p, shape=(p.shape[0] * numel // p.numel, *p.shape[1:]))
            )
        at += p.numel
    return BucketLayout(stop - start, tuple(parameters), layout.dtype)
