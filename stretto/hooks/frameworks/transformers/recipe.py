"""Reads the recipe of a Hugging Face ``Trainer``."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any, Final, Literal

import torch
from torch.utils.data import DataLoader, IterableDataset

from ...data.digests import length_of
from ...data.sources import batch_samplers_of
from ...shared.recipes import Recipe
from ...shared.torch_internals import NormBase
from ..context import counts_batches_itself

_TRAINERS_OF_MEANS: Final = ("transformers.trainer", "trl.trainer.sft_trainer", "llamafactory.train.sft.trainer")
"""The modules whose ``compute_loss`` returns the model's loss."""
CAUSAL_MODELS: Final = ("CausalLM", "LMHeadModel")
_LANGUAGE_MODELS: Final = (*CAUSAL_MODELS, "Generation")
"""These need no test of their loss, which could not follow their fused kernels and packed batches."""


def read_recipe(trainer: Any, loader: Any, checkpoint: str | None) -> Recipe:
    args = trainer.args
    with torch.no_grad():  # (so the length is the whole one, and fixes no division)
        length = length_of(loader) or 0
    batches = min(args.gradient_accumulation_steps, length or args.gradient_accumulation_steps)
    last_step = args.max_steps if args.max_steps > 0 else None
    can_slice = args.n_gpu <= 1  # With DataParallel, Trainer expects a piece for each GPU.
    is_known = has_mean_loss(trainer) and (batches == 1 or _can_weigh_micro_batches(trainer))
    return Recipe(
        framework="Trainer",
        micro_batches=1 if counts_batches_itself(trainer.accelerator) else batches,
        batch_size=args.train_batch_size,
        slices=_count_slices(loader) if can_slice else 1,
        can_slice=can_slice,
        is_mean=is_known,
        is_known=is_known,
        steps=last_step or math.ceil(args.num_train_epochs * math.ceil(length / batches)),
        last_step=last_step,
        warm_up=int(args.warmup_steps or 0),
        counts_steps=True,
        checkpoint=_judge_checkpoint(checkpoint, length, batches),
    )


def _count_slices(loader: Any) -> int:
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return 1
    return getattr(batch_samplers_of(loader)[-1], "batch_size", None) or 1


def base_model(trainer: Any) -> Any:
    return trainer.model.get_base_model() if hasattr(trainer.model, "get_base_model") else trainer.model


def _can_weigh_micro_batches(trainer: Any) -> bool:
    """A step has one denominator. That is not enough if each of its micro-batches is a mean over its own tokens."""
    is_causal = type(base_model(trainer)).__name__.endswith(CAUSAL_MODELS)
    return is_causal and bool(getattr(trainer, "model_accepts_loss_kwargs", False))


def has_mean_loss(trainer: Any) -> bool:
    model = base_model(trainer)
    if trainer.compute_loss.__module__ not in _TRAINERS_OF_MEANS or getattr(trainer, "compute_loss_func", None):
        return False
    if not (type(model).__module__.startswith("transformers.") and type(model).__name__.endswith(_LANGUAGE_MODELS)):
        return False
    # An input of the model can turn that loss on, too.
    balances_experts = any(getattr(model.config, name, 0) for name in ("output_router_logits", "router_aux_loss_coef"))
    return not balances_experts and not any(isinstance(module, NormBase) for module in model.modules())


def _judge_checkpoint(folder: str | None, length: int, batches: int) -> Literal["", "whole", "divided"]:
    """A run that has divided its epochs has come further in them than its steps explain."""
    if not (folder and length and (file := Path(folder, "trainer_state.json")).is_file()):
        return ""
    state = json.loads(file.read_text(encoding="utf-8"))
    if not state.get("global_step") or not state.get("epoch"):
        return ""
    epochs, steps = divmod(state["global_step"], math.ceil(length / batches))
    return "divided" if state["epoch"] > 1.01 * (epochs + steps * batches / length) else "whole"
