"""A namespace for other systems, which may call out by themselves."""

from typing import Final

ISOLATED: Final = (
    *("unshare", "--net", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"),
    *("sh", "-c", 'hostname localhost && mount --bind /dev/null /etc/resolv.conf && ip link set lo up && "$@"', "sh"),
)
"""Starts a command that reaches only itself and asks no name server. All its processes end with it."""
