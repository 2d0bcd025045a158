"""Chooses the checkpoints of ``Trainer`` or Lightning that a backup takes."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from stretto.hooks.messages.leader import TrainingHistory
from stretto.hooks.shared.checkpoints import is_checkpoint_name, list_checkpoints, list_whole, step_of


class Selection:
    """The checkpoints that a resume needs. Names are relative to the output folder.

    With ``rename``, all checkpoints count, as far as they fit. It names any folder, also outside the output.

    Attributes:
        outside: the folders of checkpoints that are not in the output folder.
        left_out: those that do not fit.
        missed: see :meth:`is_missed`.
    """

    def __init__(
        self, output: Path, history: TrainingHistory | None, rename: Callable[[Path], Path] | None = None
    ) -> None:
        self._takes_all = rename is not None
        self.left_out: set[Path] = set()
        self.outside: list[Path] = []
        self._folders: set[Path] = set()
        self._chosen: set[Path] = set()
        self._periodic: list[Path] = []
        """Those that were saved only to resume from, the newest one last."""
        self.missed: set[Path] = set()
        for index, folder in enumerate(Path(os.path.realpath(one)) for one in (history.folders if history else ())):
            if history is not None and (rename is not None or folder.is_relative_to(output)):
                inner = folder.relative_to(output) if rename is None else rename(folder)
                self._choose(history, index, inner, list_whole(folder))
            elif list_checkpoints(folder):
                self.outside.append(folder)

    def _choose(self, history: TrainingHistory, index: int, inner: Path, paths: list[Path]) -> None:
        """A script that keeps all its checkpoints needs only some."""
        whole = [path.name for path in paths]
        remembered = {name for at, name in history.checkpoints if at == index}
        needed = {*whole, *remembered}
        if history.needed is not None and not self._takes_all:
            needed = {*history.needed, *whole[-1:], *(set(whole) - remembered)}  # (a later one may be the best)
        self._folders.add(inner)
        self._chosen |= {inner / name for name in needed.intersection(whole)}
        self.missed |= {inner / name for name in needed.difference(whole)}
        periodic = _find_periodic([path for path in paths if path.name in needed], history)
        self._periodic += [inner / name for name in whole if name in periodic]

    def fit(self, costs: Mapping[Path | None, int], budget: float) -> bool:
        """Leave out periodic checkpoints, the oldest first, until the rest fits. Return whether any is left out.

        Args:
            costs: the bytes to send for each checkpoint. None stands for all other files.
        """
        excess = sum(cost for path, cost in costs.items() if path is None or path in self._chosen) - budget
        for path in self._periodic:
            if excess > 0 and costs.get(path):
                self._chosen.remove(path)
                self.left_out.add(path)
                excess -= costs[path]
        return bool(self.left_out)

    def find(self, name: bytes) -> Path | None:
        """Return the checkpoint to which an entry belongs."""
        path = Path(os.fsdecode(name))
        found = (one for one in (path, *path.parents) if one.parent in self._folders and is_checkpoint_name(one.name))
        return next(found, None)

    def is_chosen(self, name: bytes) -> bool:
        return self.find(name) in self._chosen

    def is_wanted(self, name: bytes) -> bool:
        return self.find(name) is None or self.is_chosen(name)

    def is_missed(self, name: bytes) -> bool:
        """Return whether the saved state counts on a checkpoint that this host has deleted since, or has yet to get."""
        return self.find(name) in self.missed


def _find_periodic(paths: list[Path], history: TrainingHistory) -> set[str]:
    """Return the names that the framework's own records show to be no best checkpoints. In doubt, there are none."""
    try:
        state = json.loads(history.state)
        if of_trainer := [path for path in paths if step_of(path.name)]:
            return _find_periodic_of_trainer(of_trainer, state["save_strategy"]) - {state["best"]}
        return _find_periodic_of_lightning(state["callbacks"])
    except OSError, ValueError, LookupError, TypeError, ZeroDivisionError:
        return set()


def _find_periodic_of_trainer(paths: list[Path], strategy: str) -> set[str]:
    """Beside those of ``save_strategy``, a callback may save one whenever the model has improved."""
    states = {path.name: json.loads((path / "trainer_state.json").read_bytes()) for path in paths}
    newest = states[paths[-1].name]
    periodic = set()
    if strategy == "steps":
        periodic = {name for name, state in states.items() if step_of(name) % state["save_steps"] == 0}
    elif strategy == "epoch":
        periodic = {name for name, state in states.items() if state["epoch"] % 1 == 0}
    return periodic - {os.path.basename(newest["best_model_checkpoint"] or "")}


def _find_periodic_of_lightning(callbacks: dict[str, Any]) -> set[str]:
    """A ``ModelCheckpoint`` without a metric calls its newest checkpoint the best."""
    savers = [one for one in callbacks.values() if isinstance(one, dict) and "last_model_path" in one]
    periodic = [one["last_model_path"] for one in savers] + [one["best_model_path"] for one in savers]
    best = [path for one in savers if one["monitor"] for path in (one["best_model_path"], *one["best_k_models"])]
    return set(map(os.path.basename, periodic)) - set(map(os.path.basename, best))
