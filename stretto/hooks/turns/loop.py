"""The handler of turns, for plain loops and for frameworks alike."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.optim import LBFGS

from ..data.rank_data import RankData
from ..frameworks.foreign_optimizers import is_foreign
from ..intercept import points
from ..intercept.patch import Function
from ..script.rank import Rank
from ..shared.features import Feature
from ..shared.shortcuts import TURN_TAKING
from ..shared.torch_internals import count_ranks
from .gradients import TurnGradients
from .optimizers import IdleOptimizers
from .with_loader import TurnsWithLoader
from .without_loader import TurnsWithoutLoader


class TurnLoop:
    """The turns of one rank. ``is_forced``: whether the user has asked for them."""

    def __init__(self, rank: Rank, data: RankData, say: Callable[[str], None], *, is_forced: bool) -> None:
        self._rank = rank
        self._data = data
        self._controller = data.controller
        self._optimizers = IdleOptimizers(rank, data.controller)
        gradients = self._gradients = TurnGradients(rank, data.controller)
        self._with_loader = TurnsWithLoader(data, gradients, say, is_forced=is_forced)
        self._without_loader = TurnsWithoutLoader(rank, data, gradients, say)

    def install(self) -> None:
        """Set the handlers that watch the loop. The others wait until the run has turns."""
        self._data.loading.wrap = self._with_loader.wrap
        self._data.find_turn_obstacle = self._find_obstacle
        self._gradients.watch()
        points.BATCH.set(Feature.TURN_TAKING, self._with_loader.on_batch)
        points.BACKWARD.set(Feature.TURN_TAKING, self._backward)
        points.BEFORE_UPDATE.set(Feature.TURN_TAKING, self._before_update)
        points.AFTER_UPDATE.set(Feature.TURN_TAKING, self._after_update)
        points.AFTER_SYNC.set(Feature.TURN_TAKING, self._after_sync)

    @property
    def _turns(self) -> TurnsWithLoader | TurnsWithoutLoader:
        return self._without_loader if self._data.lacks_loader else self._with_loader

    def _backward(self, proceed: Function, /, *args: Any, **kwargs: Any) -> None:
        self._turns.backward(proceed, *args, **kwargs)

    def _before_update(self) -> None:
        self._without_loader.before_update()
        self._optimizers.before_update()

    def _after_update(self) -> None:
        self._optimizers.after_update()
        self._turns.after_update()

    def _after_sync(self) -> None:
        if self._data.lacks_loader and self._controller.training.draws_batches:
            self._without_loader.begin_step()

    def _find_obstacle(self) -> str:
        """Return why this script cannot take turns, as a clause; nothing if it can."""
        is_settled = self._controller.syncs.has_synced and not self._controller.training.draws_batches
        obstacles = {
            "the script has failed while it took turns": TURN_TAKING in self._data.shortcuts.disabled,
            "the script has several ranks on a machine": count_ranks() > 1,
            "the optimizer's gradients cannot be reached": self._controller.all_reduce.hides_gradients,
            "the optimizer changes weights that have no gradient": self._optimizers.move_weights,
            "the model generates its own data": self._controller.training.recipe.generates,
            "the optimizer is one of Keras or fastai": any(map(is_foreign, self._rank.optimizers)),
            "L-BFGS decides by the value of the loss": any(isinstance(x, LBFGS) for x in self._rank.optimizers),
            "the loop has no DataLoader, and the run shares its steps": self._data.lacks_loader and is_settled,
        }
        return next(filter(obstacles.get, obstacles), "") or self._turns.find_obstacle()
