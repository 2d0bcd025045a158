"""Finds out how a script draws its batches, and how it has left its loop, from its position in the code."""

from __future__ import annotations

import dis
import sys
from inspect import CO_GENERATOR
from types import FrameType
from typing import Final

_FRAMEWORKS: Final = ("stretto.integrations.lightning", "stretto.integrations.transformers")
"""They loop over the data, and end the training with it. The frameworks themselves call ``next()``."""


class LeftLoop:
    """The place where a script has just left its loop early. Create it while the loop's iterators are closed.

    It may have left the loop by ``break``, or by an exception that nothing reports, such as that of ``sys.exit()``.
    """

    def __init__(self) -> None:
        self._function = _find_function_with_loop()
        self._instruction = self._function.f_lasti if self._function is not None else -1

    @property
    def by_exception(self) -> bool:
        """Whether the function with the loop has done nothing since. After ``break`` it has at least returned."""
        function = self._function
        if function is None or function.f_lasti != self._instruction:
            return False
        return not _current_operation(function).startswith("RETURN")  # (which drops an iterator in a local variable)


class RunningScript:
    """The outermost function of the present call, which is the script's module."""

    def __init__(self) -> None:
        self._frame = sys._getframe()
        while self._frame.f_back is not None:
            self._frame = self._frame.f_back

    @property
    def has_returned(self) -> bool:
        """Whether the script has run to its last line. It has not after ``sys.exit()``."""
        return _current_operation(self._frame).startswith("RETURN")


def _find_function_with_loop() -> FrameType | None:
    """Return the innermost caller outside of the loop's iterators, which are generators."""
    frame: FrameType | None = sys._getframe()
    for in_generator in (False, True):
        while frame is not None and bool(frame.f_code.co_flags & CO_GENERATOR) == in_generator:
            frame = frame.f_back
    return frame


def draws_by_next() -> bool:
    """Whether the batch that is being drawn was asked for by a call such as ``next(iterator)``, not by a loop."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and (module := frame.f_globals.get("__name__", "")).startswith("stretto."):
        if module in _FRAMEWORKS:
            return False
        frame = frame.f_back
    calls = ("CALL", "PRECALL")  # (Python 3.11 makes frequent calls in PRECALL)
    return frame is not None and _current_operation(frame).startswith(calls)


def _current_operation(frame: FrameType) -> str:
    """Return the name of the bytecode instruction that a function executes."""
    return dis.opname[frame.f_code.co_code[frame.f_lasti]]
