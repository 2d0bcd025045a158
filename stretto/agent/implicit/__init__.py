"""All that an agent guesses about its script, from the script's stack, bytecode and heap, and the repairs that follow.

Released scripts rely on these guesses, so they stay. Add none: prefer an explicit call or a clear error.

The names in ``__all__`` are the whole interface. In the core only :mod:`stretto.agent.components` imports this package,
and hands it on as :class:`stretto.training.guesses.Guesses`. With ``stretto.join(explicit=True)`` it hands on
:mod:`stretto.agent.explicit` instead, and nothing in this package runs.

Each entry says when a guess runs, what it reads or repairs, and why. An explicit call replaces these:

* At exit: the last instruction of the outermost frame. ``join()`` always keeps a reference to that frame. Only a script
  that has run to its last line has finished; after ``sys.exit()`` the other agents train on. Instead: ``with
  stretto.join() as agent:``.
* When a loop over a loader begins: the variable ``epoch`` of the script's functions. After a restart, ``range(start,
  n)`` looks like ``range(n)``. The variable is used only if it has matched the other agents' passes. Instead:
  ``agent.epochs()`` or ``loader.set_epoch()``.
* Once, on rank 0, without a loader: the ``for`` line around the first step. A warning names a ``DataLoader`` that gives
  all agents the same samples. Instead: ``agent.shard()``.
* In a run with checkpoints, as long as the script has no loader: the next forward pass is taken as the start of an
  iteration. The end of ``optimizer.step()`` is too early: the scheduler and the ``GradScaler`` follow. Instead:
  ``agent.shard()`` before ``prepare()``.
* In ``prepare()``, if the agents' weights differ: the heap, for copies of the model, which then get rank 0's weights. A
  teacher or a moving average would silently differ between agents. Instead: the same seed on all agents.
* Once, if the script keeps a view of ``.grad`` for the next step, as PCGrad does: the heap, for views of gradients,
  which are then copied. ``.grad`` is a view of a bucket. Copying all gradients would slow every script down. Instead:
  ``.grad.clone()``.
* At its first step: a new optimizer takes the place of a prepared one. Scripts create one when they unfreeze layers.
  Instead: ``optimizer.add_param_group()``.
* When a warning is printed: the modules on the stack. The warning names the class that replaces a framework's loop.
  Instead: the classes of ``stretto.integrations``.

Only ``explicit=True`` turns off the rest. Here Python or PyTorch makes the same call for two meanings, or the agent
looks for a mistake:

* When the script leaves a loop over its training loader early: the instruction at which a loop was left. Python closes
  an iterator in the same way after ``break`` and after an exception. Only ``break`` means that the training has
  finished. ``with`` does not see an exception that the script catches.
* When a loop under ``torch.no_grad()`` begins: whether ``update_bn()`` iterates the loader. ``update_bn()`` must see
  all samples, while every other loop without gradients sees this agent's part.
* When a pass has no batch for this agent, as after a restart; when a loop begins during another one, or after a peek:
  whether the script calls ``next(iter(loader))``. Peeking at a batch must not raise ``StopIteration`` or disturb the
  training. ``it = iter(loader); next(it)`` looks like a loop, so it does raise.
* Once, if the other agents finish while a restarted agent is in its loop: whether ``next()`` or a ``for`` loop asks for
  the batch. ``next()`` would end the script with ``StopIteration``. Stretto exits with a short message instead.
* On rank 0 while agents have different weights, after 4, 16, 64, ... steps: the heap, for copies of the model. A
  warning names a teacher or a moving average that was not given to ``prepare()``.
* When that agent ends because it keeps the others waiting: the stack of a late agent. The message says where its script
  is.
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
