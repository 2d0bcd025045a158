"""Notices what the other threads of a restarted script compute from its weights, such as a moving average.

No save has those results. So they get a label that none fits, and count as lost.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from threading import Thread, get_ident
from typing import Any, Final

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from ..calls.call import name_of
from ..calls.trees import list_tensors
from ..intercept import points
from ..intercept.patch import Function
from ..script.history.verdict import UNSEEN_READ, Verdict
from ..shared.features import Feature
from ..shared.torch_internals import is_transforming, without_subclasses
from ..shared.unrecorded import unrecorded
from .kept import OUTPUTS, WEIGHTS, KeptTensors
from .mode import Mode
from .operations import list_results, list_targets
from .skipping import VALUES

_LABEL: Final = "another thread"


class OtherThreads(TorchFunctionMode):
    """The function mode of the threads that start before a replay is over. ``writing`` surrounds their changes.

    Attributes:
        loop_thread: the one that makes the updates. It need not be the main thread.
    """

    def __init__(
        self,
        mode: Mode,
        kept: KeptTensors,
        verdict: Verdict,
        writing: Callable[[list[Tensor]], AbstractContextManager[None]],
    ) -> None:
        super().__init__()
        self._mode = mode
        self._kept = kept
        self._verdict = verdict
        self._writing = writing
        self.loop_thread: int | None = None

    def install(self) -> None:
        points.THREAD_RUN.set(Feature.KEPT, self._run)

    def end_replay(self) -> None:
        points.THREAD_RUN.set(Feature.KEPT, None)

    def _run(self, proceed: Function, thread: Thread, /) -> None:
        """The threads of ``DataParallel`` are a part of the model."""
        with nullcontext() if points.MODULE_CALL.is_running else self:
            proceed(thread)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if torch.compiler.is_compiling() or not self._has_wrong_weights or unrecorded.depth or is_transforming():
            return func(*args, **kwargs)
        name = name_of(func)
        inputs = list_tensors((args, kwargs))
        with without_subclasses():
            is_wrong = any(self._kept.find_origin(x) & (WEIGHTS | OUTPUTS) for x in inputs)
        if not is_wrong:
            return func(*args, **kwargs)
        if name in VALUES and self._mode.replays:
            self._verdict.fail(UNSEEN_READ.format(_LABEL))
        targets = list_targets(func, name, args, kwargs)
        with self._writing(targets) if targets else nullcontext():
            result = func(*args, **kwargs)
        with without_subclasses():
            if targets:
                self._kept.on_write(_LABEL, args, inputs, targets)
            else:
                self._kept.on_call(_LABEL, args, inputs, list_results(name, result))
        return result

    @property
    def _has_wrong_weights(self) -> bool:
        return get_ident() != self.loop_thread and self._kept.is_replaying() and not self._mode.is_exact
