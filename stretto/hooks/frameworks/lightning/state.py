"""What Lightning remembers of its earlier validations, and would lack after it has fast-forwarded past them."""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Collection, Mapping
from numbers import Real
from types import NoneType
from typing import Any, Final

import torch

from ...script.history.attribute_values import read_value, write_value
from ...script.history.attributes import is_of_framework
from ...script.history.callback_states import Callback
from .csv_rows import LAST_ROW
from .loggers import FILE_LOGGERS

MONITORS: Final = {"Checkpoint", "EarlyStopping"}
"""The callbacks that must not see a step that the run has made without this script."""
_FOLDER: Final = "<dirpath>"
"""Stands for a callback's folder, which may differ by machine."""
_TENSOR: Final = "<tensor>"
_OF_WRITER: Final = (LAST_ROW, "metrics")
_OF_SAVER: Final = ("_last_checkpoint_saved", "_last_global_step_saved")
_OF_RESULT: Final = ("value", "cumulated_batch_size", "_forward_cache", "_update_count", "has_reset")


def is_one_of(callback: object, names: set[str]) -> bool:
    return any(kind.__name__ in names for kind in type(callback).__mro__)


class LightningState:
    """What Lightning remembers of a training. Implements :class:`~...script.history.own_state.FrameworkState`.

    Args:
        on_rows: gets the writer of each ``CSVLogger`` that has learned where its file ended at a save.
    """

    def __init__(self, trainer: Any, is_alone: Callable[[], bool], on_rows: Callable[[Any], None]) -> None:
        self._on_rows = on_rows
        self._trainer = trainer
        self._is_alone = is_alone
        self.logs: list[Any] = []

    @property
    def savers(self) -> list[Any]:
        """The callbacks that save checkpoints on this machine's disk."""
        found = (one for one in self._trainer.callbacks if is_one_of(one, {"ModelCheckpoint"}))
        return [one for one in found if one.dirpath and "://" not in str(one.dirpath)]

    @property
    def folders(self) -> list[str]:
        return list(dict.fromkeys(os.path.abspath(one.dirpath) for one in self.savers))

    @property
    def roots(self) -> list[str]:
        trainer = self._trainer
        logs = [one.log_dir for one in trainer.loggers if is_one_of(one, FILE_LOGGERS)]
        return [*self.folders, *(str(one) for one in (*logs, trainer.default_root_dir) if "://" not in str(one))]

    @property
    def callbacks(self) -> list[Callback]:
        return [*map(Callback, self._own_callbacks), Callback(self._trainer.lightning_module, _is_of_script)]

    @property
    def restored_callbacks(self) -> list[Callback]:
        """Those that load a state from a checkpoint."""
        return [one for one in map(Callback, self._own_callbacks) if one.is_in_checkpoints]

    @property
    def _own_callbacks(self) -> list[Any]:
        """Those of the script, and the one in which ``lr_find()`` collects its losses."""
        known = {"ModelCheckpoint", "EarlyStopping", "Timer", "ProgressBar"}
        others = (one for one in self._trainer.callbacks if not is_one_of(one, known))
        return [one for one in others if not is_of_framework(one) or is_one_of(one, {"_LRCallback"})]

    @property
    def schedulers(self) -> list[object]:
        return [config.scheduler for config in self._trainer.lr_scheduler_configs]

    @property
    def best(self) -> list[str]:
        return [path for one in self.savers if one.monitor for path in (one.best_model_path, *one.best_k_models)]

    def find_needed(self) -> Collection[str] | None:
        if all(one.save_top_k != -1 for one in self.savers):
            return None
        paths = [path for one in self.savers if one.save_top_k != -1 for path in one.best_k_models]
        paths += [path for one in self.savers for path in (one.best_model_path, one.last_model_path)]
        return list(map(os.path.basename, paths))

    @property
    def _stateful(self) -> list[Any]:
        return [one for one in self._trainer.callbacks if is_one_of(one, {*MONITORS, "Timer"})]

    def state_dict(self) -> Any:
        return {
            "callbacks": {one.state_key: _encode(one.state_dict(), _folder_of(one)) for one in self._stateful},
            "metrics": _encode(self._trainer._logger_connector._callback_metrics, _FOLDER),
            "unlogged": write_value(self._read_unlogged(), self.roots, is_large=True).text,
        }

    def _list_unlogged(self) -> dict[str, tuple[Any, tuple[str, ...]]]:
        """Return what has the rows and the means that are not in a log yet, and what the next checkpoint follows."""
        writers = (one.experiment for one in self._trainer.loggers if is_one_of(one, {"CSVLogger"}))
        names = (*_OF_WRITER, "metrics_keys") if self._is_alone() else _OF_WRITER  # (each file has its header)
        found: dict[str, Any] = {f"log {number}": (one, names) for number, one in enumerate(writers)}
        if self._is_alone():
            found |= {f"saver {number}": (one, _OF_SAVER) for number, one in enumerate(self.savers)}
        return found | {key: (one, _OF_RESULT) for key, one in self._trainer.fit_loop.epoch_loop._results.items()}

    def _read_unlogged(self) -> dict[str, dict[str, Any]]:
        return {
            key: {name: x for name in names if not isinstance(x := vars(one).get(name), (torch.nn.Module, NoneType))}
            for key, (one, names) in self._list_unlogged().items()
        }

    def load_state_dict(self, state: Any, logs: list[Any]) -> None:
        self._trainer._logger_connector._callback_metrics.update(_decode(state["metrics"], _FOLDER))
        unlogged = read_value(state["unlogged"], self.roots) if "unlogged" in state else {}
        for key, (one, names) in self._list_unlogged().items() if unlogged else ():
            vars(one).update({name: x for name, x in unlogged.get(key, {}).items() if name in names})
            if LAST_ROW in unlogged.get(key, {}):
                self._on_rows(one)
        for callback in (one for one in self._stateful if one.state_key in state["callbacks"]):
            callback.load_state_dict(_decode(state["callbacks"][callback.state_key], _folder_of(callback)))
            if is_one_of(callback, {"Timer"}):  # (it would add the time of this start)
                callback.on_train_start(self._trainer, self._trainer.lightning_module)


def _is_of_script(name: str, value: object) -> bool:
    """Return whether an attribute of a ``LightningModule`` is none of Lightning's or PyTorch's."""
    if name.startswith("_"):
        return isinstance(value, (Real, torch.Tensor)) and not isinstance(value, bool)
    return name != "training" and not inspect.isroutine(value)


def _folder_of(callback: Any) -> str:
    return str(getattr(callback, "dirpath", None) or _FOLDER)


def _encode(value: Any, folder: str) -> Any:
    if isinstance(value, Mapping):
        return {_encode(key, folder): _encode(item, folder) for key, item in value.items()}
    if isinstance(value, torch.Tensor):
        return {_TENSOR: value.tolist(), "dtype": str(value.dtype).removeprefix("torch.")}
    return str(value).replace(folder, _FOLDER, 1) if isinstance(value, (str, os.PathLike)) else value


def _decode(value: Any, folder: str) -> Any:
    if isinstance(value, dict) and _TENSOR in value:
        return torch.tensor(value[_TENSOR], dtype=getattr(torch, value["dtype"]), device="cpu")
    if isinstance(value, dict):
        return {_decode(key, folder): _decode(item, folder) for key, item in value.items()}
    return value.replace(_FOLDER, folder, 1) if isinstance(value, str) else value
