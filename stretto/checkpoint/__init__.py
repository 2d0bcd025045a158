"""Checkpoints: training state as metadata and tensors, written in parts by all agents, and read only if complete."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from stretto.checkpoint.naming import Keep
    from stretto.checkpoint.state_tree import unflatten
    from stretto.checkpoint.storage import Checkpoint, CheckpointStorage

__all__ = ["Checkpoint", "CheckpointStorage", "Keep", "unflatten"]

_MODULES = {"Checkpoint": "storage", "CheckpointStorage": "storage", "Keep": "naming", "unflatten": "state_tree"}


def __getattr__(name: str) -> Any:
    """Launchers use the file systems of this package, and must not import PyTorch."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
