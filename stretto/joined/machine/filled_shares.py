"""Remembers whether the checkpoints in the working folder are of filled shares. Earlier releases filled none."""

from __future__ import annotations

import os
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path

from stretto.joined.machine.working_folder import load_machines
from stretto.launch.state_folder import state_folder


def save(*, are_filled: bool) -> None:
    with suppress(OSError):  # (then the number of machines is not recorded either, and a resume warns)
        if are_filled:
            _mark().touch()
        else:
            _mark().unlink()


def were_unfilled() -> bool:
    return load_machines() > 1 and not _mark().exists()


def _mark() -> Path:
    return state_folder() / "join" / f"{blake2b(os.getcwdb(), digest_size=8).hexdigest()}.filled"
