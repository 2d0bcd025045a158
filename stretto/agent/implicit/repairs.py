"""Does for a script what the script has not told its agent."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from stretto.agent.implicit.heap import find_copies, own_tensors
from stretto.core.torch_internals import step_hooks
from stretto.training.peers import Peers
from stretto.training.prepared_models import PreparedModels


def adopt_optimizer(prepared: PreparedModels, replaced: Optimizer, optimizer: Optimizer) -> None:
    """Use a new optimizer in place of a prepared one.

    The new optimizer gets Stretto's step hooks. The script's own hooks stay where they are.
    """
    for hooks, new_hooks in zip(step_hooks(replaced), step_hooks(optimizer), strict=True):
        for key in [key for key, hook in hooks.items() if hook.__module__.startswith("stretto.")]:
            new_hooks[key] = hooks.pop(key)
    prepared.replace_optimizer(replaced, optimizer)


@contextmanager
def copies_follow(models: Sequence[nn.Module], peers: Peers, call: str) -> Iterator[None]:
    """Give copies of the models, such as a teacher, the weights that the models get inside the context.

    All agents enter the context together. A layer's copies follow only if all agents have equally many.

    Args:
        call: what error messages call the exchange.
    """
    found = find_copies(models)
    counts = zip(*peers.gather([len(copies) for _, copies in found], call), strict=True)
    agreed = [pair for pair, count in zip(found, counts, strict=True) if len(set(count)) == 1]
    yield
    with torch.no_grad():
        for layer, copies in agreed:
            for copy in copies:
                for source, target in zip(own_tensors(layer), own_tensors(copy), strict=True):
                    target.copy_(source)


def call_before_next_forward(call: Callable[[], None]) -> RemovableHandle:
    """Call a function when a script without a loader begins an iteration, until the handle is removed.

    An iteration is taken to begin with any forward pass of this thread that has gradients enabled.
    """
    script = threading.get_ident()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def before_forward(*_: object) -> None:
        if threading.get_ident() == script and torch.is_grad_enabled():
            call()

    return register_module_forward_pre_hook(before_forward)
