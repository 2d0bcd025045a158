"""Counts the steps of a training whose optimizers are in other processes."""

from __future__ import annotations

from typing import Any

from torch.optim import Optimizer


class Clock(Optimizer):
    """An optimizer without parameters, whose steps tell the agent that a step of the script has ended.

    The script's own optimizers cannot tell that: with local steps, a ``GradScaler`` skips other steps on each machine.
    """

    def __init__(self) -> None:
        super().__init__([{"params": []}], {})

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """That of ``Optimizer`` imports ``torch._dynamo``, which takes seconds."""
        self.param_groups.append(param_group)

    def state_dict(self) -> dict[str, Any]:
        """The same import would make all others wait while an agent joins."""
        return {"state": {}, "param_groups": [{"params": []}]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """There is nothing to load."""

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        """Do nothing but call the hooks."""
