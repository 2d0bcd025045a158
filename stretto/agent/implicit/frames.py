"""Finds out how a script draws its batches, in which epoch, and how it has left its loop, from its frames."""

from __future__ import annotations

import contextlib
import dis
import sys
from inspect import CO_GENERATOR, unwrap
from numbers import Integral
from types import FrameType
from typing import Final

from torch.optim.swa_utils import update_bn

_FRAMEWORKS: Final = tuple(f"stretto.integrations.{name}" for name in ("lightning", "trainer_data", "transformers"))
"""They loop over the data, and end the training with it. The frameworks themselves call ``next()``."""

_CLASSES: Final = {
    "transformers.trainer": "`from stretto.integrations.transformers import Trainer`",
    "lightning.pytorch.trainer.trainer": "`Trainer(strategy=StrettoStrategy())` from stretto.integrations.lightning",
    "accelerate.optimizer": "`from stretto.integrations.accelerate import Accelerator`",
}
"""What a script uses instead, by the module whose code runs the loop."""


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
    """The outermost function of the present call, which is the script's module. Only ``has_returned`` reads it."""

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
    while frame is not None and not frame.f_code.co_flags & CO_GENERATOR:
        frame = frame.f_back
    while frame is not None and (frame.f_code.co_flags & CO_GENERATOR or frame.f_globals is vars(contextlib)):
        frame = frame.f_back
    return frame


def draws_by_next() -> bool:
    """Whether the batch that is being drawn was asked for by a call such as ``next(iterator)``, not by a loop."""
    frame = _find_script()
    return frame is not None and _current_operation(frame).startswith("CALL")


def peeks_at_one_batch() -> bool:
    """Whether the batch that is being drawn was asked for by ``next(iter(loader))``, so that no second one follows."""
    frame = _find_script()
    if frame is None or "iter" not in frame.f_code.co_names or not draws_by_next():
        return False
    ignored = ("LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT")  # (a constant is the default of next())
    before = [one.opname for one in dis.get_instructions(frame.f_code) if one.offset < frame.f_lasti]
    return [name for name in before if name not in ignored][-1:] == ["CALL"]


def find_epoch_variable() -> int | None:
    """Return the variable ``epoch`` of the script's function that loops over a loader, or of one of its callers."""
    frame = _find_script()
    while frame is not None:
        code = frame.f_code
        if "epoch" in (*code.co_varnames, *code.co_cellvars, *code.co_freevars, *code.co_names):
            epoch = frame.f_locals.get("epoch")
            if isinstance(epoch, Integral):
                return int(epoch)
        frame = frame.f_back
    return None


def is_called_by_update_bn() -> bool:
    """Whether :func:`torch.optim.swa_utils.update_bn` loops over the data."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_globals.get("__name__", "").startswith("stretto."):
        frame = frame.f_back
    return frame is not None and frame.f_code is unwrap(update_bn).__code__


def find_replacement() -> str:
    """Return what the script should use instead of the framework that has called this function, or ""."""
    frame: FrameType | None = sys._getframe(1)
    modules = set[str]()
    while frame is not None:
        modules.add(frame.f_globals.get("__name__", ""))
        frame = frame.f_back
    return next((replacement for module, replacement in _CLASSES.items() if module in modules), "")


def _find_script() -> FrameType | None:
    """Return the innermost caller outside of Stretto; None if Lightning or Trainer has the loop."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and (module := frame.f_globals.get("__name__", "")).startswith("stretto."):
        if module in _FRAMEWORKS:
            return None
        frame = frame.f_back
    return frame


def _current_operation(frame: FrameType) -> str:
    """Return the name of the bytecode instruction that a function executes."""
    return dis.opname[frame.f_code.co_code[frame.f_lasti]]
