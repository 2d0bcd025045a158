"""Settings of the C library's memory allocator, which PyTorch uses on the CPU, and memory that bypasses it."""

from __future__ import annotations

import ctypes
import mmap
import os
from contextlib import suppress
from typing import Final

import numpy as np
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
    _keep_blocks(_KEPT_BYTES)


def keep_no_freed_tensors() -> None:
    """Let the C library give blocks of 1 MiB or more back as soon as they are freed. This costs page faults.

    ``fully_shard`` allocates and frees each layer several times in a step. On the heap that leaves gaps, which take
    more memory than sharding saves. If the user has set the allocator in the environment, that stays.
    """
    _keep_blocks(_OWN_PAGES_BYTES)


def _keep_blocks(nbytes: int) -> None:
    mallopt = getattr(libc(), "mallopt", None) if is_linux() else None
    if mallopt is not None and not any(name in os.environ for name in _USER_SETTINGS):
        mallopt(_M_MMAP_THRESHOLD, nbytes)
        mallopt(_M_TRIM_THRESHOLD, 8 * nbytes)


def release_freed_memory() -> None:
    """Give memory that was freed so far back to the system, since the next steps may need less of it."""
    if is_linux() and hasattr(libc(), "malloc_trim"):
        libc().malloc_trim(0)


def discard_pages(x: Tensor) -> None:
    """Give the pages of a large contiguous tensor back to the system until it is written. Its values are lost."""
    if x.nbytes >= _OWN_PAGES_BYTES and is_linux():
        start = x.data_ptr() + -x.data_ptr() % mmap.PAGESIZE
        length = (x.data_ptr() + x.nbytes - start) // mmap.PAGESIZE * mmap.PAGESIZE
        pages = ctypes.c_void_p(start), ctypes.c_size_t(length)
        if libc().madvise(*pages, mmap.MADV_REMOVE):  # (that is only for shared memory)
            libc().madvise(*pages, mmap.MADV_DONTNEED)


def short_lived_like(x: Tensor) -> Tensor:
    """Return uninitialized CPU memory like ``x``, for a large tensor that the next exchange replaces by another.

    NumPy allocates it, with fewer page faults than PyTorch. It asks for huge pages, and glibc can reuse a freed block
    of the same size, which PyTorch's alignment prevents.
    """
    return torch.from_numpy(np.empty(x.nbytes, np.uint8)).view(x.dtype).view(x.shape)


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
