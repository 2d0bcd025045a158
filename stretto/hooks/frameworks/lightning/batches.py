"""Lets Lightning's loop pass over the batches that this machine has not loaded."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from ...data.lazy_batches import LazyBatch
from ...data.lazy_loading import Deferral
from ...intercept.patch import replaced, skip
from ...shared.reasons import Cause, because
from ..context import AdapterContext
from ..signatures import has


class _NoBatch:
    """Stands for a batch that ``collate_fn`` has made None. Lightning would skip it on only this machine."""


class LightningBatches:
    """The training batches of one ``fit()``, which are loaded only where they are computed."""

    def __init__(self, context: AdapterContext, trainer: Any) -> None:
        self._context = context
        self._trainer = trainer
        self._package = type(trainer._logger_connector).__module__.partition(".trainer.")[0]
        self._loader: object = None
        self._deferral: Deferral | None = None

    @contextmanager
    def follow(self) -> Iterator[None]:
        fetchers = sys.modules[f"{self._package}.loops.fetchers"]
        module = sys.modules[self._package].LightningModule
        needs = ("_call_batch_hook(self, hook_name, args)", "_on_before_batch_transfer")
        if not (has(fetchers, "_PrefetchDataFetcher") and all(has(module, need) for need in needs)):
            self._context.data.loading.explain("this version of Lightning fetches them in an unknown way")
            yield
            return
        with (
            replaced(fetchers._PrefetchDataFetcher, __next__=self._draw),
            replaced(module, _call_batch_hook=_call_if_loaded),
        ):
            yield

    def _draw(self, original: Callable[[Any], Any], fetcher: Any) -> Any:
        controller = self._context.controller
        is_shared = controller.division.is_in_lockstep and controller.training.recipe.framework
        if fetcher is not self._trainer.fit_loop._data_fetcher or not is_shared:
            return original(fetcher)
        if self._loader is not self._trainer.train_dataloader:
            self._loader = self._trainer.train_dataloader
            self._deferral = self._prepare()
        if self._deferral is None:
            return original(fetcher)
        self._deferral.per_step = self._trainer.accumulate_grad_batches
        with self._context.loading(self._deferral):
            batch, *rest = original(fetcher)
        return _NoBatch() if batch is None and self._deferral.is_lazy else batch, *rest

    def _prepare(self) -> Deferral | None:
        loading = self._context.data.loading
        for owner in (self._trainer.lightning_module, *self._trainer.callbacks):
            if not getattr(owner.on_train_batch_start, "__module__", "").startswith(f"{self._package}."):
                loading.explain(f"{type(owner).__name__}.on_train_batch_start gets each of them")
                return None
        return loading.prepare(self._loader)

    def compute(self, inputs: Any, run: Callable[[], Any]) -> tuple[Any, Any] | None:
        """Return ``run()`` and the batch, which is the first of the ``inputs``; None if there is no batch."""
        trainer = self._trainer
        name, batch = next(iter(inputs.items()))
        if isinstance(batch, LazyBatch):
            inputs[name] = batch = self._transfer(batch.load())
        if not isinstance(batch, _NoBatch):
            self.show(batch)
            return run(), batch
        self._context.controller.training.note_deviation(because(Cause.EMPTY_BATCH))
        with replaced(trainer.strategy, training_step=skip):
            run()
        return None

    def _transfer(self, batch: Any) -> Any:
        if batch is None:
            return _NoBatch()
        trainer = self._trainer
        batch = trainer.lightning_module._on_before_batch_transfer(trainer.precision_plugin.convert_input(batch))
        return trainer.strategy.batch_to_device(batch, dataloader_idx=0)

    def show(self, batch: Any) -> None:
        """``log()`` weights a value by the size of this batch."""
        self._trainer._results.batch = batch
        self._trainer._results.batch_size = None


def _call_if_loaded(original: Callable[..., Any], module: Any, name: str, batch: Any, /, *args: Any) -> Any:
    return batch if isinstance(batch, (LazyBatch, _NoBatch)) else original(module, name, batch, *args)
