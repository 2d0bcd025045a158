"""The division by which a rank trains, and its machine's part of each shared step."""

from __future__ import annotations

from dataclasses import replace

import torch

from ..shared.assignments import Assignment, StepAssignment, assign_step, assignment_at
from ..shared.recipes import EPOCHS, Recipe, choose
from ..shared.torch_internals import has_process_group


class StepParts:
    """Follows the run's deals.

    Args:
        wanted: see :func:`~stretto.hooks.shared.recipes.choose`.
        parts: of all machines, until the first deal comes.

    Attributes:
        global_step: the steps that the script has made.
    """

    def __init__(self, wanted: str, machine: int, parts: tuple[float, ...]) -> None:
        self._wanted, self._machine, self._machines = wanted, machine, len(parts)
        self._assignments: tuple[Assignment, ...] = (Assignment(0, parts),)
        self._passes_until = self.global_step = 0
        self.recipe = Recipe()
        self.division = choose(wanted, self.recipe, self._machines).division

    @property
    def are_shared(self) -> bool:
        return self.division != EPOCHS

    @property
    def chosen(self) -> str:
        """The division that suits the recipe. If the rank has another one, the run restarts the commands."""
        return choose(self._wanted, self.recipe, self._machines).division

    def adopt(self, recipe: Recipe, *, has_told_length: bool) -> None:
        """Change to the division that suits this recipe, unless that would change a length that the script has."""
        self.recipe = recipe
        if not has_told_length or self.are_shared == (self.chosen != EPOCHS):
            self.division = self.chosen

    def follow(self, assignments: tuple[Assignment, ...], fast_forward_until: int) -> None:
        self._assignments, self._passes_until = assignments or self._assignments, fast_forward_until

    def passes(self, step: int) -> bool:
        """Whether the run has made this step without this script."""
        return step <= self._passes_until

    def find(self, step: int, batches: int) -> StepAssignment:
        if self.passes(step):
            return StepAssignment()
        return assign_step(
            assignment_at(self._assignments, step), self._machine, step, batches, self.recipe.micro_batches
        )

    def average(self, step: int) -> float:
        """Return this machine's part of the steps around this one."""
        return assignment_at(self._assignments, step).fraction_of(self._machine)

    def describe(self, batch_size: int, slices: int) -> Recipe:
        """Return the recipe, with what the training loader has shown."""
        ranks = torch.distributed.get_world_size() if has_process_group() else 1  # noqa: TID251
        own = self.recipe
        return replace(own, ranks=ranks, batch_size=batch_size or own.batch_size, slices=slices or own.slices)
