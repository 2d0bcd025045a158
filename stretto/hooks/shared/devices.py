"""Finds the accelerator that a process uses, without starting it."""

from __future__ import annotations

from typing import Final

import torch

from .errors import UsageError

_KNOWS_ACCELERATOR: Final = torch.__version__ >= "2.7"
"""``torch.accelerator`` came with PyTorch 2.6, where it raises an error on a machine that has none."""


def accelerator_in_use() -> str | None:
    """Return the type of the accelerator, such as ``"cuda"``, if this process has used it.

    This does not start it. MPS does not tell, and counts as unused.
    """
    accelerator = torch.accelerator.current_accelerator() if _KNOWS_ACCELERATOR else torch.device("cuda")
    if accelerator is None:
        return None
    module = torch.get_device_module(accelerator)
    return accelerator.type if hasattr(module, "is_initialized") and module.is_initialized() else None


def wait_for(device: torch.device) -> None:
    """Wait for the work in the current stream of an accelerator."""
    module = torch.get_device_module(device)
    (module.current_stream(device) if hasattr(module, "current_stream") else module).synchronize()


def check_not_captured(call: str) -> None:
    """Raise UsageError if a CUDA graph is being captured. Its replays run no Python code, and so no hooks."""
    kind = accelerator_in_use()
    if kind is not None and getattr(torch.get_device_module(kind), "is_current_stream_capturing", bool)():
        raise UsageError(
            f"{call} is captured in a CUDA graph. Stretto cannot see the replays of a graph, so it would never "
            f"exchange: call {call} outside of the graph, as torch.cuda.make_graphed_callables() lets you"
        )
