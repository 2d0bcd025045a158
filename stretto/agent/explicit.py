"""What an agent knows of a script that has called ``stretto.join(explicit=True)``. Nothing here inspects the script.

The names are those of :mod:`stretto.agent.implicit`. Where that package guesses, this module has a fixed answer. Where
it repairs the script, this module raises an error that names the explicit call.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from stretto.agent.saving.checkpointing import RunCheckpointer
from stretto.data import LoaderOptions
from stretto.data.shard_tracker import AnyShard
from stretto.errors import UsageError
from stretto.training.peers import Peers
from stretto.training.position import Position
from stretto.training.prepared_models import PreparedModels
from stretto.training.state import TrainingState
from stretto.training.step import Step

# Every iterator over a loader is a loop, and only agent.epochs() and set_epoch() name the epoch.


def draws_by_next() -> bool:
    return False


def peeks_at_one_batch() -> bool:
    return False


def find_epoch_variable() -> int | None:
    return None


def is_called_by_update_bn() -> bool:
    return False


class Peeks:
    def __init__(self, position: Position, state: TrainingState) -> None:
        pass

    def draw(self, shard: AnyShard, options: LoaderOptions) -> list[Any]:
        return []

    during_pass = draw


# The script has finished if its `with` block ends without an exception.


class LeftLoop:
    by_exception = False


class RunningScript:
    has_returned = False


# The script gives all models and optimizers to prepare(), and copies the gradients that it keeps.


def copies_follow(models: Sequence[nn.Module], peers: Peers, call: str) -> AbstractContextManager[None]:
    return nullcontext()


def adopt_optimizer(prepared: PreparedModels, replaced: Optimizer, optimizer: Optimizer) -> None:
    raise UsageError(
        f"this {type(optimizer).__name__} steps parameters of the {type(replaced).__name__} that was given to "
        "prepare(). With explicit=True it does not replace that optimizer: change the param groups of the prepared "
        "one, call its add_param_group(), or give both to prepare()"
    )


def find_tensors() -> list[Tensor]:
    raise UsageError(
        "the script still holds a view of a gradient, such as p.grad.detach() or p.grad.view(-1), and this backward "
        "pass would overwrite it. With explicit=True the agent does not search for views: keep p.grad.clone(), or "
        "delete the view before the next backward()"
    )


class OwnBatches:
    """Only a loader tells when the script is between two steps. So a run with checkpoints needs one."""

    warns_if_split = False

    def __init__(self, position: Position, state: TrainingState, step: Step, checkpointer: RunCheckpointer) -> None:
        self._position, self._step, self._checkpointer = position, step, checkpointer

    def after_step(self) -> None:
        has_to_save = self._checkpointer.saves_checkpoints and self._step.loops.current.agent_saves
        if has_to_save and not self._position.data.shards:
            raise UsageError(
                "this run writes checkpoints, and the script draws its own batches. With explicit=True the agent does "
                "not guess where an iteration begins: take the batches from agent.shard(), or leave explicit=True out"
            )

    def on_prepared(self) -> None:
        pass

    def on_steps_read(self) -> None:
        pass

    def close(self) -> None:
        pass


# Messages say nothing of the script's code.


def describe_stack(thread: int) -> str:
    return ""


def find_replacement() -> str:
    return ""


def unsharded_loader_warning(num_agents: int) -> str:
    return ""
