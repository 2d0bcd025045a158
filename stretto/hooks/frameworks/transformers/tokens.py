"""Counts the tokens over which a Hugging Face ``Trainer`` averages the loss of a step."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor

from .recipe import CAUSAL_MODELS, base_model

_IGNORED: Final = -100


class LoadedTokens:
    """The labels in what ``get_batch_samples()`` has returned.

    Attributes:
        is_mean_of_step: whether each loss is a sum that is divided by the tokens of all these micro-batches.
    """

    def __init__(self, trainer: Any, micro_batches: Sequence[Any], total: object) -> None:
        self._trainer = trainer
        self._labels = [_find_labels(one) for one in micro_batches]
        self.has_labels = all("labels" in one for one in self._labels)
        self._trainer_counts = total is not None and self.has_labels and _uses_count(trainer)
        model = type(base_model(trainer))
        self._is_causal = model.__name__.endswith(CAUSAL_MODELS)
        # Encoders accept that count, and ignore it.
        may_ignore = model.__module__.startswith("transformers.") and not self._is_causal
        self.is_mean_of_step = self._trainer_counts and not may_ignore

    def __len__(self) -> int:
        return len(self._labels)

    @property
    def has_sequences(self) -> bool:
        """Whether a sample may have more labels than another one."""
        return any(one["labels"].dim() > 1 and not one["labels"].is_floating_point() for one in self._labels)

    @property
    def are_equal_on_ranks(self) -> bool:
        """Whether all ranks of the machine get the same counts, as they get the same gradients."""
        args = self._trainer.args
        if args.world_size == 1:
            return True
        return self.is_mean_of_step and self._can_ask and bool(args.average_tokens_across_devices)

    @property
    def _can_ask(self) -> bool:
        return self._trainer_counts and hasattr(self._trainer, "_get_num_items_in_batch")

    def count(self, indices: Iterable[int]) -> Tensor:
        """Return the tokens of these micro-batches. All ranks must ask for the same ones."""
        chosen = [self._labels[index] for index in indices]
        device = self._trainer.args.device
        if chosen and self._can_ask:
            found = self._trainer._get_num_items_in_batch(chosen, device)  # noqa: SLF001
        else:
            first = int(self._is_causal and not self._trainer_counts)  # (no token predicts the first one)
            found = sum(one["labels"][..., first:].ne(_IGNORED).sum() for one in chosen)
        return torch.as_tensor(found, device=device).flatten()[0]


def _find_labels(micro_batch: object) -> dict[str, Tensor]:
    """Copy the mapping, since ``compute_loss()`` may pop the labels."""
    items = micro_batch.items() if isinstance(micro_batch, Mapping) else ()
    return {name: x for name, x in items if isinstance(x, Tensor) and x.dim()}


def _uses_count(trainer: Any) -> bool:
    if (is_declared := getattr(trainer, "loss_is_scaled_for_ga", None)) is not None:
        return bool(is_declared)
    return bool(getattr(trainer, "model_accepts_loss_kwargs", False) or getattr(trainer, "compute_loss_func", None))
