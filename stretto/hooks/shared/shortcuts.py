"""The mechanisms under which a script sees something that it never sees alone, and so may raise an error.

Each of them asks ``shortcut_use`` first. So the machine process knows which ones were in use when a script has
failed, and starts it again without them (``joined/machine/shortcuts.py``, ``joined/protocol/retries.py``).
"""

from __future__ import annotations

from typing import Final

LOSS_TEST: Final = "the test of the loss"
SLICING: Final = "slices"
DEFERRING: Final = "placeholders"
TRACKING: Final = "tracked outputs"
SKIPPING: Final = "skipped steps"
TURN_TAKING: Final = "turns"
RAISED: Final = "raised"
FLAGS: Final = (LOSS_TEST, SLICING, DEFERRING, TRACKING, SKIPPING, TURN_TAKING, RAISED)
"""A file has one byte for each. The last one says that the script has ended with an uncaught exception."""
