"""Sends the gradients of some parameters through the memory of an all-reduce."""

import torch

from stretto.core import native
from stretto.hooks.messages.gradients import ReadGradients, WriteGradients
from stretto.hooks.script.gradients.tiled import TiledGradients
from stretto.hooks.shared.tiles import Precision, TileBucket


class Payload:
    def __init__(self, parameters, bits, *, compiled=True):
        self.tiled = TiledGradients([torch.optim.SGD(parameters)], native.library() if compiled else None)
        self.precision = Precision(bits, self.tiled.is_double)
        self.whole = TileBucket(sum(self.tiled.tiles, ()), self.precision)
        self.buckets = len(self.tiled.tiles)
        self.memory = torch.full((self.whole.stop,), 255, dtype=torch.uint8)

    def write(self, weight=1.0):
        for bucket in range(self.buckets):
            self.tiled.write(self.memory, WriteGradients(0, self.precision, bucket), weight)
        return self.memory.clone()

    def read(self, factor=1.0):
        self.tiled.read(self.memory, ReadGradients(0, self.precision, factor))
