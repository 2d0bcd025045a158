"""Notices the calls of all modules for a while. Later calls pay nothing for that."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils.hooks import RemovableHandle


class ForwardWatch:
    """A hook on all modules. Without ``on_call``, it removes itself after the first call."""

    def __init__(self, on_call: Callable[[nn.Module], None] | None = None) -> None:
        self._on_call = on_call or (lambda _: self.stop())
        self.hook: RemovableHandle | None = None
        self._has_seen = False

    def start(self) -> None:
        self.stop()
        self.hook = register_module_forward_pre_hook(self._on_forward)

    def stop(self) -> bool:
        """Return whether a module was called since the start."""
        hook = self.hook
        self.hook = None
        if hook is not None:
            with suppress(KeyError):  # (another thread was quicker)
                hook.remove()
        has_seen = self._has_seen
        self._has_seen = False
        return has_seen

    def _on_forward(self, module: nn.Module, _: object) -> None:
        if not torch.compiler.is_compiling():
            self._on_call(module)
            self._has_seen = True
