"""All that an agent guesses about its script, from the script's stack, bytecode and heap, and the repairs that follow.

Released scripts rely on these guesses, so they stay. Add none: prefer an explicit call or a clear error.
``docs/hooks-and-patches.md`` says when each one runs, and which explicit call replaces it.

The names in ``__all__`` are the whole interface. In the core only :mod:`stretto.agent.components` imports this package,
and hands it on as :class:`stretto.training.guesses.Guesses`. With ``stretto.join(explicit=True)`` it hands on
:mod:`stretto.agent.explicit` instead, and nothing in this package runs.
"""

from stretto.agent.implicit.followers import UnpreparedFollowers
from stretto.agent.implicit.frames import (
    LeftLoop,
    RunningScript,
    draws_by_next,
    find_epoch_variable,
    find_replacement,
    is_called_by_update_bn,
    peeks_at_one_batch,
)
from stretto.agent.implicit.heap import find_tensors
from stretto.agent.implicit.own_batches import OwnBatches
from stretto.agent.implicit.peeks import Peeks
from stretto.agent.implicit.repairs import adopt_optimizer, copies_follow
from stretto.agent.implicit.stacks import describe_stack, frames_of
from stretto.agent.implicit.unsharded_loader import unsharded_loader_warning

__all__ = [  # noqa: RUF022  (by topic)
    # How the script draws its batches
    "draws_by_next",
    "peeks_at_one_batch",
    "find_epoch_variable",
    "is_called_by_update_bn",
    # How it has ended
    "LeftLoop",
    "RunningScript",
    # What it keeps besides the prepared objects
    "UnpreparedFollowers",
    "find_tensors",
    # Repairs
    "OwnBatches",
    "Peeks",
    "adopt_optimizer",
    "copies_follow",
    # Only for messages
    "describe_stack",
    "find_replacement",
    "frames_of",
    "unsharded_loader_warning",
]
