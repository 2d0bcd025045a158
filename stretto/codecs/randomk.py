"""Sparse codec with random elements.

All agents draw the same indices, so payloads can be summed and need no indices.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import ClassVar

import torch
from torch import Tensor

from stretto.codecs.base import non_finite_error
from stretto.codecs.indices import StratifiedSample, stratified_sample
from stretto.codecs.sparse import Selection, SparseCodec, all_finite, check_fraction, count_of_fraction, flat_as, norm
from stretto.core import CodecState, Payload, TensorInfo
from stretto.core.registry import register
from stretto.core.tensor_info import derive_seed
from stretto.errors import DamagedPayload


@register("randomk", kind="codec")
@dataclass(frozen=True)
class RandomK(SparseCodec):
    """Sends the fraction `fraction` of the elements, at least one, chosen randomly but equal at all agents.

    The tensor is divided into k equal parts, and one element of each is drawn. That is faster than drawing k of all
    elements, and every element has the same probability.

    ``scaled=True`` multiplies each value by the length of its part, which is unbiased but has a high variance (numbers
    too large for the dtype are clamped). ``scaled=False`` sends the elements unchanged, for use with feedback. With
    ``nonfinite="pass"``, one NaN or infinity makes all k values NaN.

    Stich, Cordonnier, Jaggi: Sparsified SGD with memory, 2018, definition 2.2. Scaled: Konečný, Richtárik: Randomized
    distributed mean estimation, 2018, section 3.

    Raises:
        UsageError: ``fraction`` is not above 0 and at most 1.
    """

    paper: ClassVar[str] = "Stich et al. 2018, Sparsified SGD with Memory (arXiv 1809.07599), definition 2.2"
    when: ClassVar[str] = "there are many agents on a slow network; use it with feedback and scaled=false"

    fraction: float = 0.01
    scaled: bool = field(default=True, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        check_fraction(self.fraction, self)

    @property
    def summable(self) -> bool:
        return True

    @property
    def unbiased(self) -> bool:
        return self.scaled

    @property
    def contracts(self) -> bool:
        return not self.scaled

    def init(self, like: TensorInfo) -> CodecState:
        return {"draws": 0}

    def max_count(self, like: TensorInfo) -> int:
        return count_of_fraction(like.numel, self.fraction)

    def index_nbytes(self, like: TensorInfo) -> int:
        return 0

    def dtype(self, like: TensorInfo) -> torch.dtype:
        return torch.promote_types(like.dtype, torch.float32)

    def select(self, x: Tensor, like: TensorInfo, state: CodecState) -> Selection:
        flat = flat_as(x, like.dtype)
        selected = Selection.of(self.max_count(like), self.dtype(like), 0, {"draws": state["draws"] + 1})
        for values, drawn in self._drawn(selected.values, like, state["draws"]):
            values.copy_(flat[drawn.at])
        if not all_finite(flat):
            if self.nonfinite == "raise":
                raise non_finite_error(flat, like, self)
            selected.values.fill_(torch.nan)
        return selected

    def scatter(self, values: Tensor, encoded_indices: Tensor, like: TensorInfo, state: CodecState) -> Tensor:
        out = torch.zeros(like.numel, dtype=like.dtype)
        for part, drawn in self._drawn(values, like, state["draws"] - 1):
            out[drawn.at] = self._estimate(part, drawn, like.dtype)
        return out.view(like.shape)

    def subtract(self, values: Tensor, encoded_indices: Tensor, y: Tensor, like: TensorInfo, state: CodecState) -> None:
        for part, drawn in self._drawn(values, like, state["draws"] - 1):
            y[drawn.at] -= self._estimate(part, drawn, like.dtype)

    def encode(self, x: Tensor, like: TensorInfo, state: CodecState) -> tuple[Payload, CodecState]:
        selected = self.select(x, like, state)
        return (selected.values,), selected.state

    def _read(self, payload: Payload, like: TensorInfo) -> tuple[Tensor, Tensor]:
        if len(payload) != 1 or payload[0].dtype != self.dtype(like) or payload[0].shape != (self.max_count(like),):
            received = ", ".join(f"{x.dtype} {tuple(x.shape)}" for x in payload) or "nothing"
            raise DamagedPayload(f"{self} received {received} to decode instead of {self.max_count(like)} values")
        return payload[0], payload[0].new_empty(0, dtype=torch.uint8)

    def bound(self, x: Tensor) -> float:
        """Unscaled, the elements that are not drawn are lost.

        Scaled, a drawn element is multiplied by up to a part's length.
        """
        k = count_of_fraction(x.numel(), self.fraction)
        longest = -(-x.numel() // k) if k and self.scaled else 1
        rounded = longest * torch.finfo(x.dtype).eps if longest > 1 else 0
        return (max(longest - 1, int(k < x.numel())) + rounded) * norm(x)

    def _estimate(self, values: Tensor, drawn: StratifiedSample, dtype: torch.dtype) -> Tensor:
        max_value = torch.finfo(dtype).max
        return (values * drawn.width if self.scaled else values).clamp(-max_value, max_value).to(dtype)

    def _drawn(self, values: Tensor, like: TensorInfo, draws: int) -> Iterator[tuple[Tensor, StratifiedSample]]:
        """Yield some of the values at a time, with their indices."""
        for drawn in stratified_sample(like.numel, self.max_count(like), derive_seed(like.seed, draws)):
            yield values[drawn.first : drawn.first + len(drawn.at)], drawn
