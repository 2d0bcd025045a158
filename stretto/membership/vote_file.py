"""Saves the vote of a process in a small file, so that it survives a restart."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import msgspec

from stretto.core.words import own_words
from stretto.membership.messages import Vote

_decoder = msgspec.msgpack.Decoder(Vote)


def save_vote(folder: Path, label: int, vote: Vote | None) -> str:
    """Writes a vote to disk before any other process may learn of it. None deletes the file.

    If the vote cannot be written, the previous one is deleted. Without a vote, a restarted process does not take part
    in the decision, which is safe. With an old vote it could break a promise.

    Returns:
        A warning, or "".

    Raises:
        OSError: The previous vote cannot be deleted either. Then no other process may learn of the new vote.
    """
    path = folder / f"vote-{label}"
    if vote is None:
        path.unlink(missing_ok=True)
        return ""
    was_missing = not folder.exists()
    temporary = path.with_suffix(".new")
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with temporary.open("wb") as f:
            f.write(msgspec.msgpack.encode(vote))
            f.flush()
            os.fsync(f.fileno())
        temporary.replace(path)
    except OSError as e:
        path.unlink(missing_ok=True)
        temporary.unlink(missing_ok=True)
        return (
            f"the vote of {own_words().name(label)} cannot be written to {folder} ({e.strerror or e}). "
            f"Training continues, but if most {own_words().agents} are killed at once now, you have to restart the run"
        )
    if was_missing:
        return f"{folder} was deleted and has been created again; exclude it from the cleanup of temporary files"
    return ""


def load_vote(folder: Path | None, label: int | None) -> Vote | None:
    """Returns the vote of the previous process with this label, or None if there is none that can be read."""
    if folder is None or label is None:
        return None
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        return _decoder.decode((folder / f"vote-{label}").read_bytes())
    return None
