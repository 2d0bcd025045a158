"""Strategies in checkpoints that were written when some of their arguments had other defaults.

The text of a strategy leaves out arguments with their default values. So a run that is resumed from such a checkpoint
would go on with the new values.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from stretto.core.registry import split


class FormerDefault(NamedTuple):
    """The default value that an argument had.

    Attributes:
        position: the position of the argument, if it can be given without its name.
    """

    name: str
    value: float
    position: int | None = None


_FORMER_DEFAULTS: Final = {
    "demo": FormerDefault("fraction", 0.0078125, 1),
    "eager_diloco": FormerDefault("outer_lr", 0.7),
}
_KEYWORD: Final = re.compile(r"(\w+)=")


def restore_defaults(state: Mapping[str, Any], strategy: str) -> str:
    """Return the strategy of a checkpoint, with the default values of the time when it was written."""
    return strategy if "means" in state else with_former_defaults(strategy)  # (newer checkpoints have "means")


def with_former_defaults(strategy: str) -> str:
    """The same strategy with former defaults written out; further lines of the text are left as they are.

    >>> with_former_defaults("eager_diloco(8)"), with_former_defaults("demo(0.9, 0.01)"), with_former_defaults("demo")
    ('eager_diloco(8, outer_lr=0.7)', 'demo(0.9, 0.01)', 'demo(fraction=0.0078125)')
    """
    first, *rest = strategy.split("\n")
    name, _, inside = first.removesuffix(")").partition("(")
    former = _FORMER_DEFAULTS.get(name)
    if former is None:
        return strategy
    arguments = split(inside)
    named = {match[1] for argument in arguments if (match := _KEYWORD.match(argument))}
    positional = len(arguments) - len(named)
    if former.name not in named and (former.position is None or positional <= former.position):
        arguments.append(f"{former.name}={former.value}")
    return "\n".join([f"{name}({', '.join(arguments)})", *rest])
