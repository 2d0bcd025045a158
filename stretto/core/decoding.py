"""Decodes JSON and MessagePack into typed values, in any thread.

msgspec examines a struct when it first decodes one. If another thread decodes the same struct meanwhile, the process
crashes. So decoders are made one at a time.
"""

from __future__ import annotations

import os
import threading
from functools import cache
from typing import Any, Final, overload

import msgspec

_LOCK: Final = threading.RLock()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_LOCK.acquire, after_in_parent=_LOCK.release, after_in_child=_LOCK.release)


@cache
def _find_decoder(make: Any, kind: Any) -> Any:
    with _LOCK:
        return make(kind)


@overload
def decode_json[T](data: Any, kind: type[T]) -> T: ...
@overload
def decode_json(data: Any, kind: Any) -> Any: ...
def decode_json(data: Any, kind: Any) -> Any:
    """Return ``msgspec.json.decode(data, type=kind)``."""
    return _find_decoder(msgspec.json.Decoder, kind).decode(data)


@overload
def decode_msgpack[T](data: Any, kind: type[T]) -> T: ...
@overload
def decode_msgpack(data: Any, kind: Any) -> Any: ...
def decode_msgpack(data: Any, kind: Any) -> Any:
    """Return ``msgspec.msgpack.decode(data, type=kind)``."""
    return _find_decoder(msgspec.msgpack.Decoder, kind).decode(data)
