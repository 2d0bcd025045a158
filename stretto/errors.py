"""All exceptions of Stretto. Each message says who failed, why, and what to do next; each class has an exit code."""

from __future__ import annotations

import difflib
from collections.abc import Iterable

from stretto.hooks.shared.errors import StrettoError as StrettoError
from stretto.hooks.shared.errors import UsageError as UsageError

StrettoError.__module__ = UsageError.__module__ = __name__  # (tracebacks show the public name)


class UnknownName(UsageError):
    """No strategy, codec, command or other part has this name. The message suggests similar names."""

    def __init__(self, kind: str, name: str, known: Iterable[str]) -> None:
        names = sorted(known)
        near = difflib.get_close_matches(name, names, n=3, cutoff=0.5)
        hint = f"did you mean {' or '.join(near)}?" if near else f"known: {', '.join(names)}"
        super().__init__(f"no {kind} is named {name!r}; {hint}")


class NetworkError(StrettoError):
    """Another process cannot be reached. Check addresses and firewalls with ``stretto doctor HOST ...``."""

    exit_code = 3


class PeerLost(NetworkError):
    """An agent failed or left, or its connection broke, while the other agents needed it.

    Attributes:
        peer: its rank among the current members, or -1 if unknown.
    """

    def __init__(self, message: str, peer: int = -1) -> None:
        super().__init__(message)
        self.peer = peer


class Refused(NetworkError):
    """The other side is not Stretto, or has a different version or secret. Use the same ones on every machine."""


class ProtocolError(NetworkError):
    """A peer sent a malformed message. Check that every machine has the same version of Stretto."""


class DamagedPayload(ProtocolError):
    """A compressed tensor arrived that its codec cannot decode."""


class Disagreement(StrettoError):
    """Agents have different models, data or strategies, or made different calls. Run the same script everywhere."""

    exit_code = 4


class RunLost(StrettoError):
    """State that exists nowhere else was lost. Resume from the last checkpoint."""


class Diverged(StrettoError):
    """The loss or the weights became NaN or infinite, or gradients did with ``prepare(nonfinite="raise")``."""

    exit_code = 7


class DataError(StrettoError):
    """A dataset or checkpoint is missing, damaged or cannot be written. The message names it."""

    exit_code = 5


class NonFinite(DataError):
    """A codec cannot compress NaN or infinity. Without a codec, see :class:`Diverged`.

    To let such values through, give the codec ``nonfinite="pass"``.
    """


class TurnedAway(StrettoError):
    """An agent joined too late or fell behind. The other agents continue without it, or have already finished."""

    exit_code = 8


class ScriptFailed(StrettoError):
    """Your script raised an exception or exited with an error in one of the agents. See that agent's output."""

    exit_code = 6


class ActingFailed(ScriptFailed):
    """An RL environment or policy failed in one agent. The others continue; ``stretto run`` restarts the agent."""
