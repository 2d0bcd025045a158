"""Lets the callbacks of ``Trainer`` see the leader's metrics, and lets only the leader's track and upload."""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from numbers import Real
from pathlib import Path
from typing import Any, Final
from weakref import WeakKeyDictionary

from ...intercept.patch import assigned, replace, replaced
from ...script.history.attributes import is_of_framework
from ..context import AdapterContext

_REPORTS: Final = ("on_log", "on_evaluate", "on_predict")
"""The events in which a script's own callbacks judge the model, if ``state.is_world_process_zero``."""


class TrainerCallbacks:
    """The patches that give callbacks the leader's metrics, and let only the leader track and upload.

    Each machine saves its own checkpoints, since any may become the leader. So it remains rank 0 for all else.
    """

    def __init__(self, context: AdapterContext) -> None:
        self._context = context
        self._leader = context.rank.leader
        self._untracked = WeakKeyDictionary[Any, None]()
        """The handlers whose trackers have not seen the beginning of their training."""
        self._event_bytes = WeakKeyDictionary[Any, int]()
        """What each TensorBoard callback had written when a replay began."""
        self._disabled_run: Any = None
        self._needing_trackers: set[str] = set()

    def patch(self, module: Any) -> None:
        replace(module.CallbackHandler, "call_event", self._call)
        replace(module.Trainer, "push_to_hub", self._push)
        replace(module.Trainer, "_push_from_checkpoint", self._push_if_leading)

    def _call(self, original: Callable[..., Any], handler: Any, event: str, /, *args: Any, **kwargs: Any) -> Any:
        state = args[1]
        if event == "on_evaluate" and isinstance(kwargs.get("metrics"), dict):
            self._adopt_metrics(state, kwargs["metrics"])
        own_state = self._context.rank.own_state
        if event == "on_evaluate":
            own_state.end_setup()
        tracks = self._leader.is_here and self._context.controller.orders.may_save
        if tracks and handler in self._untracked:
            self._take_over(original, handler, event, *args)
        if not tracks and event == "on_train_begin":
            self._untracked[handler] = None
            self._disable_wandb(handler)
            self._open_event_files(original, handler, *args, **kwargs)
        control = args[2]
        for callback in [one for one in handler.callbacks if tracks or not _is_tracker(one)]:
            call = partial(original, _with_callbacks(handler, [callback]), event, args[0], state, control, **kwargs)
            with own_state.running_callback() if is_own_callback(callback) else nullcontext():
                if event in _REPORTS and self._is_muted(callback, tracks=tracks):
                    control = _call_muted(call, state)
                elif event in _REPORTS and not tracks and any(map(_is_tracker, handler.callbacks)):
                    control = self._call_without_trackers(call, f"{type(callback).__name__}.{event}", state)
                else:
                    control = call()
        return control

    def _call_without_trackers(self, call: Callable[[], Any], method: str, state: Any) -> Any:
        """A callback may use a tracker of ``report_to``, such as its ``tb_writer``. Only the leader has started it."""
        if method not in self._needing_trackers:
            try:
                return call()
            except Exception as e:  # (each tracker fails in its own way)
                self._needing_trackers.add(method)
                self._context.say_once(
                    f"{method} has raised {type(e).__name__}, probably because only the leader starts trackers. Until "
                    "this machine leads, state.is_world_process_zero is false there. If that method also saves a "
                    "model, this machine lacks it: save in another callback"
                )
        return _call_muted(call, state)

    def _is_muted(self, callback: object, *, tracks: bool) -> bool:
        """The script's own callbacks may save the best model, so they run wherever the weights are the run's."""
        if is_own_callback(callback):
            return self._context.lacks_weights
        return not tracks and not type(callback).__module__.startswith("transformers.")

    def _adopt_metrics(self, state: Any, metrics: dict[str, Any]) -> None:
        """``Trainer`` goes on to use this dict for its best model, its scheduler and its trial."""
        controller = self._context.controller
        if not self._leader.training:
            return
        own = {name: _to_number(x) for name, x in metrics.items() if isinstance(x, Real)}
        own.pop("epoch", None)
        place = f"metrics {locate(self._context, state)}" if controller.training.is_run_by_trainer else "metrics"
        is_kept = state.is_hyper_param_search or not controller.training.is_run_by_trainer
        shared = self._leader.share(place, own, is_kept=is_kept)
        for entry in (metrics, *state.log_history[-1:]):
            entry.update({name: x for name, x in shared.items() if name in entry})

    # Trackers

    def _disable_wandb(self, handler: Any) -> None:
        """A script may call ``wandb.log()``, and rely on the callback for ``wandb.init()``."""
        wandb = sys.modules.get("wandb")
        if wandb and wandb.run is None and any(vars(one).get("_wandb") is wandb for one in handler.callbacks):
            self._disabled_run = wandb.init(mode="disabled")

    def _open_event_files(self, call: Callable[..., Any], handler: Any, /, *args: Any, **kwargs: Any) -> None:
        """A script that trains alone gets the events of its save back, in the dated folder that it has made itself."""
        boards = [one for one in handler.callbacks if _is_tracker(one) and hasattr(one, "tb_writer")]
        if self._context.controller.training.is_alone and boards:
            call(_with_callbacks(handler, boards), "on_train_begin", *args, **kwargs)
            self._event_bytes.update({one: _count_event_bytes(one) for one in boards if one.tb_writer is not None})

    def _take_over(self, call: Callable[..., Any], handler: Any, event: str, *args: Any) -> None:
        """Start the trackers, and give them all that was logged so far."""
        arguments, state, control = args
        del self._untracked[handler]
        if self._disabled_run is not None:
            self._disabled_run.finish()
            self._disabled_run = None
        if event == "on_train_begin":
            return
        late = [one for one in handler.callbacks if _is_tracker(one) and one not in self._event_bytes]
        call(_with_callbacks(handler, late), "on_train_begin", *args)
        early = (one for one in handler.callbacks if one in self._event_bytes)
        emptied = [one for one in early if self._event_bytes.pop(one) == _count_event_bytes(one)]  # (lost with a disk)
        trackers = _with_callbacks(handler, late + emptied)
        for entry in state.log_history[: -1 if event == "on_log" else None]:
            logs = dict(entry)
            with assigned(state, "global_step", logs.pop("step", state.global_step)):
                call(trackers, "on_log", arguments, state, control, logs=logs)

    # Uploads

    def _push_if_leading(self, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        if self._leader.is_here:
            return original(trainer, *args, **kwargs)
        return _push_nothing(original, trainer, *args, **kwargs)

    def _push(self, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        """After a training, the others wait for the upload, so that one of them can repeat it."""
        is_after_training = self._leader.training and not self._context.controller.training.is_run_by_trainer
        if not (is_after_training and trainer.is_world_process_zero()):
            return self._push_if_leading(original, trainer, *args, **kwargs)
        results: list[Any] = []
        self._leader.delegate("upload", lambda: results.append(original(trainer, *args, **kwargs)))
        return results[0] if results else _push_nothing(original, trainer, *args, **kwargs)


def locate(context: AdapterContext, state: Any) -> str:
    return context.locate(round(state.epoch) if state.epoch and state.epoch % 1 == 0 else None)


def _count_event_bytes(callback: Any) -> int:
    callback.tb_writer.flush()
    return sum(path.stat().st_size for path in Path(callback.tb_writer.get_logdir()).glob("*tfevents*"))


def _call_muted(call: Callable[[], Any], state: Any) -> Any:
    with assigned(state, "is_world_process_zero", False):
        return call()


def _push_nothing(push: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """It still saves the model."""
    with replaced(trainer, is_world_process_zero=lambda _: False):
        return push(trainer, *args, **kwargs)


def _to_number(value: Any) -> float:
    return value if isinstance(value, int) else float(value)


def is_own_callback(callback: object) -> bool:
    return not (is_of_framework(callback) or _is_tracker(callback))


def _is_tracker(callback: object) -> bool:
    return any(kind.__module__.startswith("transformers.integrations") for kind in type(callback).__mro__)


def _with_callbacks(handler: Any, callbacks: list[Any]) -> Any:
    other = copy.copy(handler)
    other.callbacks = callbacks
    return other
