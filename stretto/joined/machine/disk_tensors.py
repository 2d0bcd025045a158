"""Tensors whose values are in a temporary file, for state that a machine process rarely reads."""

from __future__ import annotations

import mmap
import os
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from stretto.core.logging import logger
from stretto.joined.machine.memory import lay_out

_MIN_BYTES: Final = 16 << 20
"""Less is not worth a file."""
_MADV_POPULATE_WRITE: Final = 23
"""Maps all pages at once, in half the time of a fault for each."""


class DiskTensors:
    """Allocates tensors that the system can drop from the memory, and read again when they are used.

    The files have no names, so they go with their tensors, also if the process is killed.

    Args:
        folder: on whose disk the files are. Without one, the tensors are in the memory.
    """

    def __init__(self, folder: Path | None = None) -> None:
        self._folder = folder
        self._has_warned = False

    def empty_like(self, likes: Sequence[Tensor]) -> list[Tensor]:
        """Return contiguous tensors with these shapes and dtypes."""
        *starts, nbytes = lay_out(x.nbytes for x in likes)
        memory = self._allocate(nbytes)
        return [memory[start:][: x.nbytes].view(x.dtype).view(x.shape) for x, start in zip(likes, starts, strict=True)]

    def _allocate(self, nbytes: int) -> Tensor:
        if self._folder is not None and nbytes >= _MIN_BYTES:
            try:
                return _map_new_file(self._folder, nbytes)
            except OSError as e:
                if not self._has_warned:
                    logger.warning(
                        f"this machine cannot keep {nbytes / 1e6:,.0f} MB of the run in {self._folder} ({e.strerror}), "
                        "and uses its memory instead; make room there, or set XDG_STATE_HOME to another disk"
                    )
                self._has_warned = True
        return torch.zeros(nbytes, dtype=torch.uint8)  # (like a new file)


def _map_new_file(folder: Path, nbytes: int) -> Tensor:
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryFile(dir=folder) as file:
        os.posix_fallocate(file.fileno(), 0, nbytes)  # (else a full disk would end the process with SIGBUS)
        memory = mmap.mmap(file.fileno(), nbytes)
    with suppress(OSError):  # (before Linux 5.14)
        memory.madvise(_MADV_POPULATE_WRITE)
    return torch.frombuffer(memory, dtype=torch.uint8)
