"""What Stretto needs from the operating system beyond portable Python. This module can be imported on every system.

Which functions ``os`` has depends on the C library for which Python was built: the Pythons of conda-forge have no
``memfd_create`` and no ``pidfd_open``. Kernels before 5.3 have no pidfds at all. So Stretto uses neither function.
"""

from __future__ import annotations

import ctypes
import os
import platform
import signal
import sys
import time
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from stretto.errors import UsageError

_MEMFD_CREATE: Final = {"x86_64": 319, "aarch64": 279}
"""Numbers of the system call, for C libraries that have no function for it (glibc before 2.27)."""
_MFD_CLOEXEC: Final = 1
_PR_SET_PDEATHSIG: Final = 1
_POLL_SECONDS: Final = 0.002
_CGROUP_MEMORY: Final = {
    "": ("memory.max", "memory.current", ""),
    "memory": ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
}
"""For cgroups of version 2 and 1: the files with the limit and the usage, and the prefix in ``memory.stat``."""
_CGROUP_CPU: Final = {"": ("cpu.max",), "cpu": ("cpu.cfs_quota_us", "cpu.cfs_period_us")}
"""The files with the quota and its period."""


def is_linux() -> bool:
    return platform.system() == "Linux"


def require_linux(feature: str) -> None:
    """Raise a :class:`UsageError` that names ``feature``, unless this is Linux."""
    if not is_linux():
        system = platform.system().replace("Darwin", "macOS")
        raise UsageError(
            f"{feature} needs Linux, and this is {system}: use a Linux machine, a container or WSL 2; here a script "
            "can train alone (python train.py)"
        )


@cache
def libc() -> ctypes.CDLL:
    """Return the C library of this process."""
    return ctypes.CDLL(None, use_errno=True)


def memory_file(name: str) -> int:
    """Return the descriptor of a new, empty file that exists only in memory. Started programs do not inherit it."""
    if hasattr(libc(), "memfd_create"):
        descriptor: int = libc().memfd_create(name.encode(), _MFD_CLOEXEC)
    else:
        descriptor = libc().syscall(_MEMFD_CREATE.get(platform.machine(), -1), name.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"memfd_create: {os.strerror(number)}")
    return descriptor


def end_with_parent(number: signal.Signals | None = None) -> None:
    """Let the kernel send this process a signal, by default SIGKILL, when the thread that has started it ends."""
    libc().prctl(_PR_SET_PDEATHSIG, int(number or signal.SIGKILL), 0, 0, 0)


def has_exited(pid: int) -> bool:
    """Return whether a process has exited. If it is a child of this process, its exit code can still be collected."""
    try:
        return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    except ChildProcessError:
        pass
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0] in (b"Z", b"X")
    except FileNotFoundError, ProcessLookupError:
        return True


def ignores_signal(pid: int, number: int) -> bool:
    """Return whether a process ignores a signal; False if it is gone, or if the kernel does not tell."""
    return _is_in_mask(pid, b"SigIgn:", number, default=False)


def handles_signal(pid: int, number: int) -> bool:
    """Return whether a process has a handler for a signal; True if it is gone, or if the kernel does not tell."""
    return _is_in_mask(pid, b"SigCgt:", number, default=True)


def _is_in_mask(pid: int, field: bytes, number: int, *, default: bool) -> bool:
    with suppress(OSError, IndexError):
        mask = Path(f"/proc/{pid}/status").read_bytes().partition(field)[2].split()[0]
        return bool(int(mask, 16) >> (number - 1) & 1)
    return default


def mapped_files(pid: int) -> str:
    """Return a text with the paths of the files in a process's memory; empty if it is gone, or another user's."""
    with suppress(OSError):
        return os.fsdecode(Path(f"/proc/{pid}/maps").read_bytes())
    return ""


def wait_for_exit(pid: int, seconds: float) -> bool:
    """Wait until a process has exited, and return True; or return False after ``seconds``."""
    deadline = time.monotonic() + seconds
    while not has_exited(pid):
        if time.monotonic() >= deadline:
            return False
        time.sleep(_POLL_SECONDS)
    return True


def usable_cores(root: Path = Path("/")) -> int:
    """Return how many cores this process may use: on this machine, and in this container. Works on every system."""
    if not is_linux():
        return os.cpu_count() or 1
    quotas = [cores for group, controller in _cgroups(root, "cpu") for cores in _cores_of_cgroup(group, controller)]
    return min([len(os.sched_getaffinity(0)), *quotas])


def free_memory(root: Path = Path("/")) -> int:
    """Return the bytes that processes can still take here: on this machine, and in this container or job."""
    import psutil  # noqa: PLC0415

    free = [left for group, controller in _cgroups(root, "memory") for left in _left_in_cgroup(group, controller)]
    return max(0, min([int(psutil.virtual_memory().available), *free]))


def _cgroups(root: Path, resource: str) -> list[tuple[Path, str]]:
    """Return the folders of the cgroups that may limit this process, each with its controller (empty in version 2)."""
    found = []
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text(encoding="utf-8").splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or resource in controllers.split(","):
                controller, own = controllers and resource, Path(path.lstrip("/"))
                found += [(root / "sys/fs/cgroup" / controller / group, controller) for group in (own, *own.parents)]
    return found


def _cores_of_cgroup(group: Path, controller: str) -> list[int]:
    """Return the quota of a cgroup in cores, rounded up, or nothing if it has none."""
    try:
        quota, period = (int(word) for name in _CGROUP_CPU[controller] for word in (group / name).read_bytes().split())
    except OSError, ValueError:
        return []
    return [-(-quota // period)] if quota > 0 and period > 0 else []


def _left_in_cgroup(group: Path, controller: str) -> list[int]:
    """Return the bytes below the limit of a cgroup, or nothing if it has no limit. Cached files can be dropped."""
    limit, usage, prefix = _CGROUP_MEMORY[controller]
    try:
        words = (group / "memory.stat").read_text(encoding="utf-8").split()
        cached = sum(int(words[words.index(f"{prefix}{kind}_file") + 1]) for kind in ("active", "inactive"))
        return [int((group / limit).read_bytes()) - int((group / usage).read_bytes()) + cached]
    except OSError, ValueError:
        return []


def seconds_without_core(root: Path = Path("/")) -> float:
    """Return how long the threads of this process have waited for a core, in sum; 0 if the kernel does not count it."""
    nanoseconds = 0
    for thread in (root / "proc/self/task").glob("*"):
        with suppress(OSError):
            nanoseconds += int((thread / "schedstat").read_bytes().split()[1])
    return nanoseconds / 1e9


def peak_memory() -> int:
    """Return the most bytes that this process has had in memory at a time. Works on every system."""
    try:
        import resource  # noqa: PLC0415
    except ImportError:  # Windows
        import psutil  # noqa: PLC0415

        usage = psutil.Process().memory_info()
        return int(getattr(usage, "peak_wset", usage.rss))
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
