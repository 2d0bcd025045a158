"""Combines two codecs: the first selects some elements, the second encodes their values."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any, ClassVar

import torch
from torch import Tensor

from stretto.codecs.base import BaseCodec
from stretto.codecs.randomk import RandomK
from stretto.codecs.scaled import ScaledInt4, ScaledInt8
from stretto.codecs.sparse import SparseCodec, norm
from stretto.core import Codec, CodecState, Payload, TensorInfo
from stretto.core.registry import parse_or_check, register, register_sum
from stretto.core.tensor_info import derive_seed
from stretto.errors import UsageError


@register_sum("codec")
@register("chain", kind="codec")
@dataclass(frozen=True)
class Chain(BaseCodec):
    """Encodes the elements that the codec `sparse` selects with the codec `values`, as in `topk(0.01)+int4`.

    The payload is that of ``values`` for a vector of the selected elements, followed by their encoded indices.

    Basu, Data, Karakus, Diggavi: Qsparse-local-SGD, 2019, section 2.

    Raises:
        UsageError: ``sparse`` is not a sparse codec, or ``values`` is summable or keeps a residual.
    """

    paper: ClassVar[str] = "Basu et al. 2019, Qsparse-local-SGD (arXiv 1906.02367), section 2"
    when: ClassVar[str] = "the network is very slow; use it with feedback around it"

    sparse: Any = "topk(0.01)"
    values: Any = "int8"

    def __post_init__(self) -> None:
        object.__setattr__(self, "sparse", parse_or_check(self.sparse, "codec"))
        object.__setattr__(self, "values", parse_or_check(self.values, "codec"))
        _check_supported(self.sparse, self.values)

    def __str__(self) -> str:
        return f"{self.sparse}+{self.values}"

    @property
    def contracts(self) -> bool:
        return bool(self.sparse.contracts and self.values.contracts)

    @property
    def exact(self) -> bool:
        return bool(self.sparse.exact and self.values.exact)

    def init(self, like: TensorInfo) -> CodecState:
        return {"sparse": self.sparse.init(like), "values": self.values.init(self._values_info(like))}

    def encode(self, x: Tensor, like: TensorInfo, state: CodecState) -> tuple[Payload, CodecState]:
        selected = self.sparse.select(x, like, state["sparse"])
        inner = self._values_info(like, selected.count)
        (written,), values = self.values.encode(selected.values, inner, state["values"])
        return (torch.cat((written, selected.encoded_indices)),), {"sparse": selected.state, "values": values}

    def decode(self, payload: Payload, like: TensorInfo, state: CodecState) -> tuple[Tensor, CodecState]:
        read, encoded_indices, state = self._decode_values(payload, like, state)
        return self.sparse.scatter(read, encoded_indices, like, state["sparse"]), state

    def subtract_sent(self, y: Tensor, payload: Payload, like: TensorInfo, state: CodecState) -> None:
        read, encoded_indices, state = self._decode_values(payload, like, state)
        self.sparse.subtract(read, encoded_indices, y, like, state["sparse"])

    def size(self, like: TensorInfo) -> int:
        return int(self.sparse.index_nbytes(like) + self.values.size(self._values_info(like)))

    def bound(self, x: Tensor) -> float:
        """Combines the error of the selection with that of the values.

        If the selection also depends on random numbers or on the shapes of parameters, it is not known here. Then a
        contraction loses at most the norm of ``x``, and any other codec at most the largest magnitude at each element.
        """
        if self.sparse.deterministic:
            values = self.sparse.select(x, TensorInfo.of(x), None).values
            return math.hypot(self.sparse.bound(x), self.values.bound(values))
        if self.contracts:
            return norm(x)
        largest = float(x.abs().max()) if x.numel() else 0.0
        return math.hypot(self.sparse.bound(x), math.sqrt(self.sparse.max_count(TensorInfo.of(x))) * largest)

    def _decode_values(
        self, payload: Payload, like: TensorInfo, state: CodecState
    ) -> tuple[Tensor, Tensor, CodecState]:
        split = self.sparse.split(payload, like)
        read, values = self.values.decode((split.written,), self._values_info(like, split.count), state["values"])
        return read, split.encoded_indices, {**state, "values": values}

    def _values_info(self, like: TensorInfo, count: int | None = None) -> TensorInfo:
        """Describe the vector of selected values, with other random seeds than those of ``sparse``."""
        n = self.sparse.max_count(like) if count is None else count
        return TensorInfo(
            (n,), self.sparse.dtype(like), seed=derive_seed(like.seed, 1), local_seed=derive_seed(like.local_seed, 1)
        )


def _check_supported(sparse: Any, values: Codec) -> None:
    text = f"{sparse}+{values}"
    if not isinstance(sparse, SparseCodec):
        raise UsageError(
            f"{text}: the first codec, {sparse}, selects no elements; use topk, randomk, threshold or dct_topk, and "
            "put feedback around both, as in feedback(topk(0.01)+int4)"
        )
    if isinstance(sparse, RandomK) and sparse.scaled:
        raise UsageError(
            f"{text} would scale the values twice, once at each encoding: write {replace(sparse, scaled=False)}+"
            f"{values}, with feedback around it"
        )
    if isinstance(values, Chain) or values.summable:
        raise UsageError(
            f"{text}: the last codec, {values}, must be a single codec whose payloads are not summed, such as int8"
        )
    if isinstance(values, ScaledInt4 | ScaledInt8):
        raise UsageError(f"{text}: the selected elements have no rows and columns; use int4 or int8 for them")
    like = TensorInfo((1,), torch.float32)
    if values.residual(like, values.init(like)) is not None:
        raise UsageError(
            f"{text}: the selected elements change, so {values} cannot keep a residual; put feedback around the chain"
        )
