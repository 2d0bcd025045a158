"""Keeps the ``torch.distributed`` worlds of ``--local`` apart, which would all use a port such as 29500."""

from __future__ import annotations

import sys
from typing import Any, Final

import torch.distributed as dist

_FIRST_EPHEMERAL_PORT: Final = 32768
"""The system has chosen ports from here on, so these differ between the machines already."""


def replace_store_ports(own_port: int) -> None:
    """Let each ``TCPStore`` of this process use ``own_port`` instead of a port that the command names."""
    if not dist.is_available():
        return
    original: Any = vars(dist)["TCPStore"]

    class TCPStore(original):  # type: ignore[misc]
        def __init__(self, host_name: str, port: int, *args: Any, **kwargs: Any) -> None:
            super().__init__(host_name, own_port if 0 < port < _FIRST_EPHEMERAL_PORT else port, *args, **kwargs)

    for name, module in list(sys.modules.items()):
        if name.startswith("torch.distributed") and vars(module).get("TCPStore") is original:
            vars(module)["TCPStore"] = TCPStore
