"""How the script of an agent has left the training. The agent writes it to a small file, which its supervisor reads.

Exit codes come late, and do not tell everything. Python may take seconds to exit after an error. And scripts save the
model where ``agent.rank == 0``, so nobody saves it if that agent dies after its last exchange with the others.
"""

from __future__ import annotations

import contextlib
from collections.abc import Container, Iterable
from pathlib import Path
from typing import Final

import msgspec

from stretto.core.decoding import decode_json

UNSAVED: Final = "what it saves at its end may be missing; start the run again, which resumes from a --checkpoint"


class Ending(msgspec.Struct, frozen=True):
    """How a script has left.

    Attributes:
        steps: the steps of the run until then.
        first: the label of the agent with rank 0 then.
        joined_late: whether the agent has received the model from the others, or they train without it.
    """

    steps: int
    first: int
    failed: bool = False
    joined_late: bool = False


class OpenFailure(msgspec.Struct, frozen=True, order=True):
    """The script of an agent that had joined late has failed after ``steps`` steps of the run."""

    steps: int
    text: str

    def counts(self, endings: Iterable[Ending | None]) -> bool:
        """Return whether the run fails by it: none of the scripts that have succeeded has made a further step."""
        return all(ending is None or ending.steps <= self.steps for ending in endings)


def save_ending(folder: Path | None, label: int, ending: Ending | None) -> None:
    """Write the ending of an agent, if its launcher has given it a folder. None deletes it."""
    if folder is None:
        return
    with contextlib.suppress(OSError):  # saving a vote in the same folder fails too, and tells the user
        if ending is None:
            (folder / f"ending-{label}").unlink(missing_ok=True)
        else:
            (folder / f"ending-{label}").write_bytes(msgspec.json.encode(ending))


def load_ending(folder: Path, label: int) -> Ending | None:
    """Return the ending of an agent; None if its script has not left the training."""
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        return decode_json((folder / f"ending-{label}").read_bytes(), Ending)
    return None


def unfinished_first_agent(endings: Iterable[Ending | None], succeeded: Container[int]) -> int | None:
    """Return the agent that had rank 0 at the last step, unless its script has succeeded.

    Args:
        endings: those of the scripts that have succeeded.
        succeeded: the labels of all agents whose scripts have.

    >>> unfinished_first_agent([Ending(steps=90, first=0)], {1})
    0
    >>> unfinished_first_agent([Ending(steps=10, first=0), Ending(steps=90, first=2)], {1, 2}) is None
    True
    """
    known = [ending for ending in endings if ending is not None]
    last_step = max((ending.steps for ending in known), default=0)
    firsts = {ending.first for ending in known if ending.steps == last_step}
    return None if any(label in succeeded for label in firsts) else min(firsts, default=None)
