"""Where Stretto keeps what it knows about the runs of a user."""

from __future__ import annotations

import os
from pathlib import Path


def state_folder() -> Path:
    """Return ``$XDG_STATE_HOME/stretto``, by default ``~/.local/state/stretto``."""
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state", "stretto")
