"""What is known of a script's steps, and the division that follows from it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from ..encoding import Message

EPOCHS, BATCHES, SLICES = "epochs", "batches", "slices"
"""The divisions. With the last two, the machines share each step."""
_SHORT_TRAINING: Final = 2000


@dataclass(frozen=True, kw_only=True)
class Recipe(Message):
    """The defaults describe a plain loop.

    Attributes:
        framework: that runs the loop.
        micro_batches: of a step, as far as the framework lets them be dealt.
        batch_size: of one rank; 0 if it is not fixed.
        slices: into how many a batch can be cut.
        is_mean: whether the loss is known to be a mean over independent samples or tokens.
        steps: of the whole training on one machine; 0 if that is not known.
        last_step: if the training ends by steps.
        warm_up: its steps, if the script names their number.
        counts_steps: whether the framework tells the number of each step.
        checkpoint: the kind of epochs of the checkpoint that the script resumes, if that is known.
    """

    framework: str = ""
    micro_batches: int = 1
    batch_size: int = 0
    slices: int = 1
    ranks: int = 1
    is_mean: bool = False
    steps: int = 0
    last_step: int | None = None
    warm_up: int = 0
    counts_steps: bool = False
    checkpoint: Literal["", "whole", "divided"] = ""

    @property
    def shape(self) -> str:
        """Machines can share steps only if this is equal."""
        return f"batch size {self.batch_size or 'unknown'}, accumulation {self.micro_batches}, world size {self.ranks}"


class Choice(NamedTuple):
    division: str
    reason: str


def choose(wanted: str, recipe: Recipe, machines: int) -> Choice:
    """Return the division. ``wanted`` is the value of ``--divide``, or a division that is fixed already."""
    has_batches = recipe.micro_batches >= machines
    if wanted == "steps":
        return Choice(BATCHES if has_batches else SLICES, "")
    if wanted != "auto":
        return Choice(wanted, "")
    if recipe.checkpoint == "divided":
        return Choice(EPOCHS, "the epochs of the checkpoint had fewer steps, as divided ones have")
    if has_batches:
        return Choice(BATCHES, f"{recipe.framework} accumulates {recipe.micro_batches} batches")
    if not recipe.framework:
        return Choice(EPOCHS, "no framework accumulates batches")
    if recipe.micro_batches * recipe.slices < machines or not recipe.is_mean:
        doubt = "" if recipe.is_mean else ", and slices of a batch might change its loss"
        return Choice(EPOCHS, f"{recipe.framework} accumulates fewer batches than there are machines{doubt}")
    if recipe.last_step:
        return Choice(SLICES, "the loss is a mean and the training ends by steps")
    if recipe.steps < _SHORT_TRAINING:
        return Choice(SLICES, "the loss is a mean and the training is short")
    if recipe.checkpoint:
        return Choice(SLICES, "the loss is a mean and the checkpoint has whole epochs")
    return Choice(EPOCHS, "the training is long and accumulates few batches")
