"""The results of an evaluation as named numbers, and which way is better for each."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from numbers import Real
from typing import Any, Final

from stretto.errors import UsageError

_LOWER_IS_BETTER: Final = re.compile(r"loss|losses|error|errors|perplexity|ppl|nll|mse|rmse|mae|mape|wer|cer")
_HIGHER_IS_BETTER: Final = re.compile(r"accuracy|acc|auc|auroc|auprc|f|precision|recall|dice|iou|miou")
_FILLERS: Final = frozenset({"train", "val", "valid", "validation", "test", "eval", "mean", "rate"})


@dataclass(frozen=True, slots=True)
class Evaluation:
    """What one client has measured.

    Attributes:
        metrics: the results by name.
        higher_is_better: the direction of those results for which the client's script has stated it.
    """

    metrics: dict[str, float] = field(default_factory=dict)
    higher_is_better: dict[str, bool] = field(default_factory=dict)

    @classmethod
    def of(cls, results: object, higher_is_better: Mapping[str, bool] | None = None) -> Evaluation:
        """Read what a user's function has returned. A list ``recall`` becomes ``recall[0]``, ``recall[1]``, and so on.

        Raises:
            UsageError: a result is neither a number nor made of numbers.
        """
        if not isinstance(results, Mapping):
            raise UsageError(
                f"evaluate= or test= has returned a {type(results).__name__}: return a dict of numbers by name, or "
                "Stop() from test="
            )
        found, stated = cls(), higher_is_better or {}
        for name, value in results.items():
            numbers = dict(_numbers(str(name), value))
            found.metrics.update(numbers)
            if name in stated:
                found.higher_is_better.update(dict.fromkeys(numbers, bool(stated[name])))
        return found


def usual_direction(name: str) -> bool | None:
    """Return whether higher is better for a metric whose name ends in a well-known word; None for any other.

    A name that points both ways, such as ``loss_iou`` or ``neg_mse``, gives None, too.

    >>> [usual_direction(name) for name in ("val_mse", "top5Accuracy", "recall_by_class[3]", "accuracy_drop")]
    [False, True, True, None]
    """
    words = re.findall("[a-z]+", re.sub("(?<=[a-z0-9])(?=[A-Z])", " ", name).lower())
    subject = re.split(r"\b(?:by|per|at)\b", " ".join(words))[0].split()
    last = next((word for word in reversed(subject) if word not in _FILLERS), "")
    if "neg" in words:
        return None
    if _LOWER_IS_BETTER.fullmatch(last):
        return False
    return True if _HIGHER_IS_BETTER.fullmatch(last) and not any(map(_LOWER_IS_BETTER.fullmatch, words)) else None


def _numbers(name: str, value: Any) -> Iterator[tuple[str, float]]:
    if hasattr(value, "tolist"):  # (tensors, and NumPy's arrays and numbers)
        value = value.item() if all(size == 1 for size in getattr(value, "shape", (0,))) else value.tolist()
    if isinstance(value, Real):
        yield name, float(value)
    elif isinstance(value, list | tuple | Mapping):
        for key, part in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _numbers(f"{name}[{key}]", part)
    else:
        raise UsageError(f"the result {name!r} of an evaluation is a {type(value).__name__}: return numbers")
