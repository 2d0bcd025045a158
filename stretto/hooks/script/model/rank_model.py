"""All that one rank holds of the model, and what a sync point with the machine process does to it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import torch
from torch import Tensor
from torch.optim import Optimizer

from ...intercept import points
from ...messages.rounds import (
    Add,
    Arrival,
    DigestWeights,
    ListOptimizerState,
    Order,
    Read,
    ReadState,
    RestoreStatistics,
    Resume,
    Write,
    WriteState,
)
from ...shared.master_weights import MasterWeights
from ...shared.torch_internals import without_dispatch_modes
from ..history.loop_tensors import LoopTensors
from ..link.connection import MachineConnection
from ..optimizers.states import OptimizerStates, WeightKeys
from ..optimizers.transfer import Companions, OptimizerTransfer
from ..timing import Stopwatch
from .buffers import Buffers
from .changed_buffers import ChangedBuffers
from .edits import Edits
from .final_model import FinalModel
from .frozen import FrozenWeights
from .modules import Modules, unwrapped
from .tensors import TrainedTensors

_LORA: Final = re.compile(r"[._]lora[._]")
"""In the names of its factors, as with ``q_proj.lora_A.weight``."""


class RankModel:
    """Create it before the first step, while moving averages are still equal on all machines."""

    def __init__(self, modules: Modules, connection: MachineConnection, loop: LoopTensors) -> None:
        self._loop = loop
        self._modules = modules
        self._connection = connection
        modules.survey(begins_training=True)
        self._frozen: FrozenWeights | None = FrozenWeights(modules.name_parameters())
        self.tensors = TrainedTensors()
        self.edits = Edits(self.tensors)
        self._changed_buffers = ChangedBuffers(modules, self.tensors)
        self._buffers = Buffers(modules, self.tensors)
        self._final = FinalModel(modules, self.tensors, connection.publish_checksum)
        self._masters = MasterWeights([])
        self._weight_keys = WeightKeys()
        self._arriving = Stopwatch()
        self._copying = Stopwatch()
        self._optimizer_transfer: OptimizerTransfer | None = None

    def sync(self, arrival: Arrival, optimizers: Sequence[Optimizer], companions: Companions) -> Resume:
        """Complete the arrival, and follow the orders of the machine process. No test of the loss sees that."""
        with torch.inference_mode(False), torch.no_grad(), without_dispatch_modes():
            with self._arriving:
                arrival = self._describe(arrival, optimizers)
                if arrival.new:
                    self._masters = MasterWeights(list(self.tensors.living.values()))
                self._masters.find(optimizers)
                self._weight_keys.find(optimizers)
            resume = self._connection.sync(arrival, partial(self._obey, optimizers, companions, set(arrival.written)))
            self._masters.check()
        is_usual = not (arrival.new or arrival.needs_full_sync)
        self._arriving.end_lap(is_usual)
        self._copying.end_lap(is_usual * self.tensors.received_part)
        self._changed_buffers.release()
        self._loop.release()
        self._optimizer_transfer = None
        self._final.on_sync(x.name for x in arrival.new)
        self.tensors.begin_interval()
        return resume

    def list_untrained(self, optimizers: Iterable[Optimizer]) -> dict[str, Tensor]:
        """Return the tensors of the modules that no optimizer holds, by name."""
        return ChangedBuffers(self._modules, self.tensors).list_all(list(optimizers))

    def _describe(self, arrival: Arrival, optimizers: Sequence[Optimizer]) -> Arrival:
        new = self.tensors.describe_new()
        written = self.edits.pop_written()
        if new and self._frozen is None:
            self._modules.survey(begins_training=True)
        return replace(
            arrival,
            new=new,
            names=self._find_names() if new else {},
            unequalized=self._find_unequalized() if new else [],
            trained=self.tensors.trained,
            written=written,
            changed_buffers=self._changed_buffers.describe(optimizers) if arrival.needs_full_sync else [],
            buffers=self._buffers.copy_if_due() if arrival.rank == 0 and not new else {},
            frozen=self._pop_frozen(),
            hook_seconds=self.edits.stopwatch.usual_seconds,
            sync_seconds=self._arriving.usual_seconds,
            copy_seconds=self._copying.usual_seconds,
        )

    def _pop_frozen(self) -> str:
        frozen = self._frozen
        self._frozen = None
        if frozen is None:
            return ""
        untrained = [(one, key, p) for one in self._modules for key, p in one.parameters.items() if not p.requires_grad]
        return frozen.digest(set(self.tensors.ids), {id(p) for one, key, p in untrained if one.has_changed(key, p)})

    def _find_names(self) -> dict[str, str]:
        paths = {id(p): path for path, p in self._modules.name_parameters()}
        return {name: unwrapped(paths[id(p)]) for name, p in self.tensors.living.items() if id(p) in paths}

    def _find_unequalized(self) -> list[str]:
        self._modules.survey_buffers()
        tables = {id(p) for one in self._modules if one.is_table for p in one.parameters.values()}
        factors = {id(p) for path, p in self._modules.name_parameters() if _LORA.search(path)}
        found = tables | factors
        living = self.tensors.living.items()
        return [name for name, p in living if id(p) in found or (p.grad is not None and p.grad.is_sparse)]

    def _obey(
        self, optimizers: Sequence[Optimizer], companions: Companions, written: set[str], order: Order, memory: Tensor
    ) -> DigestWeights | ListOptimizerState | None:
        if isinstance(order, DigestWeights):
            return DigestWeights(self.tensors.digest())
        if isinstance(order, ListOptimizerState):
            points.COPY_FOR_SAVE.fire()
            self._optimizer_transfer = OptimizerTransfer(optimizers, self.tensors.living, companions)
            of_loop = self._loop.describe(self._changed_buffers.list_unrepeatable(optimizers))
            return ListOptimizerState([*self._optimizer_transfer.describe(), *of_loop])
        with self._copying:
            self._copy(optimizers, written, order, memory)
        return None

    def _copy(self, optimizers: Sequence[Optimizer], written: set[str], order: Order, memory: Tensor) -> None:
        match order:
            case Write():
                self.tensors.write(memory, order, written)
            case Add():  # (a result that was under way belongs to the weights before the edit)
                offsets = {name: offset for name, offset in order.offsets.items() if name not in written}
                self.tensors.receive(memory, Add(offsets, order.rows), OptimizerStates(optimizers, self._masters).add)
            case Read():
                states = OptimizerStates(optimizers, self._masters)
                self.tensors.receive(memory, order, states.overwrite)
                if order.repairs:
                    states.restart(self._weight_keys)
                    self._changed_buffers.heal(optimizers)
            case WriteState():
                (self._optimizer_transfer or self._changed_buffers).write(memory, order.offsets)
                self._loop.write(memory, order.offsets)
            case RestoreStatistics():
                self._buffers.restore_statistics(order.buffers)
            case ReadState() if self._optimizer_transfer is not None:
                self._optimizer_transfer.read(memory, order.offsets)
                self._loop.read(memory, order.offsets)
            case ReadState():
                self._changed_buffers.find_once(optimizers)
                self._changed_buffers.read(memory, order.offsets)
