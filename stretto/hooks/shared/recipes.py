"""What is known of a script's steps, and the names of the divisions."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

from ..encoding import Message

# The divisions. With the second and the third, the machines share each step.
EPOCHS: Final = "epochs"
BATCHES: Final = "batches"
SLICES: Final = "slices"
TURNS: Final = "turns"
DEFAULT_DIVISION: Final = EPOCHS
NO_LOADER: Final = "the loop keeps or reorders the batches of its loader, or has a kind of loader of its own"


@dataclass(frozen=True, kw_only=True)
class Recipe(Message):
    """What is known of a script's steps. The defaults describe a plain loop.

    Attributes:
        framework: the name of the framework that runs the loop.
        micro_batches: their number in a step, as far as the framework lets them be assigned.
        has_other_micro_batches: whether its all-reduce waits for micro-batches that cannot be assigned.
        batch_size: the samples in a micro-batch of one rank; 0 if it is not fixed.
        slices: into how many slices a micro-batch can be cut.
        can_slice: false if the model itself cuts each micro-batch into a fixed number of pieces.
        is_mean: whether the loss adds up over independent samples or tokens, so that slices keep it.
        is_filled: whether the loop gets its slices at the size of their batches.
        is_known: whether the framework vouches for that and counts the tokens, so that the loss needs no test.
        loss_obstacle: what the test has found against slices, as a clause. The loss may be a mean all the same.
        turn_obstacle: why the machines cannot take turns, as a clause; empty if they can.
        generates: whether a micro-batch is a prompt, whose completions the model samples.
        steps: the length of the whole training on one machine; 0 if that is not known.
        last_step: the number of the last step, if the training ends by steps.
        warm_up: the steps of the warm-up, if the script names their number.
        counts_steps: whether the framework tells the number of each step.
        checkpoint: the kind of epochs of the checkpoint that the script resumes, if that is known.
    """

    framework: str = ""
    micro_batches: int = 1
    has_other_micro_batches: bool = False
    batch_size: int = 0
    slices: int = 1
    can_slice: bool = True
    ranks: int = 1
    is_mean: bool = False
    is_filled: bool = False
    is_known: bool = False
    loss_obstacle: str = ""
    turn_obstacle: str = NO_LOADER
    generates: bool = False
    steps: int = 0
    last_step: int | None = None
    warm_up: int = 0
    counts_steps: bool = False
    checkpoint: Literal["", "whole", "divided"] = ""

    @property
    def slices_batch_norm(self) -> bool:
        """Only batch norm needs several samples in a slice."""
        return 1 < self.slices < self.batch_size

    @property
    def resumes_whole_epochs(self) -> bool:
        """Whether shorter epochs would change where the training continues."""
        return self.checkpoint == "whole" and not self.last_step

    @property
    def shape(self) -> str:
        """Machines can share steps only if this is equal."""
        return f"batch size {self.batch_size or 'unknown'}, accumulation {self.micro_batches}, world size {self.ranks}"


def may_change_loss(division: str, recipe: Recipe) -> bool:
    """Return whether this division may compute another loss than the script alone."""
    return division == SLICES and recipe.slices > 1 and not recipe.is_mean
