"""The metrics of a test for each type, such as the F1 of persons and of places."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from stretto.workloads.agent_protocol import Agent
from stretto.workloads.base import Data, Workload


class TypeMetrics:
    """The sums of one agent over its part of a test. Most workloads have no types, and then nothing is computed."""

    def __init__(self, workload: Workload, data: Data) -> None:
        self._workload = workload
        self._types: list[str] = data.metadata["types"] if workload._sums_by_type else []
        self._sums = torch.zeros(len(self._types), workload.number_of_sums, dtype=torch.float64)

    def add(self, output: Any, targets: Tensor) -> None:
        """Adds a batch."""
        if self._workload._sums_by_type:
            self._sums += torch.tensor(self._workload._sums_by_type(output, targets))

    def of_all_agents(self, agent: Agent) -> dict[str, dict[str, float]]:
        """Returns the metrics and the ``support`` of each type that has occurred. All agents call this together."""
        if not self._types:
            return {}
        rows = torch.stack(list(agent.gather(self._sums))).sum(0).tolist()
        return {
            name: {**self._workload.metrics(sums), "support": sums[-1]}
            for name, sums in zip(self._types, rows, strict=True)
            if any(sums)
        }
