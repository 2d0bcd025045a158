"""The adapters of training frameworks. Each translates its framework into calls of the step's controller."""

from __future__ import annotations

from collections.abc import Callable

from ..data.rank_data import RankData
from ..script.rank import Rank
from ..settings import Settings
from ..shared.import_watch import fall_back, when_imported
from .accelerate import AccelerateAdapter
from .context import AdapterContext
from .dry_run import prevent_writes
from .foreign_optimizers import ForeignOptimizers
from .keras_layers import KerasLayers
from .keras_logs import KerasLogs
from .lightning.adapter import LightningAdapter
from .optuna import OptunaAdapter
from .transformers.adapter import TrainerAdapter


def install(rank: Rank, data: RankData, settings: Settings, say: Callable[[str], None]) -> None:
    context = AdapterContext(rank, data, settings.options, say)
    when_imported("transformers.trainer", fall_back(TrainerAdapter(context).patch, say))
    accelerate = AccelerateAdapter(context, may_be_plain=settings.is_accelerate_plain)
    when_imported("accelerate.accelerator", fall_back(accelerate.patch, say))
    for package in ("lightning.pytorch", "pytorch_lightning"):
        when_imported(f"{package}.trainer.trainer", fall_back(LightningAdapter(context).patch, say))
    when_imported("optuna.trial", fall_back(OptunaAdapter(context).patch, say))
    optimizers = ForeignOptimizers(rank.step_with_scaler)
    when_imported("fastai.optimizer", fall_back(optimizers.patch_fastai, say))
    when_imported("keras.optimizers", fall_back(optimizers.patch_keras, say))
    when_imported("keras.callbacks", fall_back(KerasLogs(data.controller, rank.leader).patch, say))
    when_imported("keras.src.backend.torch.layer", fall_back(KerasLayers().patch, say))
    if settings.is_dry_run:
        prevent_writes(context)
