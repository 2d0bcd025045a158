"""Settings of the C library's memory allocator, which PyTorch uses on the CPU."""

from __future__ import annotations

import os
from typing import Final

from stretto.core.linux import is_linux, libc

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
_KEPT_BYTES: Final = 32 << 20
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
