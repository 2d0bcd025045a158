"""Uses different codecs for different layers, for example none for biases and fewer bits for embeddings."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor

from stretto.codecs.base import BaseCodec, expect_one_tensor
from stretto.codecs.identity import Identity
from stretto.codecs.integers import Int8
from stretto.core import Codec, CodecState, Groups, ParameterInfo, Payload, TensorInfo
from stretto.core.per_layer import check_layers, parse_per_layer, value_for
from stretto.core.registry import parse_or_check, register
from stretto.core.tensor_info import derive_seed
from stretto.errors import UsageError


@register("per_layer", kind="codec")
@dataclass(frozen=True)
class PerLayer(BaseCodec):
    """Uses the codec in `codecs` whose key matches a parameter, and `rest` for all others.

    A key is ``biases``, ``norms`` or ``embeddings``, or a pattern of parameter names such as ``'embed.*'`` (with ``*``,
    ``?`` and ``[…]``). The first matching key applies. A key may match nothing in one bucket; a pattern that matches
    nothing in the whole model is an error, see :meth:`check`. :meth:`explain` lists the codec of each parameter.

    In an exchange, each of the :meth:`groups` is sent with its own codec, so that summable payloads are summed on the
    way. :meth:`encode` concatenates the payloads of all groups instead.

    >>> str(PerLayer({"norms": "identity", "head.*": "lowrank(2)"}, rest="int4"))
    "per_layer({norms: identity, 'head.*': lowrank(2)}, rest=int4)"

    Raises:
        UsageError: a key is not a string, or a value is not a codec.
    """

    when: ClassVar[str] = "some parameters need more precision than others"

    codecs: Any = (("biases", Identity()), ("norms", Identity()))
    rest: Codec = field(default=Int8(), kw_only=True)

    def __post_init__(self) -> None:
        codecs = parse_per_layer(
            self.codecs, lambda value: parse_or_check(value, "codec"), "{biases: identity, 'embed.*': int4}"
        )
        object.__setattr__(self, "codecs", codecs)
        object.__setattr__(self, "rest", parse_or_check(self.rest, "codec"))

    @property
    def unbiased(self) -> bool:
        return all(codec.unbiased for codec in self._all)

    @property
    def contracts(self) -> bool:
        return all(codec.contracts for codec in self._all)

    @property
    def exact(self) -> bool:
        return all(codec.exact for codec in self._all)

    @property
    def _all(self) -> tuple[Codec, ...]:
        return (*(codec for _, codec in self.codecs), self.rest)

    def groups(self, like: TensorInfo) -> Groups:
        """Return one group for each codec that has parameters, even if several keys name this codec."""
        found: dict[Codec, list[tuple[int, int]]] = {codec: [] for codec in self._all}
        at = 0
        for parameter in like.parameters:
            ranges, stop = found[self._codec_for(parameter)], at + parameter.numel
            start = ranges.pop()[0] if ranges and ranges[-1][1] == at else at
            if start < stop:
                ranges.append((start, stop))
            at = stop
        return tuple((codec, tuple(ranges)) for codec, ranges in found.items() if ranges)

    def check(self, parameters: Iterable[ParameterInfo]) -> None:
        """Raise UsageError if a pattern matches none of the model's parameters; see
        :func:`stretto.core.check_layers`.
        """
        check_layers(self.codecs, parameters)

    def explain(self, like: TensorInfo) -> list[str]:
        """Return for each parameter a sentence that names its codec."""
        return [
            f"{parameter.name or 'the tensor'} is sent with {self._codec_for(parameter)}"
            for parameter in like.parameters
        ]

    def _codec_for(self, parameter: ParameterInfo) -> Codec:
        found: Codec = value_for(self.codecs, parameter, self.rest)
        return found

    def init(self, like: TensorInfo) -> CodecState:
        return [part.codec.init(part.like) for part in self._parts(like)]

    def encode(self, x: Tensor, like: TensorInfo, state: CodecState) -> tuple[Payload, CodecState]:
        """Concatenate the payloads of all groups.

        Raises:
            UsageError: a codec needs several passes or has payloads of unknown length, so its group must be sent
                separately.
        """
        self._check_alone()
        flat, out, states = x.detach().reshape(-1), [torch.empty(0, dtype=torch.uint8)], []
        for part, before in zip(self._parts(like), state, strict=True):
            values = part.gather(flat)
            values = values.to(like.dtype) if part.codec.summable else values
            (payload,), after = part.codec.encode(values, part.like, before)
            out.append(payload.contiguous().view(torch.uint8))
            states.append(after)
        return (torch.cat(out),), states

    def decode(self, payload: Payload, like: TensorInfo, state: CodecState) -> tuple[Tensor, CodecState]:
        raw, out, states = (
            expect_one_tensor(payload, self.size(like), self),
            torch.empty(like.numel, dtype=like.dtype),
            [],
        )
        for part, before in zip(self._parts(like), state, strict=True):
            size = part.codec.size(part.like)
            x, after = part.codec.decode((raw[:size].clone().view(part.payload_dtype),), part.like, before)
            part.scatter(x, out)
            states.append(after)
            raw = raw[size:]
        return out.view(like.shape), states

    def residual(self, like: TensorInfo, state: CodecState) -> Tensor | None:
        out: Tensor | None = None
        for part, inner in zip(self._parts(like), state, strict=True):
            found = part.codec.residual(part.like, inner)
            if found is not None:
                out = torch.zeros(like.numel, dtype=torch.float32) if out is None else out
                part.scatter(found, out)
        return out

    def size(self, like: TensorInfo) -> int:
        return sum(part.codec.size(part.like) for part in self._parts(like))

    def bound(self, x: Tensor) -> float:
        """The norm of ``x`` if every codec contracts, else infinity: it is not known here which element has which
        codec.
        """
        return float(torch.linalg.vector_norm(x, dtype=torch.float64)) if self.contracts else math.inf

    def _parts(self, like: TensorInfo) -> list[Part]:
        return [
            Part(codec, ranges, _describe_ranges(like, ranges, i))
            for i, (codec, ranges) in enumerate(self.groups(like))
        ]

    def _check_alone(self) -> None:
        for codec in self._all:
            if codec.passes > 1 or not codec.exact:
                raise UsageError(
                    f"{codec} inside per_layer can only be sent group by group: pass per_layer to a strategy"
                )


class Part(NamedTuple):
    """A group of parameters with one codec.

    Attributes:
        codec: their codec.
        ranges: their elements in the flat tensor.
        like: describes the concatenation of these ranges.
    """

    codec: Codec
    ranges: tuple[tuple[int, int], ...]
    like: TensorInfo

    @property
    def payload_dtype(self) -> torch.dtype:
        """The dtype of the payload, found by encoding an empty tensor."""
        nothing = TensorInfo((0,), self.like.dtype)
        (payload,), _ = self.codec.encode(torch.empty(0, dtype=nothing.dtype), nothing, self.codec.init(nothing))
        return payload.dtype

    def gather(self, flat: Tensor) -> Tensor:
        slices = [flat[start:stop] for start, stop in self.ranges]
        return slices[0] if len(slices) == 1 else torch.cat(slices)

    def scatter(self, x: Tensor, out: Tensor) -> None:
        for (start, stop), values in zip(self.ranges, x.split([b - a for a, b in self.ranges]), strict=True):
            out[start:stop] = values


def _describe_ranges(like: TensorInfo, ranges: Iterable[tuple[int, int]], number: int) -> TensorInfo:
    parts = [like.part(start, stop, 0) for start, stop in ranges]
    parameters = tuple(parameter for part in parts for parameter in part.parameters)
    shapes = tuple(shape for part in parts for shape in part.shapes)
    numel = sum(parameter.numel for parameter in parameters)
    return TensorInfo(
        (numel,), like.dtype, parameters, derive_seed(like.seed, number), derive_seed(like.local_seed, number), shapes
    )
