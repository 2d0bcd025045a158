"""The shared weights of a run that has only all-reduced its gradients. They are on the disk between the rounds."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from torch import Tensor

from stretto.joined.machine.disk_tensors import DiskTensors


class ParkedWeights:
    """Copies of parameters.

    Attributes:
        tensors: by the ``id`` of their parameters.
    """

    def __init__(self, disk: DiskTensors) -> None:
        self._disk = disk
        self.tensors: dict[int, Tensor] = {}

    def make_room(self, parameters: Collection[Tensor]) -> None:
        lacking = [p for p in parameters if id(p) not in self.tensors]
        self.tensors = self.tensors | dict(zip(map(id, lacking), self._disk.empty_like(lacking), strict=True))

    def copy_from(self, parameters: Collection[Tensor]) -> None:
        self.make_room(parameters)
        for p in parameters:
            self.tensors[id(p)].copy_(p.data)

    def copy_to(self, parameters: Iterable[Tensor]) -> None:
        for p in parameters:
            if id(p) in self.tensors:
                p.data.copy_(self.tensors[id(p)])

    def clear(self) -> None:
        self.tensors = {}
