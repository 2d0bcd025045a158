"""Writes the messages between the hooks and their machine process as JSON.

Each JSON object names the type that it stands for, so tuples, sets and the keys of dicts arrive as they were sent.
"""

from __future__ import annotations

import json
from enum import Enum
from typing import Any, Final

_CONTAINERS: Final[dict[str, Any]] = {kind.__name__: kind for kind in (dict, tuple, set, frozenset)}
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"))
_PLAIN: Final = (type(None), str, int, float)
_MESSAGES: Final[dict[str, type]] = {}


class Message:
    """The base of the enums and dataclasses that can be sent. They hold numbers, text, containers and messages."""

    def __init_subclass__(cls) -> None:
        _MESSAGES[cls.__name__] = cls


def encode(message: Message) -> bytes:
    return _ENCODER.encode(_to_json(message)).encode()


def decode(data: bytes | str) -> Any:
    return json.loads(data, object_hook=_from_json)


def decode_field(data: str, name: str) -> Any:
    """Return one field of a message, without the need to import the types of the others."""
    [fields] = json.loads(data).values()
    return decode(json.dumps(dict(fields)[name]))


def _to_json(x: Any) -> Any:
    if isinstance(x, _PLAIN):
        return x
    if isinstance(x, list):
        return [item if isinstance(item, _PLAIN) else _to_json(item) for item in x]
    if isinstance(x, Enum):
        return {type(x).__name__: [["value", x.value]]}
    if isinstance(x, Message):
        return {type(x).__name__: [*zip(vars(x), _to_json([*vars(x).values()]), strict=True)]}
    if isinstance(x, dict):
        return {"dict": [[_to_json(key), _to_json(value)] for key, value in x.items()]}
    for name, kind in _CONTAINERS.items():
        if isinstance(x, kind):
            return {name: _to_json(list(x))}
    raise TypeError(f"a message cannot hold a {type(x).__name__}")


def _from_json(tagged: dict[str, Any]) -> Any:
    [(name, items)] = tagged.items()
    return _CONTAINERS[name](items) if name in _CONTAINERS else _MESSAGES[name](**dict(items))
