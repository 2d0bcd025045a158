"""Makes forks of a large process several times as fast, as tests fork thousands of agents from processes with PyTorch.

A fork copies an entry of the page table for each page of 4 KiB, and the end of the child removes them again: over 30 ms
for 400 MB. In huge pages of 2 MiB the same memory has 512 times fewer entries.
"""

from __future__ import annotations

import ctypes
import os
import sys
from pathlib import Path

_HUGE_PAGE = 2 << 20
_MADV_COLLAPSE = 25  # since Linux 6.1; before, the call fails and changes nothing
_libc = ctypes.CDLL(None) if sys.platform == "linux" else None
_FORKS_PER_RENEWAL = 30
_recent_forks: list[None] = []
os.register_at_fork(after_in_parent=lambda: _recent_forks.append(None))


def renew_if_worthwhile() -> None:
    """Call this between tests. Forks split huge pages, and joining them again pays only while tests fork."""
    if len(_recent_forks) >= _FORKS_PER_RENEWAL:
        _recent_forks.clear()
        use_huge_pages()


def use_huge_pages() -> None:
    """Return free memory to the operating system, and join the rest to huge pages where it fills them."""
    if _libc is None:
        return
    _libc.malloc_trim(0)
    for line in Path("/proc/self/maps").read_text().splitlines():
        addresses, mode, _, _, inode, *name = line.split()
        if mode == "rw-p" and inode == "0" and name in ([], ["[heap]"]):
            begin, end = (int(address, 16) for address in addresses.split("-"))
            begin, end = -(-begin // _HUGE_PAGE) * _HUGE_PAGE, end // _HUGE_PAGE * _HUGE_PAGE
            if begin < end:
                _libc.madvise(ctypes.c_void_p(begin), ctypes.c_size_t(end - begin), _MADV_COLLAPSE)
