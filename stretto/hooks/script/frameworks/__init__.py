"""Asks training frameworks about their steps, and lets them compute only this machine's batches of a shared step."""

from __future__ import annotations

from collections.abc import Callable

from ...data import Division
from ...settings import Options
from ...shared.import_watch import when_imported
from ..rank import Rank
from .accelerate import AccelerateAdapter
from .lightning import LightningAdapter
from .loop import Loop
from .transformers import TrainerAdapter


def install(rank: Rank, division: Division, options: Options, say: Callable[[str], None]) -> None:
    loop = Loop(rank, division, options, say)
    when_imported("transformers.trainer", TrainerAdapter(loop).patch)
    when_imported("accelerate.accelerator", AccelerateAdapter(loop).patch)
    for package in ("lightning.pytorch", "pytorch_lightning"):
        when_imported(f"{package}.trainer.trainer", LightningAdapter(loop).patch)
