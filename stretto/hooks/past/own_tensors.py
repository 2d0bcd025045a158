"""Keeps the tensors of a loop right through a restart: follows them, saves them, and ends the replay with them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, UntypedStorage

from ..calls.trees import list_tensors
from ..resuming.variables import Variables
from ..script.gradients.parameters import parameters_of
from ..script.history.verdict import LOST_TENSOR
from ..script.model.modules import Modules
from ..script.rank import Rank
from ..shared.parts import local_part
from ..shared.torch_internals import without_subclasses
from ..shared.unrecorded import unrecorded
from ..step.controller import StepController
from .former_saves import FormerNames
from .gradient_state import GradientState
from .input_gradients import InputGradients
from .kept import OUTPUTS, WEIGHTS, KeptTensors, find_storage, identify_storages
from .kept_values import KeptValues
from .loop_state import LoopState, Received
from .mode import Mode
from .operations import LoopCalls
from .other_threads import OtherThreads
from .stand_ins import unmark


class OwnTensors:
    """The tensors and the state of one rank's loop.

    Attributes:
        awaited: the state that has come, until the script is at its place.
        editing_weights: surrounds a plain loop's change of so many trained tensors.
    """

    def __init__(
        self,
        mode: Mode,
        rank: Rank,
        controller: StepController,
        modules: Modules,
        variables: Variables,
        find_whole: Callable[[Tensor], Tensor],
    ) -> None:
        self._mode = mode
        self._rank = rank
        self._controller = controller
        self._modules = modules
        self._variables = variables
        self.kept = KeptTensors(self._list_model, lambda: mode.replays or not controller.orders.may_save)
        self.operations = LoopCalls(mode, self.kept, InputGradients(mode, self.kept, rank.verdict), self._writing)
        self.threads = OtherThreads(mode, self.kept, rank.verdict, self._writing)
        variables.is_of_model = self.kept.is_of_model
        variables.is_written = self.kept.is_written
        self.former = FormerNames()
        self._values = KeptValues(self.kept, self._list_covered, controller.training)
        self.gradients = GradientState(rank)
        self._state = LoopState(rank, variables, self._values, self.gradients, find_whole)
        self.awaited: Received | None = None
        self._has_adopted = False
        self._intervals = 0
        """Those since the script has begun to train other tensors."""
        self._trained_count = 0
        self._trained: set[int] | None = None
        """The ``id`` of the trained tensors and of their storages, once this interval has needed them."""
        self.editing_weights: Callable[[int], AbstractContextManager[None]] = lambda _: nullcontext()
        self._weights: list[tuple[Tensor, Tensor]] = []
        """The run's weights, once a replay has edited them."""

    @property
    def lacks_room(self) -> bool:
        return self._values.lacks_room

    @unrecorded
    def _list_model(self) -> list[UntypedStorage]:
        with without_subclasses():
            return [one for one in map(find_storage, self._list_model_tensors()) if one is not None]

    @unrecorded
    def _list_covered(self) -> set[int]:
        with without_subclasses():
            return identify_storages([*self._list_model_tensors(), *self._modules.list_unreadable()])

    def _list_model_tensors(self) -> Iterator[Tensor]:
        for one in self._modules:
            yield from (*one.parameters.values(), *one.buffers.values())
        yield from self._list_optimized()
        yield from (p.grad for p in parameters_of(self._rank.optimizers) if p.grad is not None)

    def _list_optimized(self) -> Iterator[Tensor]:
        for optimizer in self._rank.optimizers:
            yield from list_tensors(list(getattr(optimizer, "state", {}).values()))
        yield from parameters_of(self._rank.optimizers)

    def begin_interval(self, position: int) -> None:
        self.kept.begin_interval(position)
        self.former.begin_interval(position)
        self._trained = None
        self._intervals = self._intervals + 1 if self._trained_count == len(self._rank.trained_tensors) else 1
        self._trained_count = len(self._rank.trained_tensors)
        if self._intervals.bit_count() == 1:  # (ever more rarely)
            self._find_trained()

    @unrecorded
    def _find_trained(self) -> None:
        with without_subclasses():
            buffers = [x for one in self._modules for key, x in one.buffers.items() if one.has_changed(key, x)]
            self.kept.add_trained([*buffers, *self._list_optimized()])

    def _writing(self, targets: list[Tensor]) -> AbstractContextManager[None]:
        with unrecorded, without_subclasses():
            if not (count := self._count_trained(targets)):
                return nullcontext()
            self._keep_weights()
        return self.editing_weights(count) if self._mode.is_in_loop else nullcontext()

    def _count_trained(self, tensors: list[Tensor]) -> int:
        """Most loops write none, and so never pay for the search. A framework has no intervals."""
        is_plain = not self._controller.training.is_run_by_trainer
        candidates = [x for x in tensors if not is_plain or x.requires_grad or self.kept.is_trained(x)]
        if not candidates:
            return 0
        if self._trained is None or not is_plain:
            trained = self._rank.trained_tensors.values()
            self._trained = {*map(id, trained), *identify_storages(trained)}
        return sum(id(x) in self._trained or id(find_storage(x)) in self._trained for x in candidates)

    def _keep_weights(self) -> None:
        """The run's weights have the edits of the finished steps already, such as a clamp, or a swap for an average."""
        is_ahead = self._controller.orders.latest.is_active and (self._mode.replays or self.awaited is not None)
        if is_ahead and not self._weights:
            self._weights = [(p, local_part(p).to("cpu", copy=True)) for p in self._rank.trained_tensors.values()]

    # The save

    def pack(self, reads: Any) -> dict[str, Tensor]:
        if not self._controller.division.is_in_lockstep:
            return {}
        self.kept.forget_model()
        has_unused = self.gradients.has_unused and self._controller.training.is_alone  # (or else each has a share)
        return self._state.pack(reads, has_gradients=has_unused or self.operations.reads_gradients)

    @unrecorded
    def end_training(self) -> None:
        """The variables of a framework's callbacks are saved with the end of their training."""
        with without_subclasses():
            self.kept.forget(self._variables.list_tensors())

    def list_copies(self) -> dict[str, Tensor]:
        """Return the loop's copies and averages of its weights, by name."""
        with without_subclasses():
            return self._values.list_from_weights() | self.former.list_copies()

    def trust(self, restored: list[Tensor]) -> None:
        with without_subclasses():
            self._values.trust(restored)

    # The restart

    def follow_former_save(self, outputs: dict[str, Tensor]) -> None:
        self.former.outputs = outputs
        self.operations.on_copy = self.former.on_call

    def trust_buffers(self, restored: list[Tensor]) -> None:
        """A criterion has computed its buffers from stand-ins. Those with this memory have their values again."""
        with without_subclasses():
            storages = identify_storages(restored)
            unmark([x for one in self._modules for x in one.buffers.values() if id(find_storage(x)) in storages])

    def foresee(self, received: Mapping[str, Tensor]) -> None:
        self.awaited = self._state.unpack(received)
        self._adopt_scalers()  # (the last steps of the replay must not overflow)

    def _adopt_scalers(self) -> None:
        if self.awaited is not None:
            self.gradients.adopt_scalers(self.awaited.description.get("scalers", {}))

    def adopt(self, fill: Callable[[Mapping[str, Tensor]], list[Tensor]]) -> None:
        """``fill`` gives the copies of an earlier release their values."""
        self.trust(fill(self.former.list_copies()))
        if self.awaited is not None:
            self._has_adopted = True
            self._state.adopt(self.awaited)

    @unrecorded
    def end_replay(self) -> None:
        """Without a state, the outputs of the last steps are nearly right, since those were computed."""
        with torch.no_grad():
            for p, values in self._weights:
                local_part(p).copy_(values)
        self._modules.survey_buffers()
        if self._has_adopted:
            self._adopt_scalers()
        if not self._values.end_replay(WEIGHTS | OUTPUTS if self._has_adopted else WEIGHTS):
            self._rank.verdict.fail(LOST_TENSOR)
        if self._has_adopted:
            self.threads.end_replay()
        self._weights = []
        self._has_adopted = False
        self.awaited = None
        self.operations.on_copy = None
