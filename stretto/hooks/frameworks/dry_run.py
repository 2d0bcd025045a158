"""Keeps a script from saving, tracking and uploading while ``stretto plan`` times a few steps.

A framework's own writers do nothing. A save by the script ends the dry run. The script is no leader, which
silences the other trackers of ``Trainer`` and Lightning. ``hooks/files`` undoes all other changes of earlier files.
"""

from __future__ import annotations

import dataclasses
import math
import os
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from torch.utils.data import get_worker_info

from ..data.random_streams import is_main_thread
from ..intercept import points
from ..intercept.patch import replace, skip
from ..messages.leader import SAVING
from ..shared.features import Feature
from ..shared.import_watch import when_imported
from .context import AdapterContext

_NEVER: Final = dict.fromkeys(("save_steps", "eval_steps"), 10**12)
_LIGHTNING: Final = ("lightning.pytorch", "pytorch_lightning")
_LIGHTNING_WRITERS: Final = {
    "trainer.trainer:Trainer": "save_checkpoint",
    "callbacks.model_checkpoint:ModelCheckpoint": (
        "on_train_batch_end on_train_epoch_end on_validation_end on_exception on_train_end"
    ),
    "cli:SaveConfigCallback": "setup",
}
_FILE_LOGGERS: Final = ("loggers.csv_logs:CSVLogger", "loggers.tensorboard:TensorBoardLogger")
_SAVES: Final = {
    "accelerate.accelerator:Accelerator": "save_state save_model",
    "lightning.fabric.fabric:Fabric": "save",
    "lightning_fabric.fabric:Fabric": "save",
    "peft.peft_model:PeftModel": "save_pretrained",
    "transformers.modeling_utils:PreTrainedModel": "save_pretrained",
    "transformers.trainer:Trainer": "save_model save_state",
}


class _Silent:
    """A tracker that accepts any call, and does nothing."""

    def __getattr__(self, name: str) -> _Silent:
        if name.startswith("__"):
            raise AttributeError(name)
        return self

    def __call__(self, *_: object, **__: object) -> _Silent:
        return self


def prevent_writes(context: AdapterContext) -> None:
    saves = _ScriptSaves(context)
    points.SAVE.set(Feature.DRY_RUN, saves.save_object)
    points.SHARDED_SAVE.set(Feature.DRY_RUN, saves.save)
    points.RENAME.set(Feature.DRY_RUN, saves.rename)
    for path, names in _SAVES.items():
        _replace_all(path, names, saves.save)
    _replace_all("transformers.trainer:Trainer", "init_hf_repo", skip)
    _replace_all("transformers.trainer_callback:CallbackHandler", "on_train_begin", _postpone_saves)
    _replace_all("transformers.trainer:Trainer", "train", partial(_train, saves))
    _replace_all("accelerate.accelerator:Accelerator", "init_trackers", _start_no_trackers)
    _replace_all("accelerate.accelerator:Accelerator", "get_tracker", _Silent())
    for package in _LIGHTNING:
        _replace_all(f"{package}.loops.fit_loop:_FitLoop", "on_run_start", partial(_begin_fitting, context))
        _replace_all(f"{package}.loops.evaluation_loop:_EvaluationLoop", "run", partial(_end_first, context))
        for path, names in _LIGHTNING_WRITERS.items():
            _replace_all(f"{package}.{path}", names, skip)
        for path in _FILE_LOGGERS:
            _replace_all(f"{package}.{path}", "log_hyperparams log_metrics log_graph save finalize", skip)
            _when_defined(f"{package}.{path}", lambda kind: setattr(kind, "experiment", _Silent()))


def _when_defined(path: str, patch: Callable[[Any], None]) -> None:
    """``path`` names a module, and a class after a colon."""
    name, _, kind = path.partition(":")

    def on_import(module: Any) -> None:
        if (owner := getattr(module, kind, None)) is not None:
            patch(owner)

    when_imported(name, on_import)


def _replace_all(path: str, names: str, replacement: Callable[..., Any]) -> None:
    def patch(owner: Any) -> None:
        for name in filter(partial(hasattr, owner), names.split()):
            replace(owner, name, replacement)

    _when_defined(path, patch)


class _ScriptSaves:
    """The calls with which a script saves a model. They end the dry run, or write nothing."""

    def __init__(self, context: AdapterContext) -> None:
        self._context = context
        self._unwritten: set[str] = set()

    def save(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """The set-up and the workers may fill caches. Many loops save after step 0, where nothing is timed yet."""
        if get_worker_info() is not None:
            return original(*args, **kwargs)
        paths = [x for x in (*args, *kwargs.values()) if isinstance(x, (str, os.PathLike))]
        if paths and not self._context.controller.counter.global_step:
            return original(*args, **kwargs)
        self.end_if_timed()
        name = getattr(original, "__qualname__", "saving a model")
        self._context.say_once(
            f"{name} writes nothing under stretto plan. If the script needs that file, let it save later"
        )
        self._unwritten.update(map(str, paths))
        return None

    def save_object(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """PyTorch also pickles into memory with this function. An open file would be left empty."""
        if isinstance(args[1] if len(args) > 1 else kwargs.get("f", kwargs.get("filename")), (str, os.PathLike)):
            return self.save(original, *args, **kwargs)
        return original(*args, **kwargs)

    def end_if_timed(self) -> None:
        """After the sync point of an epoch, a save has none of its own. So it asks a question, which gets no answer."""
        rank = self._context.rank
        if self._context.controller.syncs.has_synced and is_main_thread() and rank.try_before_save():
            rank.leader.delegate(SAVING, lambda: None)

    def rename(self, original: Callable[..., None], /, src: Any, *args: Any, **kwargs: Any) -> None:
        """A careful script saves under a temporary name."""
        if str(src) not in self._unwritten:
            original(src, *args, **kwargs)


def _train(saves: _ScriptSaves, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    vars(trainer.args)["eval_on_start"] = False
    vars(trainer)["_save_checkpoint"] = lambda *_, **__: saves.end_if_timed()  # (a subclass may have its own)
    return original(trainer, *args, **kwargs)


def _postpone_saves(
    original: Callable[..., Any], handler: Any, args: Any, state: Any, /, *rest: Any, **more: Any
) -> Any:
    """A save or an evaluation would end the dry run early."""
    vars(state).update(_NEVER)
    return original(handler, args, state, *rest, **more)


def _begin_fitting(context: AdapterContext, original: Callable[[Any], None], loop: Any) -> None:
    """Let Lightning validate only after the epoch, and tell the length of its training on one machine."""
    original(loop)
    trainer = loop.trainer
    trainer.val_check_batch = trainer.num_training_batches
    steps = trainer.estimated_stepping_batches
    if context.controller.training.recipe.framework and 0 < steps < math.inf:
        is_fixed = steps == trainer.max_steps or trainer.limit_train_batches == trainer.num_training_batches
        if context.data.has_divided_loader and not context.controller.division.is_in_lockstep and not is_fixed:
            steps *= context.controller.training.machines
        recipe = context.controller.training.recipe
        context.data.on_recipe(dataclasses.replace(recipe, steps=steps, last_step=steps if is_fixed else None))


def _end_first(context: AdapterContext, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    context.rank.try_before_save()
    return original(*args, **kwargs)


def _start_no_trackers(_: object, accelerator: Any, /, *__: object, **___: object) -> None:
    accelerator.trackers = [_Silent() for _ in accelerator.log_with]
    if "wandb" in sys.modules:  # (the script may call wandb.log() itself)
        sys.modules["wandb"].init(mode="disabled")
