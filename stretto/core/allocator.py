"""Settings of the C library's memory allocator, which PyTorch uses on the CPU, and memory that bypasses it."""

from __future__ import annotations

import mmap
import os
from contextlib import suppress
from typing import Final

import torch
from torch import Tensor

from stretto.core.linux import is_linux, libc

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
_KEPT_BYTES: Final = 32 << 20
_OWN_PAGES_BYTES: Final = 1 << 20
_USER_SETTINGS: Final = ("MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_", "MALLOC_TOP_PAD_", "GLIBC_TUNABLES")


def keep_freed_memory() -> None:
    """Let the C library keep up to 256 MiB of freed memory, since each training step needs as much of it again.

    Otherwise every 4 KiB of a large gradient, or of received data, cause a page fault: a tenth of a short step (see
    mallopt(3)). If the user has set the allocator in the environment, that stays.
    """
    mallopt = getattr(libc(), "mallopt", None) if is_linux() else None
    if mallopt is not None and not any(name in os.environ for name in _USER_SETTINGS):
        mallopt(_M_MMAP_THRESHOLD, _KEPT_BYTES)
        mallopt(_M_TRIM_THRESHOLD, 8 * _KEPT_BYTES)


def release_freed_memory() -> None:
    """Give memory that was freed so far back to the system, since the next steps may need less of it."""
    if is_linux() and hasattr(libc(), "malloc_trim"):
        libc().malloc_trim(0)


def long_lived_like(x: Tensor) -> Tensor:
    """Return ``torch.empty_like(x)`` for a tensor in CPU memory that is kept for the whole training.

    A large one gets pages of its own, huge ones if possible. Among gradients, which are freed at every step, it would
    leave gaps that stay in memory.
    """
    if x.is_meta or x.nbytes < _OWN_PAGES_BYTES or not (x.is_contiguous() and is_linux()):
        return torch.empty_like(x)
    pages = mmap.mmap(-1, x.nbytes, flags=mmap.MAP_PRIVATE)
    with suppress(OSError, AttributeError):  # (the kernel, or this Python, has no huge pages)
        pages.madvise(mmap.MADV_HUGEPAGE)
    return torch.frombuffer(pages, dtype=x.dtype).view(x.shape)
