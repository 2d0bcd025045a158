"""Reads the stack of another thread."""

from __future__ import annotations

import sys
import traceback
from types import FrameType


def frames_of(thread: int) -> list[FrameType]:
    """Return the frames of the thread with this identifier, the innermost first."""
    frames = []
    frame = sys._current_frames().get(thread)
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    return frames


def describe_stack(thread: int) -> str:
    """Return the three innermost calls of the thread with this identifier, as in a traceback."""
    frames = frames_of(thread)
    return "".join(traceback.format_stack(frames[0], limit=3)).rstrip() if frames else ""
