"""Notices one call of any module. The hook then removes itself, so that later calls pay nothing for it."""

from __future__ import annotations

from contextlib import suppress

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils.hooks import RemovableHandle


class ForwardWatch:
    def __init__(self) -> None:
        self._hook: RemovableHandle | None = None
        self._has_seen = False

    def start(self) -> None:
        self.stop()
        self._hook = register_module_forward_pre_hook(self._on_forward)

    def stop(self) -> bool:
        """Return whether a module was called since the start."""
        hook = self._hook
        self._hook = None
        if hook is not None:
            with suppress(KeyError):  # (another thread was quicker)
                hook.remove()
        has_seen = self._has_seen
        self._has_seen = False
        return has_seen

    def _on_forward(self, *_: object) -> None:
        if not torch.compiler.is_compiling():
            self.stop()
            self._has_seen = True
