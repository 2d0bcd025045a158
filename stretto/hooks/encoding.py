"""Writes the messages between the hooks and their machine process as JSON.

Each JSON object names the type that it stands for, so tuples, sets and the keys of dicts arrive as they were sent.
"""

from __future__ import annotations

import io
import json
import struct
from enum import Enum
from typing import Any, Final

_CONTAINERS: Final[dict[str, Any]] = {kind.__name__: kind for kind in (dict, tuple, set, frozenset)}
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"))
_PLAIN: Final = (type(None), str, int, float, bytes)
_LENGTHS: Final = struct.Struct("<II")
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


def encode_frame(message: Message) -> bytes:
    """Return a message for a :class:`FrameReader`. It may also hold bytes, which follow its JSON as they are."""
    raw: list[bytes] = []

    def set_aside(data: bytes) -> dict[str, int]:
        raw.append(data)
        return {"bytes": len(data)}

    text = json.dumps(_to_json(message), default=set_aside).encode()
    return b"".join([_LENGTHS.pack(len(text), sum(map(len, raw))), text, *raw])


class FrameReader:
    """Finds the messages in a stream of frames."""

    def __init__(self) -> None:
        self._unread = bytearray()

    def read(self, data: bytes) -> list[Any]:
        """Return the messages that these bytes complete."""
        self._unread += data
        messages = []
        while len(self._unread) >= _LENGTHS.size:
            of_text, of_raw = _LENGTHS.unpack_from(self._unread)
            if len(self._unread) < (end := _LENGTHS.size + of_text + of_raw):
                break
            messages.append(_decode_frame(io.BytesIO(self._unread[_LENGTHS.size : end]), of_text))
            del self._unread[:end]
        return messages


def _decode_frame(frame: io.BytesIO, text_length: int) -> Any:
    def from_json(tagged: dict[str, Any]) -> Any:
        return frame.read(tagged["bytes"]) if "bytes" in tagged else _from_json(tagged)

    return json.loads(frame.read(text_length), object_hook=from_json)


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
