"""Reads the stack of another thread."""

from __future__ import annotations

import gc
import sys
import traceback
from types import FrameType


def frames_of(thread: int) -> list[FrameType]:
    """Return the frames of the thread with this identifier, the innermost first.

    In Python 3.11 the creation of a frame object may start a garbage collection. If that frees a tensor, the other
    thread runs meanwhile, and the interpreter can crash or hang. So the collector is paused.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        frames, frame = [], sys._current_frames().get(thread)
        while frame is not None:
            frames.append(frame)
            frame = frame.f_back
        return frames
    finally:
        if was_enabled:
            gc.enable()


def describe_stack(thread: int) -> str:
    """Return the three innermost calls of the thread with this identifier, as in a traceback."""
    frames = frames_of(thread)
    return "".join(traceback.format_stack(frames[0], limit=3)).rstrip() if frames else ""
