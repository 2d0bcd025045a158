"""All exceptions of Stretto. Each message says who failed, why, and what to do next; each class has an exit code.

StrettoError            1
├── UsageError          2   invalid arguments, or an unsupported combination
│   └── UnknownName         no strategy, link, topology, codec or workload has this name
├── NetworkError        3   another process cannot be reached, or must not be connected to
│   ├── PeerLost            an agent left while others needed it
│   ├── Refused             another program, another version, or another secret
│   └── ProtocolError       received bytes that no agent sends
│       └── DamagedPayload      received a tensor that cannot be decoded
├── Disagreement        4   agents have different models, data or strategies
├── DataError           5   missing or damaged files
│   └── NonFinite           NaN or infinity in a tensor that a codec cannot send
├── ScriptFailed        6   the training script raised an exception in an agent
│   └── ActingFailed        an environment or the policy failed in one agent, and the others go on
├── Diverged            7   the loss or the weights are no longer finite
├── TurnedAway          8   an agent came too late, and the others do not need it
└── RunLost             1   state that exists nowhere else was lost; resume from the last checkpoint
"""

from __future__ import annotations

import difflib
from collections.abc import Iterable
from typing import ClassVar


class StrettoError(Exception):
    """Base class of all exceptions that Stretto raises on purpose."""

    exit_code: ClassVar[int] = 1


class UsageError(StrettoError):
    exit_code = 2


class UnknownName(UsageError):
    """No part of this kind is registered under this name. The message suggests similar names."""

    def __init__(self, kind: str, name: str, known: Iterable[str]) -> None:
        names = sorted(known)
        near = difflib.get_close_matches(name, names, n=3, cutoff=0.5)
        hint = f"did you mean {' or '.join(near)}?" if near else f"known: {', '.join(names)}"
        super().__init__(f"no {kind} is named {name!r}; {hint}")


class NetworkError(StrettoError):
    exit_code = 3


class PeerLost(NetworkError):
    """An agent left, or the connection to it broke, while it was needed.

    Attributes:
        peer: its rank in the current world, or -1 if unknown.
    """

    def __init__(self, message: str, peer: int = -1) -> None:
        super().__init__(message)
        self.peer = peer


class Refused(NetworkError):
    pass


class ProtocolError(NetworkError):
    pass


class DamagedPayload(ProtocolError):
    pass


class Disagreement(StrettoError):
    exit_code = 4


class RunLost(StrettoError):
    """State that exists nowhere else was lost. Resume from the last checkpoint."""


class Diverged(StrettoError):
    exit_code = 7


class DataError(StrettoError):
    exit_code = 5


class NonFinite(DataError):
    pass


class TurnedAway(StrettoError):
    """An agent came too late to join, or is behind. The others continue without it, or have finished."""

    exit_code = 8


class ScriptFailed(StrettoError):
    exit_code = 6


class ActingFailed(ScriptFailed):
    """An environment or the policy of one agent has failed. The others go on; ``stretto run`` restarts the agent."""
