"""The recommended outer optimizer: it moves each weight matrix equally far in all directions of the mean."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import ClassVar, Final

import torch
from torch import Tensor

from stretto.core import CodecState
from stretto.core.registry import register
from stretto.strategies.adaptive_outer import Adaptive, compare, trust_at
from stretto.strategies.singular_values import MAX_ROWS, equalize

LR: Final = 1.5
MOMENTUM: Final = 0.6
MAX_KEPT: Final = 2.0
"""What is kept of the velocity is at most this multiple of the mean. Equal means in a row reach 1.5."""
TRUST_GAIN: Final = 0.25
"""The trust of a matrix begins at this value, and rises by at most this much at an exchange."""
TRUSTED_AGENTS: Final = 4
"""The mean of fewer agents is nearly as long as their own steps. With them, the full step made LoRA diverge."""
_QUIET: Final = 16
"""A row or column is not raised if it is this many times smaller than the largest element of its block."""
_MAX_COLUMNS: Final = 16384
"""Of a block. Smaller blocks are stacked up to the size of the largest one."""
_LARGER_ON_GPU: Final = 2
"""A stack on a GPU is this many times larger, because starting its kernels takes longer than running them."""


@register("isotropic", kind="outer")
@dataclass(frozen=True)
class Isotropic:
    """Sets the singular values of each matrix of the mean pseudo-gradient to their mean, and takes a Nesterov step.

    Agents move far along a few directions, in which a longer step would overshoot. Along all other directions, their
    mean falls short of all-reduce. With equal singular values, one long step suits all directions. This is the idea of
    IsoLoCo (arXiv 2607.03011). There are no rates to tune.

    * The learning rate is ``1 + 0.5 trust``, and the momentum ``0.6 trust``. The ``trust`` of a matrix rises to 1
      within three exchanges; with three agents only to 0.75, and with fewer to 0.5. If the matrix points against its
      velocity, the last step went too far: then ``trust`` falls, to 0 at a cosine of -0.25.
    * The velocity is cut when the means shrink quickly. A matrix that no agent has changed takes no step.
    * A tensor with more than two dimensions, such as that of a convolution, counts as the squarest matrix with the
      same order of elements. A large matrix is divided into blocks of at most 128 by 16,384 elements.
    * Elements of the mean that are zero stay zero. So weights that no agent has ever changed keep their values. Rows
      and columns that hardly change are not raised either, such as unused rows of an embedding, which only decay.
    * Vectors, such as biases and flat shards, take the step of :class:`~stretto.strategies.adaptive_outer.Adaptive`.

    Each agent computes the step on the device of its model, and all get the same bits
    (:mod:`stretto.strategies.singular_values`).

    >>> mean = torch.tensor([3.0, 0.0, 0.0, 1.0])
    >>> Isotropic().update(mean, None, parameters=[torch.empty(2, 2)])[0].round()
    tensor([3., 0., 0., 3.])
    """

    kind: ClassVar[str] = "outer"

    def init(self, like: Tensor) -> CodecState:
        return None

    def update(
        self, mean: Tensor, state: CodecState, part: float = 1.0, agents: int = 2, parameters: Sequence[Tensor] = ()
    ) -> tuple[Tensor, CodecState]:
        """Return the step and the new state, which is ``Adaptive``'s with the trust of each matrix.

        Args:
            agents: the number of agents in ``mean``.
            parameters: the tensors whose elements ``mean`` has, in order. Only their shapes and devices are used.
        """
        if mean.is_meta or not any(map(is_matrix, parameters)):
            return Adaptive().update(mean, state, part, agents)
        step, sizes = mean * part, [p.numel() for p in parameters]
        velocity = torch.zeros_like(mean) if state is None else state["velocity"].clone()
        vectors = [(step[:0], velocity[:0])]
        former_trusts, trusts = iter((state or {}).get("trusts", ())), []
        for p, own_step, own_velocity in zip(parameters, step.split(sizes), velocity.split(sizes), strict=True):
            if is_matrix(p):
                trusts.append(_step_matrix(p, own_step, own_velocity, next(former_trusts, TRUST_GAIN), agents))
            else:
                vectors.append((own_step, own_velocity))
        return step, _step_vectors(vectors, state, agents) | {"velocity": velocity, "trusts": trusts}

    def momentum_of(self, state: CodecState) -> Tensor | None:
        return Adaptive().momentum_of(state)

    def state_from_momentum(self, velocity: Tensor) -> CodecState:
        return Adaptive().state_from_momentum(velocity)


def _step_matrix(parameter: Tensor, step: Tensor, velocity: Tensor, trust: float, agents: int) -> float:
    """Turn the mean in ``step`` into the step, and update ``velocity``. Both are 1-d. Return the new trust."""
    if not step.any():
        return trust
    equalize_blocks(parameter, step, MAX_ROWS)
    cosine, length = compare(step, velocity)
    trust = next_trust(trust, cosine, agents)
    kept = min(MOMENTUM * trust, MAX_KEPT * length)
    velocity.mul_(kept).add_(step)  # (no add_(alpha=): only some processors round its product)
    step.add_(velocity * (MOMENTUM * trust)).mul_(1 + (LR - 1) * trust)
    return trust


def next_trust(trust: float, cosine: float, agents: int) -> float:
    """Return the trust after an exchange with this cosine between the step and the velocity."""
    return min(trust + TRUST_GAIN, max(2, agents) / TRUSTED_AGENTS, trust_at(cosine))


def equalize_blocks(parameter: Tensor, step: Tensor, max_rows: int) -> None:
    """Equalize the mean of a matrix in place. ``step`` is 1-d, or has a row for each of several such matrices."""
    device = parameter.device if step.is_cpu and not parameter.is_mps else step.device  # (MPS has no float64)
    for blocks in _stacks_of_blocks(step.view(-1, *_matrix_shape(parameter)), device, max_rows):
        mean = blocks.flatten(0, 1).float().to(device)
        blocks.copy_(torch.where(_is_unused(mean), mean, equalize(mean)).view_as(blocks))


def _is_unused(mean: Tensor) -> Tensor:
    """Return which elements of a stack of matrices are zero, or belong to a quiet row or column."""
    sizes = mean.abs()
    rows, columns = sizes.amax(2, keepdim=True), sizes.amax(1, keepdim=True)
    least = rows.amax(1, keepdim=True) * (1 / _QUIET)
    return (sizes == 0) | (rows < least) | (columns < least)


def _step_vectors(vectors: Sequence[tuple[Tensor, Tensor]], state: CodecState, agents: int) -> CodecState:
    """Do the same for these pairs of a step and a velocity, all as one vector. Return the state of ``Adaptive``."""
    steps, velocities = zip(*vectors, strict=True)
    before = None if state is None else state | {"velocity": torch.cat(velocities)}
    step, after = Adaptive().update(torch.cat(steps), before, agents=agents)
    for targets, values in (steps, step), (velocities, after["velocity"]):
        for target, value in zip(targets, values.split([len(x) for x in targets]), strict=True):
            target.copy_(value)
    return after


def is_matrix(parameter: Tensor) -> bool:
    return min(_matrix_shape(parameter)) > 1


def _matrix_shape(parameter: Tensor) -> tuple[int, int]:
    shape = parameter.shape
    return max(((math.prod(shape[:i]), math.prod(shape[i:])) for i in range(len(shape) + 1)), key=min)


def _stacks_of_blocks(matrices: Tensor, device: torch.device, max_rows: int) -> Iterator[Tensor]:
    """Divide matrices into blocks of about equal size. Yield views of shape ``(matrices, blocks, rows, columns)``."""
    wide = matrices.mT if matrices.shape[1] > matrices.shape[2] else matrices
    _, height, width = wide.shape
    rows = math.ceil(height / math.ceil(height / max_rows))
    whole = height - height % rows
    columns = _MAX_COLUMNS * (1 if device.type == "cpu" else _LARGER_ON_GPU)
    for part in wide.tensor_split(math.ceil(width / _MAX_COLUMNS), dim=2):
        yield from part[:, :whole].unflatten(1, (-1, rows)).split(columns // part.shape[2], dim=1)
        if whole < height:
            yield part[:, None, whole:]
