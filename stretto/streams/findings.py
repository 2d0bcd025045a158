"""What agents find out about messages that all of them have: each examines its part, and all learn the result."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from hashlib import blake2b
from operator import attrgetter
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
from torch import Tensor

from stretto.core.decoding import decode_msgpack
from stretto.streams.stream import MessageStream

KEY_SIZE: Final = 8
NO_KEY: Final = bytes(KEY_SIZE)
"""Takes the place of the hashed key of a message without one."""
_MAX_LENGTH: Final = 300
"""The length at which the reason why a message is malformed is cut off."""

_ARRAYS: Final = (Tensor, np.ndarray)
_SHAPE_AND_TYPE: Final = attrgetter("shape", "dtype")

_decode = msgspec.msgpack.Decoder().decode


class Finding(NamedTuple):
    """What is known about a message.

    Attributes:
        shape: The structure, shapes and types of its sample, as text; "" if they do not matter.
        error: Why it is malformed; "" if it is not.
        key: What identifies it, hashed; :data:`NO_KEY` if nothing does.
        time: Its time in seconds, if there is a function for that.
    """

    shape: str = ""
    error: str = ""
    key: bytes = NO_KEY
    time: float | None = None


class Findings(msgspec.Struct, frozen=True, array_like=True):
    """The findings of one agent, in the order of the messages.

    Attributes:
        kinds: How many messages in a row have the same shape and error, with these.
        keys: The hashed keys, one after the other; empty if there is no function for keys.
        times: The times; empty if there is no function for times.
    """

    kinds: list[tuple[int, str, str]] = []
    keys: bytes = b""
    times: list[float | None] = []

    def are_ordinary(self, shape: str | None) -> bool:
        """Whether nothing needs a closer look, if samples must have this shape."""
        return not (self.keys or self.times) and all(kind[1:] == (shape, "") for kind in self.kinds)

    def __iter__(self) -> Iterator[Finding]:
        """Yields the finding for each message."""
        number = 0
        for count, shape, error in self.kinds:
            for _ in range(count):
                key = self.keys[number * KEY_SIZE : (number + 1) * KEY_SIZE] or NO_KEY
                yield Finding(shape, error, key, self.times[number] if self.times else None)
                number += 1


def examine(stream: MessageStream, messages: Iterable[bytes]) -> tuple[Findings, list[Any]]:
    """Returns what is found out about these messages, and their samples. None stands for that of a malformed one."""
    parse, key_of, time_of = stream.parse, stream.key, stream.time
    samples: list[Any] = []
    errors: dict[int, str] = {}
    keys: list[bytes] = []
    times: list[float | None] = []
    for encoded in messages:
        sample, key, time = None, NO_KEY, None
        try:
            message = _decode(encoded)
            parsed = parse(message)
            key = NO_KEY if key_of is None else _hash(key_of(message))
            time = None if time_of is None else float(time_of(message))
            sample = parsed
        except Exception as e:  # (functions of the user may raise anything)
            errors[len(samples)], key = _describe(e), NO_KEY
        samples.append(sample)
        if key_of is not None:
            keys.append(key)
        if time_of is not None:
            times.append(time)
    kinds = _find_kinds(samples, errors, same_shape=stream.same_shape)
    return Findings(kinds, b"".join(keys), times), samples


def _find_kinds(samples: list[Any], errors: dict[int, str], *, same_shape: bool) -> list[tuple[int, str, str]]:
    """Returns :attr:`Findings.kinds`. Replaces samples by None whose shape cannot be found out."""
    if not errors and samples:
        shape = common_shape(samples) if same_shape else ()
        if shape is not None:
            return [(len(samples), _as_text(shape), "")]
    kinds: list[tuple[int, str, str]] = []
    for i, sample in enumerate(samples):
        error, text = errors.get(i, ""), ""
        if same_shape and not error:
            try:
                text = _as_text(shape_of(sample))
            except Exception as e:
                samples[i], error = None, _describe(e)
        if kinds and not error and kinds[-1][1:] == (text, ""):
            kinds[-1] = kinds[-1][0] + 1, text, ""
        else:
            kinds.append((1, text, error))
    return kinds


def _describe(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"[:_MAX_LENGTH].encode(errors="replace").decode()


def divide(count: int, waiting: int, step_size: int, agents: int) -> list[list[int]]:
    """Returns the indices of the messages that each agent examines: those that it will train, if none is left out.

    Args:
        count: The number of messages.
        waiting: The number of messages before them that are not trained yet.
        step_size: The number of messages in a step of all agents.
    """
    parts: list[list[int]] = [[] for _ in range(agents)]
    for start in range(-waiting, count, step_size):
        size = min(step_size, count - start)
        boundaries = [max(0, start + size * rank // agents) for rank in range(agents + 1)]
        for part, first, last in zip(parts, boundaries, boundaries[1:], strict=False):
            part.extend(range(first, last))
    return parts


def examine_together(
    stream: MessageStream,
    messages: Sequence[bytes],
    parts: Sequence[Sequence[int]],
    rank: int,
    gather: Callable[[bytes], list[bytes] | None],
) -> tuple[list[Findings], dict[int, Any]] | None:
    """Returns the findings of all agents, and the samples that this one has made, by the index of the message.

    Args:
        parts: The indices of the messages that each agent examines.
        rank: The rank of this agent.
        gather: Returns what each agent has passed to it, or only that of this one if it has no others yet. None: the
            members have changed. Then the result is None, too.
    """

    def examine_part(part: Sequence[int]) -> Findings:
        findings, made = examine(stream, [messages[i] for i in part])
        samples.update(zip(part, made, strict=True))
        return findings

    samples: dict[int, Any] = {}
    own = examine_part(parts[rank])
    if len(parts) == 1 or not messages:
        return [own] * len(parts), samples
    gathered = gather(msgspec.msgpack.encode(own))
    if gathered is None:
        return None
    if len(gathered) < len(parts):
        return [own if i == rank else examine_part(part) for i, part in enumerate(parts)], samples
    return [decode_msgpack(found, Findings) for found in gathered], samples


def _hash(key: Any) -> bytes:
    return NO_KEY if key is None else blake2b(msgspec.msgpack.encode(key), digest_size=KEY_SIZE).digest()


def shape_of(sample: Any) -> Any:
    """Return the structure of a sample, with the shapes and types of its tensors. Equal ones can be merged."""
    if isinstance(sample, (tuple, list)):
        return tuple([shape_of(x) for x in sample])
    if isinstance(sample, _ARRAYS):
        return type(sample).__name__, tuple(sample.shape), sample.dtype
    if isinstance(sample, dict):
        return tuple([(name, shape_of(x)) for name, x in sorted(sample.items())])
    return "number" if isinstance(sample, (float, int, np.number)) else type(sample).__name__


def common_shape(samples: Sequence[Any]) -> Any:
    """Return the :func:`shape_of` all samples, in less time than one by one; None if they differ, or may do so."""
    kinds = set(map(type, samples))
    kind = kinds.pop()
    if kinds:
        return None
    if kind is Tensor:
        return shape_of(samples[0]) if len(set(map(_SHAPE_AND_TYPE, samples))) == 1 else None
    if kind is tuple and len(set(map(len, samples))) == 1:
        shapes = [common_shape(column) for column in zip(*samples, strict=True)]
        return None if None in shapes else tuple(shapes)
    return "number" if kind in (float, int) else None


def _as_text(shape: Any) -> str:
    return str(shape) if shape else ""
