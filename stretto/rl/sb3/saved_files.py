"""Keeps agents from writing the same file at once, which would leave one that cannot be read."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from stable_baselines3.common.callbacks import BaseCallback, CheckpointCallback, EvalCallback

from stretto.rl.sb3.team import replaced

_WITHOUT_FILES: Final[dict[type, dict[str, object]]] = {
    CheckpointCallback: {"save_freq": math.inf},
    EvalCallback: {"best_model_save_path": None, "log_path": None, "verbose": 0},
}
"""The callbacks that write files, and settings with which they do not."""


def find_writers(callbacks: Iterable[BaseCallback | None]) -> Iterator[BaseCallback]:
    """Return the callbacks that write files, also those inside others."""
    for callback in filter(None, callbacks):
        if isinstance(callback, tuple(_WITHOUT_FILES)):
            yield callback
        yield from find_writers(getattr(callback, "callbacks", ()))
        yield from find_writers(getattr(callback, name, None) for name in ("callback", "callback_on_new_best"))


@contextmanager
def without_files(writers: Iterable[BaseCallback]) -> Iterator[None]:
    """These callbacks write nothing inside the context. Evaluations take place as always."""
    with ExitStack() as stack:
        for writer in writers:
            settings = next(found for kind, found in _WITHOUT_FILES.items() if isinstance(writer, kind))
            stack.enter_context(replaced(writer, **settings))
        yield


def save_whole(save: Callable[[Path], None], path: Path) -> None:
    """Save a model under another name, and then rename it. If several agents do that, the file is that of the last."""
    path = path if path.suffix else Path(f"{path}.zip")  # (as Stable-Baselines3 does)
    path = path.resolve()
    path.parent.mkdir(parents=True, exist_ok=True)
    own = path.with_name(f".{path.name}.{os.urandom(4).hex()}")
    try:
        save(own)
        own.replace(path)
    finally:
        own.unlink(missing_ok=True)
