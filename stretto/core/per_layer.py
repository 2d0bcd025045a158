"""Settings that differ between layers: pairs of a key and a value, where the key selects parameters.

A key is ``biases``, ``norms`` or ``embeddings``, or a pattern of parameter names such as ``'embed.*'`` (with ``*``,
``?`` and ``[…]``). The first matching key applies.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from fnmatch import fnmatchcase
from typing import Any, Final

from stretto.core.tensor_info import ParameterInfo
from stretto.errors import UsageError

type ByLayer[T] = tuple[tuple[str, T], ...]
"""Pairs of a key that selects parameters, and the value for these parameters."""

ROLES: Final = {"biases": "bias", "norms": "norm", "embeddings": "embedding"}
_SHOWN: Final = 4  # (names in an error message)


def parse_per_layer[T](given: Any, read: Callable[[Any], T], example: str) -> ByLayer[T]:
    """Convert pairs or a dict to pairs.

    Args:
        given: the pairs, or a dict.
        read: converts each value.
        example: a valid argument, shown in the error message.

    Raises:
        UsageError: ``given`` is neither, or a key is not a string.
    """
    try:
        pairs = [(key, value) for key, value in (given.items() if isinstance(given, Mapping) else given)]
    except TypeError, ValueError:
        raise UsageError(f"per_layer({given}): write pairs, such as {example}") from None
    for key, _ in pairs:
        if not isinstance(key, str) or not key:
            raise UsageError(f"per_layer: {key!r} is neither {', '.join(ROLES)} nor a pattern of parameter names")
    return tuple((key, read(value)) for key, value in pairs)


def value_for[T](pairs: ByLayer[T], parameter: ParameterInfo, rest: T) -> T:
    """Return the value of the first key that matches the parameter, or ``rest`` if none does."""
    return next((value for key, value in pairs if _matches(key, parameter)), rest)


def check_layers[T](pairs: ByLayer[T], parameters: Iterable[ParameterInfo]) -> None:
    """Check that every pattern matches at least one of the model's parameters.

    ``biases``, ``norms`` and ``embeddings`` may match none.

    Raises:
        UsageError: a pattern matches no parameter. The message names some parameters.
    """
    parameters = list(parameters)
    for key, _ in pairs:
        if key not in ROLES and not any(_matches(key, parameter) for parameter in parameters):
            names = ", ".join(parameter.name for parameter in parameters[:_SHOWN]) + (
                ", …" if len(parameters) > _SHOWN else ""
            )
            raise UsageError(
                f"per_layer: {key!r} matches no parameter of {names}: write {', '.join(ROLES)} or a pattern of names"
            )


def _matches(key: str, parameter: ParameterInfo) -> bool:
    return parameter.role == ROLES[key] if key in ROLES else fnmatchcase(parameter.name, key)
