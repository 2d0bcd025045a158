"""Tells the script's own code from that of libraries."""

from __future__ import annotations

import sys
from typing import Any, Final

FRAMEWORKS: Final = frozenset({
    "torch", "transformers", "trl", "accelerate", "lightning", "lightning_fabric", "pytorch_lightning",
})  # fmt: skip


def is_of_script(kind: Any) -> bool:
    """Return whether the script, and no library, has defined a class or a function."""
    module = str(kind.__module__ or "builtins")
    package = module.partition(".")[0]
    if package in sys.stdlib_module_names or package in FRAMEWORKS or package == __name__.partition(".")[0]:
        return False
    return "-packages" not in (getattr(sys.modules.get(module), "__file__", None) or "")
