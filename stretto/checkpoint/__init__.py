"""Checkpoints: training state as metadata and tensors, written in parts by all agents, and read only if complete."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from stretto.checkpoint.background_writer import BackgroundWriter
    from stretto.checkpoint.manifest import Part, assign_tensors, create_part
    from stretto.checkpoint.naming import CheckpointName, Keep, create_run_name, is_run_name
    from stretto.checkpoint.state_tree import (
        FlatState,
        TensorEntry,
        as_bytes,
        check_tensors_match,
        checksum,
        flatten,
        tensor_entries,
        unflatten,
    )
    from stretto.checkpoint.storage import Checkpoint, CheckpointStorage

__all__ = [
    "BackgroundWriter",
    "Checkpoint",
    "CheckpointName",
    "CheckpointStorage",
    "FlatState",
    "Keep",
    "Part",
    "TensorEntry",
    "as_bytes",
    "assign_tensors",
    "check_tensors_match",
    "checksum",
    "create_part",
    "create_run_name",
    "flatten",
    "is_run_name",
    "tensor_entries",
    "unflatten",
]

_MODULES = ("naming", "state_tree", "manifest", "storage", "background_writer")


def __getattr__(name: str) -> Any:
    """Launchers use the file systems of this package, and must not import PyTorch."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    modules = (import_module(f"{__name__}.{module}") for module in _MODULES)
    return next(getattr(module, name) for module in modules if hasattr(module, name))
