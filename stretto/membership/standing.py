"""Small files beside the votes, through which the membership of a process and its launcher inform each other.

A process writes its :class:`Standing`, so the launcher knows whether any of its agents has the model. The launcher
writes which processes the training may continue without, although they hold the majority of the votes. If the launcher
runs the gateways itself, it also writes where they are now.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final, Literal

import msgspec

from stretto.core.decoding import decode_json

_GIVEN_UP: Final = "given-up"
_UNEVEN: Final = "uneven"
_GATEWAYS: Final = "gateways"


class Standing(msgspec.Struct, frozen=True):
    """Whether a process is a ``member`` of view number ``view``, is ``outside`` of it, or has ``left`` the run.

    A member is ``blocked`` if it leads, and cannot have the next view decided. ``voters`` are the labels of those who
    decide on that one.
    """

    state: Literal["member", "blocked", "outside", "left"]
    view: int
    voters: tuple[int, ...] = ()


def save_standing(folder: Path, label: int, standing: Standing | None) -> None:
    """Writes the standing of a process. None deletes it."""
    _write(folder / f"standing-{label}", standing)


def load_standing(folder: Path, label: int) -> Standing | None:
    """Returns the standing of a process; None if it has not found the run yet."""
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        return decode_json((folder / f"standing-{label}").read_bytes(), Standing)
    return None


def save_given_up(folder: Path, labels: Collection[int]) -> None:
    """Lets the training continue without the votes of these processes."""
    _write(folder / _GIVEN_UP, sorted(labels) or None)


def load_given_up(folder: Path) -> frozenset[int]:
    """Returns the labels of the processes whose votes are not needed."""
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        return decode_json((folder / _GIVEN_UP).read_bytes(), frozenset[int])
    return frozenset()


def save_gateways(folder: Path, addresses: Sequence[str]) -> None:
    """Writes where the launchers of the run have their gateways. These replace the addresses of the coordinator."""
    _write(folder / _GATEWAYS, addresses)


def load_gateways(folder: Path | None) -> tuple[str, ...]:
    """Returns the addresses of :func:`save_gateways`; none if the launcher runs no gateways."""
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        return decode_json((folder / _GATEWAYS).read_bytes(), tuple[str, ...]) if folder else ()
    return ()


def expect_waiting(folder: Path) -> None:
    """Says that agents wait for each other by design, so that none is reported as slow."""
    _write(folder / _UNEVEN, True)


def is_waiting_expected(folder: Path | None) -> bool:
    return folder is not None and (folder / _UNEVEN).exists()


def _write(path: Path, value: object) -> None:
    with contextlib.suppress(OSError):  # saving a vote in the same folder fails too, and tells the user
        if value is None:
            path.unlink(missing_ok=True)
        else:
            path.with_suffix(".new").write_bytes(msgspec.json.encode(value))
            path.with_suffix(".new").replace(path)
