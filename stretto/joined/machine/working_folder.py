"""What a machine finds out about the folder in which its command runs."""

from __future__ import annotations

import os
import secrets
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path

from stretto.launch.state_folder import state_folder


def put_mark() -> str:
    """Create a file by which other machines notice that they share this folder. Return its name, if it is writable."""
    name = f".stretto-join-{secrets.token_hex(8)}"
    with suppress(OSError):
        Path(name).touch()
        return name
    return ""


def remove_mark(name: str) -> None:
    if name:
        with suppress(OSError):
            Path(name).unlink()


def save_machines(count: int, *, fills_shares: bool) -> None:
    """Record among how many machines the epochs of the checkpoints in this folder are divided."""
    with suppress(OSError):  # (a resume then warns that the number is not known)
        _record().parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        _record().write_text(str(count), encoding="ascii")
        if fills_shares:
            _record().with_suffix(".filled").touch()
        else:
            _record().with_suffix(".filled").unlink(missing_ok=True)


def has_unfilled_shares() -> bool:
    """Return whether equal shares of these checkpoints may differ by a batch, as in earlier releases."""
    return load_machines() > 1 and not _record().with_suffix(".filled").exists()


def load_machines() -> int:
    """Return the number that was recorded last; 0 if there is none."""
    with suppress(OSError, ValueError):
        return int(_record().read_text(encoding="ascii"))
    return 0


def _record() -> Path:
    return state_folder() / "join" / blake2b(os.getcwdb(), digest_size=8).hexdigest()
