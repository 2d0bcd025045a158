"""The ways to divide a training among machines. Only this package knows which one a rank has."""

from __future__ import annotations

from typing import Final

from ...settings import Settings
from ...shared.division_choice import choose, choose_at_start
from ...shared.recipes import BATCHES, SLICES, Recipe
from .epochs import EpochDivision
from .interface import RankDivision
from .micro_batches import MicroBatchDivision
from .slices import SliceDivision
from .turns import TurnDivision

__all__ = ["DIVISIONS", "FEATURES", "TAKING_TURNS", "RankDivision", "choose_division", "choose_later_division"]

TAKING_TURNS: Final[RankDivision] = TurnDivision()
_ALL: Final[tuple[RankDivision, ...]] = (EpochDivision(), MicroBatchDivision(), SliceDivision(), TAKING_TURNS)
DIVISIONS: Final = {division.name: division for division in _ALL}
FEATURES: Final = frozenset(feature for division in _ALL for feature in division.features)


def choose_division(settings: Settings, recipe: Recipe, *, is_complete: bool) -> RankDivision:
    """Return the division that suits the run and this recipe, which the script's first steps make complete."""
    wanted = settings.division or settings.options.divide
    if is_complete:
        return DIVISIONS[choose(wanted, recipe, settings.machines).division]
    return DIVISIONS[choose_at_start(wanted, recipe, settings.machines)]


def choose_later_division(of_run: RankDivision, recipe: Recipe) -> RankDivision:
    """Return the division of a later training: the run's. Its batches stay whole unless its loss allows slices."""
    return DIVISIONS[BATCHES] if of_run.name == SLICES and not recipe.can_slice else of_run
