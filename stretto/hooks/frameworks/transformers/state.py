"""What ``Trainer`` remembers of its earlier steps, and would lack after it has fast-forwarded through them."""

from __future__ import annotations

import os
import sys
from collections import defaultdict
from collections.abc import Collection
from numbers import Real
from typing import Any, Final

from torch import Tensor

from ...script.history.attributes import is_of_framework
from ...script.history.callback_states import Callback
from .callbacks import is_own_callback

_OF_STATE: Final = ("best_metric", "best_global_step", "total_flos")
_OF_TRAINER: Final = ("_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step", "current_flos")


class TrainerState:
    """What ``Trainer`` remembers of a training. Implements :class:`~...script.history.own_state.FrameworkState`.

    Attributes:
        unlogged_loss: the sum of the losses since the last log. ``Trainer`` may keep its own in a local variable.
        grad_norm: that of the latest step.
    """

    def __init__(self, trainer: Any, trial: Any) -> None:
        self._trainer = trainer
        self._folder: str = trainer._get_output_dir(trial)
        self.folders = [os.path.abspath(self._folder)]
        self.roots = [self._folder]
        self.unlogged_loss: Tensor | float = 0.0
        self.grad_norm: Tensor | float | None = None

    @property
    def callbacks(self) -> list[Callback]:
        trainer = self._trainer
        found = [Callback(one, _is_no_bar) for one in trainer.callback_handler.callbacks if is_own_callback(one)]
        return found if is_of_framework(trainer) else [*found, Callback(trainer, _is_own_number)]

    @property
    def schedulers(self) -> list[object]:
        scheduler = self._trainer.lr_scheduler
        return [] if scheduler is None else [scheduler]

    @property
    def logs(self) -> list[Any]:
        logs: list[Any] = self._trainer.state.log_history
        return logs

    @property
    def best(self) -> list[str]:
        return [self._trainer.state.best_model_checkpoint or ""]

    @property
    def _best(self) -> str:
        return os.path.basename(self._trainer.state.best_model_checkpoint or "")

    def find_needed(self) -> Collection[str] | None:
        return None if self._trainer.args.save_total_limit else [self._best]

    def state_dict(self) -> Any:
        return {
            "state": _pick(self._trainer.state, _OF_STATE),
            "trainer": _pick(self._trainer, _OF_TRAINER),
            "best": self._best,
            "save_strategy": self._trainer.args.save_strategy,
            "loss": float(self.unlogged_loss),
            "norm": None if self.grad_norm is None else float(self.grad_norm),
            "callbacks": {name: [one.state() for one in alike] for name, alike in self._find_stateful().items()},
            "generation": {name: x for name, x in self._generation.items() if isinstance(x, Real)},
        }

    @property
    def _generation(self) -> dict[str, Any]:
        """The model's settings for ``generate()``. The first evaluation of a ``Seq2SeqTrainer`` fills in defaults."""
        return getattr(getattr(self._trainer.model, "generation_config", None), "__dict__", {})

    def load_state_dict(self, state: Any, logs: list[Any]) -> None:
        trainer = self._trainer
        vars(trainer).update(state["trainer"])
        vars(trainer.state).update(state["state"], log_history=logs)
        trainer.state.best_model_checkpoint = os.path.join(self._folder, state["best"]) if state["best"] else None
        self.unlogged_loss = state["loss"]
        self.grad_norm = state.get("norm")
        self._generation.update(state.get("generation", {}))
        self.load_callbacks(state["callbacks"])

    def load_callbacks(self, states: dict[str, Any]) -> None:
        """``states`` has the form of ``TrainerState.stateful_callbacks``, to whose lists each checkpoint appends."""
        for name, alike in self._find_stateful().items():
            found = states.get(name, [])
            latest = found[-len(alike) :] if isinstance(found, list) else [found]
            for callback, state in zip(alike, latest, strict=False):
                for attribute, value in state.get("attributes", {}).items():
                    setattr(callback, attribute, value)

    def _find_stateful(self) -> dict[str, list[Any]]:
        found = defaultdict(list)
        for callback in self._trainer.callback_handler.callbacks:
            if isinstance(callback, sys.modules["transformers.trainer_callback"].ExportableState):
                found[type(callback).__name__].append(callback)
        return found


def _is_no_bar(name: str, _: object) -> bool:
    """A subclass of ``ProgressCallback`` has these."""
    return name not in ("training_bar", "prediction_bar")


def _is_own_number(name: str, value: object) -> bool:
    """A subclass of ``Trainer`` may keep its best metric. The numbers of ``Trainer`` itself begin like this."""
    return isinstance(value, Real) and not name.startswith(("_", "current_", "is_"))


def _pick(owner: object, names: Collection[str]) -> dict[str, Any]:
    return {name: value for name, value in vars(owner).items() if name in names}
