"""Asks training frameworks about their steps, and lets them compute only this machine's batches of a shared step."""

from __future__ import annotations

from collections.abc import Callable

from ...data import RankData
from ...settings import Options
from ...shared.import_watch import fall_back, when_imported
from ..rank import Rank
from .accelerate import AccelerateAdapter
from .lightning import LightningAdapter
from .loop import Loop
from .transformers import TrainerAdapter


def install(rank: Rank, division: RankData, options: Options, say: Callable[[str], None]) -> None:
    loop = Loop(rank, division, options, say)
    when_imported("transformers.trainer", fall_back(TrainerAdapter(loop).patch, say))
    when_imported("accelerate.accelerator", fall_back(AccelerateAdapter(loop).patch, say))
    for package in ("lightning.pytorch", "pytorch_lightning"):
        when_imported(f"{package}.trainer.trainer", fall_back(LightningAdapter(loop).patch, say))
