"""Reads a loss from the top of its autograd graph, as a linear combination of sums and means over samples."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from string import digits
from typing import Any, Final

from torch import Tensor

from ..calls.gradients import walk_graph
from .trace import MARK, Mark

_REDUCTIONS: Final = re.compile(r"Sum|Mean|NllLoss(2D)?|(Mse|SmoothL1|Huber|\w+Margin)Loss|BinaryCrossEntropy\w*")
_LINEAR: Final = re.compile(
    r"Add|Sub|Rsub|Neg|Mul|Div|Where|Sum|Mean|Stack|Cat|Select|ToCopy|Clone|Alias|View|UnsafeView|Squeeze|Unsqueeze"
)
_IDENTITIES: Final = ("_DDPSink", "BackwardHookFunction", "Alias")
_MEAN: Final = 1  # ATen's number for reduction="mean".


class ObstacleError(Exception):
    """Slices would change the loss. The message is a clause that says why."""


class CombinationError(ObstacleError):
    """The loss combines samples. Other obstacles may only be due to the few samples of a slice."""


@dataclass(frozen=True)
class Formula:
    """A node of a tested loss. It has no ``operands`` if it reduces over the samples, or does not depend on them."""

    name: str
    operands: tuple[Formula | None, ...] = ()
    reduces: bool = False
    reduction: int | None = None
    divides_by_count: bool = False
    is_ragged: bool = field(default=False, compare=False)
    is_in_model: bool = field(default=False, compare=False)


@dataclass(frozen=True)
class Term:
    """A reduction over the samples in one step's loss, or a penalty on the weights.

    Attributes:
        size: the elements that it gets.
        items: those that are not ignored, or the sum of their class weights.
        is_ragged: whether one sample may have more items than another.
        counts: the sums over samples that it is divided by, as far as the graph tells. A mean has its items here.
        factors: all other numbers that it is multiplied by.
        is_in_model: whether it gets only the real rows of a filled slice.
    """

    node: Any
    size: int
    items: float
    is_ragged: bool
    counts: tuple[float, ...]
    factors: tuple[float, ...]
    is_penalty: bool = False
    is_in_model: bool = False

    @property
    def may_be_masked(self) -> bool:
        """Whether the samples of another batch may count unequally."""
        is_plain_mean = _name(self.node) == "Mean" or _saved(self.node, "reduction") == _MEAN
        return self.is_masked or len(self.counts) > is_plain_mean or _name(self.node).startswith("NllLoss")

    @property
    def is_masked(self) -> bool:
        """Whether the samples may count unequally."""
        return self.is_ragged or any(count != self.size for count in self.counts)


def find_formula(loss: Tensor) -> Formula:
    """Return the formula of a loss that a trace has marked.

    Raises:
        ObstacleError: it is no linear combination of sums and means.
    """
    return _find_formula(_skip_identities(loss.grad_fn, loss.output_nr))


def _find_formula(node: Any) -> Formula:
    name = _name(node)
    mark: Mark | None = node.metadata.get(MARK)
    if mark is None:
        if any(MARK in one.metadata for one in walk_graph([node])):
            raise ObstacleError(f"its loss cannot be followed through {name}")
        return _find_penalty(node)
    if not mark.mixed_by:
        raise ObstacleError("its loss is put together from single samples")
    if mark.items and _REDUCTIONS.fullmatch(name):
        if not (all(mark.items) or mark.is_selected):
            raise ObstacleError("its loss treats samples by their position in the batch")
        is_ragged = mark.is_selected or len(set(mark.items)) > 1
        return Formula(
            name, reduces=True, reduction=_saved(node, "reduction"), is_ragged=is_ragged, is_in_model=mark.is_in_model
        )
    operands = _list_operands(node)
    divides_by_count = name == "Div" and mark.has_count
    is_nonlinear = name in ("Mul", "Div", "Where") and (mark.has_statistic or (name == "Div" and any(operands[1:])))
    if not _LINEAR.fullmatch(name) or mark.items or (is_nonlinear and not divides_by_count):
        raise CombinationError(f"its loss combines the samples of a batch (in {mark.mixed_by}, then {name})")
    found = tuple(one and _find_formula(one) for one in operands)
    if name == "Mul" and len(found) == 2 and all(found):
        raise ObstacleError("its loss multiplies two terms that both have gradients")
    return Formula(name, found, divides_by_count=divides_by_count)


def _find_penalty(node: Any) -> Formula:
    """Return the formula of a penalty on the weights, down to its last factor, which may be ``1 / len(x)``."""
    operands = _list_operands(node)
    has_factor = _name(node) in ("Mul", "Div") and operands[0] and not any(operands[1:])
    return Formula(_name(node), tuple(one and _find_penalty(one) for one in operands) if has_factor else ())


def read_terms(loss: Tensor, formula: Formula) -> list[Term] | None:
    """Return the terms of a loss; None if it has another formula. That waits for the device, if it has a count."""
    root = _skip_identities(loss.grad_fn, loss.output_nr)
    return list(_read_terms(root, formula, (), ())) if _matches(root, formula) else None


def is_compiled(loss: Tensor) -> bool:
    """Return whether ``torch.compile`` hides a part of the formula."""
    waiting = [_skip_identities(loss.grad_fn, loss.output_nr)]
    while waiting:
        if (name := _name(node := waiting.pop())) == "CompiledFunction":
            return True
        if _LINEAR.fullmatch(name) and not _REDUCTIONS.fullmatch(name):
            waiting += filter(None, _list_operands(node))
    return False


def _matches(node: Any, formula: Formula | None) -> bool:
    if node is None or formula is None:
        return node is formula
    if formula.reduces and _saved(node, "reduction") != formula.reduction:
        return False
    if _name(node) != formula.name or not formula.operands:
        return _name(node) == formula.name
    operands = _list_operands(node)
    return len(operands) == len(formula.operands) and all(map(_matches, operands, formula.operands))


def _read_terms(node: Any, formula: Formula, counts: tuple[float, ...], factors: tuple[float, ...]) -> Iterator[Term]:
    if formula.reduces:
        size, items = _count_items(node, formula.name)
        is_mean = formula.name == "Mean" or formula.reduction == _MEAN
        counts = (*counts, items) if is_mean else counts
        is_ragged = formula.is_ragged or items != size
        yield Term(node, size, items, is_ragged, counts, factors, is_in_model=formula.is_in_model)
    elif not formula.operands:
        yield Term(node, 0, 0, is_ragged=False, counts=counts, factors=factors, is_penalty=True)
    if not formula.operands:
        return
    if formula.name in ("Mul", "Div"):
        constant = _saved(node, "other" if formula.operands[0] else "self")
        value = abs(float(constant.float().abs().mean() if getattr(constant, "ndim", 0) else constant))
        if formula.divides_by_count:
            counts = (*counts, value)
        else:
            factors = (*factors, 1 / value if formula.name == "Div" and value else value)
    for operand, inner in zip(_list_operands(node), formula.operands, strict=True):
        if inner is not None:
            yield from _read_terms(operand, inner, counts, factors)


def _count_items(node: Any, name: str) -> tuple[int, float]:
    if name.startswith("NllLoss"):
        return _saved(node, "target").numel(), float(_saved(node, "total_weight"))
    size = math.prod(_saved(node, "self_sym_sizes") if name in ("Sum", "Mean") else _saved(node, "self").shape)
    return size, size


def _saved(node: Any, name: str) -> Any:
    return getattr(node, f"_saved_{name}", None)


def _name(node: Any) -> str:
    return type(node).__name__.rstrip(digits).removesuffix("Backward")


def _list_operands(node: Any) -> list[Any]:
    return [_skip_identities(*edge) for edge in node.next_functions]


def _skip_identities(node: Any, output: int) -> Any:
    while _name(node) in _IDENTITIES:
        node, output = node.next_functions[output]
    return node
