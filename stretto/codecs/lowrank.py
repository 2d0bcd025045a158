"""Low-rank gradient compression with PowerSGD: each matrix is sent as the product of two thin ones.

How it works (Vogels, Karimireddy, Jaggi: PowerSGD, NeurIPS 2019, algorithm 1). Each parameter with two or more
dimensions is a matrix M of n rows and m columns: its first dimension, and the product of the others. All agents hold
the same m x r basis Q.

1. The first pass averages P = M Q over agents.
2. Each agent orthonormalizes the columns of that mean, and the second pass averages Mᵀ P.
3. The mean of all M is approximated by P (mean of Mᵀ P)ᵀ. This projects the mean on r directions, which one step of
   power iteration has turned towards the largest singular vectors.

The second mean is the basis of the next round, so the power iteration continues from round to round. Vectors, and
matrices so small that their factors are no smaller, are sent uncompressed in the first pass.

All agents must decode the same bits, even on different processors. So everything that an agent computes from a mean
uses :mod:`stretto.codecs.linalg`; ordinary matrix products only produce values that are averaged afterwards. The
factors are stored as rows, so that such a product reads M only once.

P and Mᵀ P are sums of many elements, which may overflow although the elements do not. So basis and P are scaled by
2^-16 first, which only loses bits of nearly denormal numbers.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from typing import ClassVar, Final, NamedTuple

import torch
from torch import Tensor

from stretto.codecs.base import BaseCodec, NonFiniteRule, flat_float32, non_finite_error
from stretto.codecs.linalg import multiply, orthonormalise
from stretto.core import CodecState, ParameterInfo, Payload, TensorInfo
from stretto.core.registry import register
from stretto.core.tensor_info import derive_seed
from stretto.errors import DamagedPayload, UsageError


class LowRankMatrix(NamedTuple):
    """A parameter as a matrix.

    Attributes:
        name: name of the parameter.
        start: its first element in the tensor.
        rows, columns: its shape as a matrix.
        p_start, q_start: where its factors start in the concatenation of all P, and of all Q.
    """

    name: str
    start: int
    rows: int
    columns: int
    p_start: int
    q_start: int


class FactorLayout(NamedTuple):
    """Which parameters of a flat tensor are compressed, and where their factors are stored.

    Attributes:
        matrices: the compressed parameters.
        uncompressed: ranges of elements that are sent as they are.
        p_numel, q_numel, uncompressed_numel: total number of elements of all P, all Q, and these ranges.
    """

    matrices: tuple[LowRankMatrix, ...]
    uncompressed: tuple[tuple[int, int], ...]
    p_numel: int
    q_numel: int
    uncompressed_numel: int


@lru_cache(maxsize=256)
def layout_of(parameters: tuple[ParameterInfo, ...], rank: int) -> FactorLayout:
    """Return the layout for these parameters. A matrix is compressed if its factors have fewer elements."""
    matrices: list[LowRankMatrix] = []
    uncompressed: list[tuple[int, int]] = []
    at = p_numel = q_numel = 0
    for parameter in parameters:
        rows, columns = _matrix_shape(parameter)
        if rank * (rows + columns) < parameter.numel:
            matrices.append(LowRankMatrix(parameter.name, at, rows, columns, p_numel, q_numel))
            p_numel, q_numel = p_numel + rank * rows, q_numel + rank * columns
        elif parameter.numel:
            start = uncompressed.pop()[0] if uncompressed and uncompressed[-1][1] == at else at
            uncompressed.append((start, at + parameter.numel))
        at += parameter.numel
    return FactorLayout(
        tuple(matrices), tuple(uncompressed), p_numel, q_numel, sum(stop - start for start, stop in uncompressed)
    )


def _matrix_shape(parameter: ParameterInfo) -> tuple[int, int]:
    """Rows and columns of the parameter as a matrix."""
    rows = parameter.shape[0] if parameter.shape else 1
    return rows, parameter.numel // rows if rows else 0


def describe_parameter(parameter: ParameterInfo, rank: int) -> str:
    """Return a sentence that says how the parameter is sent, and why."""
    rows, columns = _matrix_shape(parameter)
    name = parameter.name or "the tensor"
    if len(parameter.shape) < 2:
        return f"{name} is sent uncompressed: it is a vector of {parameter.numel}"
    factors = rank * (rows + columns)
    if factors >= parameter.numel:
        return f"{name} is sent uncompressed: {rows} x {columns} is no more than two factors of rank {rank}, {factors}"
    return f"{name} is sent with rank {rank}: {factors} numbers instead of {rows} x {columns} = {parameter.numel}"


FACTOR_SCALE: Final = 2.0**-16


@register("lowrank", kind="codec")
@dataclass(frozen=True)
class LowRank(BaseCodec):
    """Approximates each matrix by a product of rank `rank` (PowerSGD); vectors are sent uncompressed.

    ``like.parameters`` gives the shapes of the matrices; :meth:`explain` says how each parameter is sent. The state is
    the basis: ``rank`` times the columns of all matrices. The tensor must not change between ``encode`` and
    ``next_pass``. With ``nonfinite="pass"``, NaN or infinity turns its whole matrix into NaN, and the basis stays
    unchanged.

    Vogels, Karimireddy, Jaggi: PowerSGD, 2019, algorithm 1. Use it with feedback (algorithm 2).

    Raises:
        UsageError: ``rank`` is not at least 1.
    """

    paper: ClassVar[str] = "Vogels et al. 2019"
    when: ClassVar[str] = "the network is slow and there are many agents; use it with feedback"

    rank: int = 4
    nonfinite: NonFiniteRule = field(default="raise", kw_only=True)

    def __post_init__(self) -> None:
        if not isinstance(self.rank, int) or isinstance(self.rank, bool) or self.rank < 1:
            raise UsageError(f"lowrank({self.rank}): the rank must be a whole number of at least 1")
        if self.nonfinite not in ("raise", "pass"):
            raise UsageError(f"lowrank(nonfinite={self.nonfinite!r}): write 'raise' or 'pass'")

    @property
    def summable(self) -> bool:
        return True

    @property
    def passes(self) -> int:
        return 2

    def explain(self, like: TensorInfo) -> list[str]:
        """Return for each parameter a sentence that says how it is sent, and why."""
        return [describe_parameter(parameter, self.rank) for parameter in like.parameters]

    def init(self, like: TensorInfo) -> CodecState:
        """Return the random initial ``basis``: all Q, as rows of length 2^-16, equal at all agents."""
        generator = torch.Generator().manual_seed(derive_seed(like.seed, self.rank))
        layout = layout_of(like.parameters, self.rank)
        return {"basis": self._basis(torch.randn(layout.q_numel, generator=generator), layout)}

    def encode(self, x: Tensor, like: TensorInfo, state: CodecState) -> tuple[Payload, CodecState]:
        flat, layout = flat_float32(x), layout_of(like.parameters, self.rank)
        out = torch.empty(layout.p_numel + layout.uncompressed_numel)
        for m in layout.matrices:
            torch.mm(self._q(state["basis"], m), _matrix(flat, m).t(), out=self._p(out, m))
        _gather(flat, layout, out)
        if self.nonfinite == "raise" and not out.isfinite().all():
            raise non_finite_error(flat, like, self)
        return (out,), {**state, "tensor": flat}

    def next_pass(self, mean: Payload, like: TensorInfo, state: CodecState) -> tuple[Payload, CodecState]:
        """Orthonormalize the mean of all P, and return the transposed products with it.

        Raises:
            DamagedPayload: the payload has another shape or dtype.
        """
        layout = layout_of(like.parameters, self.rank)
        agreed = self._expect_one_tensor(mean, layout.p_numel + layout.uncompressed_numel).clone()
        out = torch.empty(layout.q_numel)
        for m in layout.matrices:
            p = self._p(agreed, m)
            orthonormalise(p)
            torch.mm(p * FACTOR_SCALE, _matrix(state["tensor"], m), out=self._q(out, m))
        return (out,), {"basis": state["basis"], "agreed": agreed}

    def decode(self, payload: Payload, like: TensorInfo, state: CodecState) -> tuple[Tensor, CodecState]:
        layout, agreed = layout_of(like.parameters, self.rank), state["agreed"]
        q = self._expect_one_tensor(payload, layout.q_numel)
        out = torch.empty(like.numel, dtype=like.dtype)
        for m in layout.matrices:
            multiply(self._p(agreed, m), self._q(q, m), 1 / FACTOR_SCALE, _matrix(out, m))
        _scatter(agreed, layout, out)
        return out.view(like.shape), {"basis": self._basis(q, layout, state["basis"])}

    def subtract_sent(self, y: Tensor, payload: Payload, like: TensorInfo, state: CodecState) -> None:
        """Subtract from ``y`` (float32, flat) what this agent's second payload contains.

        Uncompressed ranges become zero.
        """
        layout = layout_of(like.parameters, self.rank)
        for m in layout.matrices:
            p = self._p(state["agreed"], m) / FACTOR_SCALE
            _matrix(y, m).addmm_(p.t(), self._q(payload[0], m), alpha=-1)
        for start, stop in layout.uncompressed:
            y[start:stop].zero_()

    def size(self, like: TensorInfo) -> int:
        layout = layout_of(like.parameters, self.rank)
        return 4 * (layout.p_numel + layout.q_numel + layout.uncompressed_numel)

    def bound(self, x: Tensor) -> float:
        """A projection never loses more than the norm of the tensor."""
        return float(torch.linalg.vector_norm(x, dtype=torch.float64))

    def _basis(self, q: Tensor, layout: FactorLayout, before: Tensor | None = None) -> Tensor:
        """Normalize all Q. Vectors that cannot be normalized keep their value from ``before``."""
        out = torch.zeros(layout.q_numel) if before is None else before.clone()
        for m in layout.matrices:
            vectors = self._q(q, m).double()
            unit = vectors / torch.linalg.vector_norm(vectors, dim=1, keepdim=True) * FACTOR_SCALE
            self._q(out, m).copy_(torch.where(unit.isfinite().all(1, keepdim=True), unit, self._q(out, m)))
        return out

    def _p(self, flat: Tensor, m: LowRankMatrix) -> Tensor:
        return flat[m.p_start : m.p_start + self.rank * m.rows].view(self.rank, m.rows)

    def _q(self, flat: Tensor, m: LowRankMatrix) -> Tensor:
        return flat[m.q_start : m.q_start + self.rank * m.columns].view(self.rank, m.columns)

    def _expect_one_tensor(self, payload: Payload, numel: int) -> Tensor:
        if len(payload) != 1 or payload[0].dtype != torch.float32 or payload[0].shape != (numel,):
            received = ", ".join(f"{x.dtype} {tuple(x.shape)}" for x in payload) or "nothing"
            raise DamagedPayload(
                f"{self} received {received} instead of {numel} numbers (float32): check that all agents run the same "
                "version with the same strategy"
            )
        return payload[0]


def _matrix(flat: Tensor, m: LowRankMatrix) -> Tensor:
    return flat[m.start : m.start + m.rows * m.columns].view(m.rows, m.columns)


def _uncompressed_ranges(flat: Tensor, layout: FactorLayout, agreed: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield each uncompressed range of the tensor, and its place in the first payload, after all P."""
    at = layout.p_numel
    for start, stop in layout.uncompressed:
        yield flat[start:stop], agreed[at : at + stop - start]
        at += stop - start


def _gather(flat: Tensor, layout: FactorLayout, out: Tensor) -> None:
    for source, target in _uncompressed_ranges(flat, layout, out):
        target.copy_(source)


def _scatter(agreed: Tensor, layout: FactorLayout, out: Tensor) -> None:
    for source, target in _uncompressed_ranges(out, layout, agreed):
        source.copy_(target)
