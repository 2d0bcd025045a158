"""What an agent has to know of its script, and only the script's stack, bytecode or heap could tell.

Two modules answer these questions. :mod:`stretto.agent.implicit` guesses. :mod:`stretto.agent.explicit` has the fixed
answers that a script agrees to with ``stretto.join(explicit=True)``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

from torch import Tensor, nn
from torch.optim import Optimizer

from stretto.data import LoaderOptions
from stretto.data.shard_tracker import AnyShard
from stretto.training.peers import Peers
from stretto.training.position import Position
from stretto.training.prepared_models import PreparedModels
from stretto.training.state import TrainingState


class LoopExit(Protocol):
    """How a script has left a loop early."""

    @property
    def by_exception(self) -> bool:
        """Whether an exception has ended the loop, such as that of ``sys.exit()``, and no ``break``."""


class ScriptExit(Protocol):
    """How a script has ended."""

    @property
    def has_returned(self) -> bool:
        """Whether the script has run to its last line."""


class PeekedBatches(Protocol):
    """Serves ``next(iter(loader))``. Each method returns a batch in a list, or an empty list if the script trains."""

    def draw(self, shard: AnyShard, options: LoaderOptions) -> list[Any]: ...
    def during_pass(self, shard: AnyShard, options: LoaderOptions) -> list[Any]: ...


class Guesses(Protocol):
    """The names that both modules have."""

    # How the script draws its batches

    def draws_by_next(self) -> bool:
        """Whether ``next()`` has asked for the batch that is being drawn, and no ``for`` loop."""

    def peeks_at_one_batch(self) -> bool:
        """Whether ``next(iter(loader))`` has asked for the batch that is being drawn."""

    def find_epoch_variable(self) -> int | None:
        """Return the script's number for the epoch that begins; None if it has none."""

    def is_called_by_update_bn(self) -> bool:
        """Whether :func:`torch.optim.swa_utils.update_bn` loops over the data."""

    # How it has ended

    @property
    def LeftLoop(self) -> Callable[[], LoopExit]:
        """Call it while Python closes the iterators of a loop that the script has left."""

    @property
    def RunningScript(self) -> Callable[[], ScriptExit]:
        """Call it while the script runs."""

    # Repairs

    @property
    def Peeks(self) -> Callable[[Position, TrainingState], PeekedBatches]:
        """Call it once for an agent."""

    def find_tensors(self) -> list[Tensor]:
        """Return all tensors of the process. The script holds a view of a gradient that is about to be overwritten."""

    def adopt_optimizer(self, prepared: PreparedModels, replaced: Optimizer, optimizer: Optimizer) -> None:
        """Use a new optimizer in place of a prepared one."""

    def copies_follow(self, models: Sequence[nn.Module], peers: Peers, call: str) -> AbstractContextManager[None]:
        """Give copies of the models the weights that the models get inside the context."""

    # Only for messages

    def describe_stack(self, thread: int) -> str:
        """Return where a thread is; "" if that is unknown."""

    def find_replacement(self) -> str:
        """Return what the script should use instead of the framework that runs its loop; "" if there is none."""

    def unsharded_loader_warning(self, num_agents: int) -> str:
        """Return a warning if the script's own ``DataLoader`` gives all agents the same samples; otherwise ""."""
