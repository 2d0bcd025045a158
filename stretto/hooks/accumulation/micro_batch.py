"""The forward pass of one micro-batch: the model's outermost calls, and all that the script derives from them.

A micro-batch that is computed provides examples. One that is *deferred* only records its calls, and returns stand-ins
that resemble those examples. As soon as the script does anything else with a stand-in, the recorded calls are made,
and the micro-batch goes on like a computed one. So until ``backward()``, the script sees only true values.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import cached_property, partial
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from ..calls.call import LIKE_OTHER, Call, asks_for_shape, ignores_values, name_of
from ..calls.effects import find_changes, read_effects
from ..calls.gradients import find_nodes
from ..calls.outputs import Outputs, can_imitate, is_cache, is_plain
from ..calls.tracked import Lineage, Slot, Tracked, find_tracked, owner_of, release, released, slot_of, sum_up, track
from ..calls.trees import leaves, map_leaves
from ..data.seeded_generators import SeededGenerators
from ..shared.torch_internals import has_saving_hooks, swap_contents
from ..shared.unrecorded import unrecorded
from .examples import estimate, imitate, keep_number, make_template, scale
from .forward_state import ForwardState
from .frozen.promises import disguised, fulfill
from .numbers import Numbers
from .randomness import drawing_from
from .takeover import RecordedPass
from .tape import Entry, Tape

_ABOUT_GRADIENT: Final = {"retain_grad", "register_hook"}
_MOST_CALLS: Final = 5000
"""More calls without a backward pass are an evaluation outside ``torch.no_grad()``."""
_UNTRACKED: Final = "the loss depends on the model through a hook, an attribute, compiled code or a custom Function"


class MicroBatchPlace(NamedTuple):
    """Where a micro-batch lies.

    Attributes:
        seed: of its random numbers, on whichever machine it is computed.
        is_foreign: whether it belongs to another machine.
        is_compared: whether the machines compare its inputs.
        is_checked: whether it may be repeated to compare its loss.
    """

    number: int
    seed: int
    is_foreign: bool
    is_compared: bool
    is_checked: bool = False


class MicroBatch:
    """The script's calls, from one of the model until the first one after ``backward()``.

    Attributes:
        was_late: whether it had to be computed after the weights had changed.
        is_inspected: whether the script wants other gradients than those of the parameters.
        inputs: after ``backward()``, a number that is equal on machines that would compute the same loss.
    """

    def __init__(self, state: ForwardState, place: MicroBatchPlace, *, is_deferred: bool) -> None:
        self._state = state
        self._place = place
        self._tape = Tape() if place.is_foreign or place.is_checked else None  # None once it lacks a call.
        self._slots: list[Slot] = []
        self._signatures = Counter[int]()
        self._calls = 0
        self._lessons: list[tuple[Lineage | None, Callable[[], None]]] = []
        self._model_outputs: list[Any] = []  # Their grad_fn.
        self._has_other_graphs = False
        self._recorded: RecordedPass | None = None
        self._untracked = Lineage([])
        self._need = ""
        self._is_over = False
        self._updates = state.updates
        self.was_late = False
        self.is_deferred = is_deferred
        self.has_backward = False
        self.is_inspected = False
        self.inputs = 0.0
        self._numbers = Numbers()

    @cached_property
    def _randomness(self) -> SeededGenerators:
        return SeededGenerators(self._state.seeded, self._place.seed)

    @property
    def need(self) -> str:
        """Why the script has needed true values, if it has. Ask when the loop's variables have moved on."""
        return self._need or ("the script keeps the model's outputs" if self._living else "")

    @property
    def has_tracked(self) -> bool:
        return bool(self._living)

    @property
    def _living(self) -> list[Tensor]:
        return [x for slot in self._slots if (x := slot.tensor) is not None]

    # The script's calls

    @unrecorded
    def on_function(self, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        name = name_of(function)
        tracked = find_tracked((args, kwargs))
        if name == "backward" and args[0] is tracked[0] and "gradient" in kwargs:
            return torch.autograd.backward(args[0], kwargs.pop("gradient"), **kwargs)
        if not ignores_values(name, args, tracked):
            if not self._state.is_busy:
                self.is_inspected |= name in _ABOUT_GRADIENT
                return self.on_call(Call(function, args, kwargs))
            self.compute()  # A module has found it inside an object.
        elif asks_for_shape(name) and slot_of(tracked[0]).shape is None:
            self.compute()
        with released(tracked):
            if self.is_deferred and (name.startswith("new_") or name.endswith("_like") or name in LIKE_OTHER):
                args, kwargs = map_leaves(lambda x: make_template(x) if x is tracked[0] else x, (args, kwargs))
            return function(*args, **kwargs)

    def on_call(self, call: Call) -> Any:
        self._calls += 1
        self._state.parking.make_room()
        if self._is_over or not self.is_deferred:
            fulfill(call.leaves)
        if self._is_over:
            self.hand_over()
            return call.make()
        for owner in {owner_of(x) for x in call.tracked} - {self}:
            owner.hand_over()
        self._check(call)
        if not self._state.can_defer or self._calls > _MOST_CALLS:
            return self._make_untracked(call)
        self._borrow_sum(call)
        if call.target is not None and type(call.target) is not Tracked:
            self._require("the script copies the model's outputs")
            with released(call.tracked):
                return call.make()

        with disguised(call.leaves):
            signature = call.find_signature()
            sizes = call.find_sizes()
        self._signatures[signature] += 1
        key = hash((signature, self._signatures[signature]))
        if not self._state.may_track():
            return self._make_untracked(call, key)
        example = self._state.examples.find(key, sizes, is_module=call.module is not None)
        if example is None:
            self.compute()
        elif self.has_backward and not self._state.may_estimate_metrics and not all(x.shape for x in example.tensors):
            self._require("the script computes a metric after backward(). Computing it before would save that time")
        inputs = call.sum_up_inputs() if self._place.is_compared else []
        lineage = Lineage([slot_of(x).lineage for x in call.tracked], inputs)
        parking = None if self._tape is None else self._state.parking
        entry = Entry(call, key, lineage, self._state.draws.find_start(key), parking)
        if example is not None and self.is_deferred:
            return self._defer(call, entry, example, sizes)
        return self._make(call, entry, is_known=example is not None)

    def _check(self, call: Call) -> None:
        """Look for what the recorded calls would not reproduce."""
        self._has_other_graphs |= any(x.grad_fn is not None for x in call.other_tensors)
        if not self._state.can_defer:
            return
        if call.module is not None and has_saving_hooks():
            self._state.forbid("the script checkpoints or offloads activations outside its model")
        if any(map(is_cache, call.leaves)):
            self._state.forbid("the script passes a cache to its model")
        if any(map(_has_untracked_gradient, call.tracked)):
            self._state.forbid(_UNTRACKED)

    def _borrow_sum(self, call: Call) -> None:
        """Track the ``total`` of ``total += loss``, so that this addition can wait too."""
        if is_plain(total := call.target) and not total.ndim and not self.has_backward:
            slot = Slot(total)
            slot.initial = total.clone()
            slot.lineage.inputs += [total.detach().abs()] if self._place.is_compared else []
            self._slots.append(slot)
            track(total, self, slot)

    def _defer(self, call: Call, entry: Entry, example: Outputs, sizes: list[int] | None) -> Any:
        self._state.draws.advance(entry.key, entry.generator_state)
        entry.examples = example.tensors
        shapes = example.rules.predict(sizes)
        if call.name == "sum" and sizes:
            entry.examples = [scale(one, max(sizes) / max([1, *example.sizes])) for one in entry.examples]
        if call.target is not None:
            self._note_results(entry, [call.target])
            entry.outputs[0].shape = shapes[0]
            return None if call.name == "__setitem__" else call.target
        tensors = [imitate(one, shape) for one, shape in zip(entry.examples, shapes, strict=True)]
        result = example.fill(tensors)
        self._note_results(entry, tensors)
        for slot, shape, one in zip(entry.outputs, shapes, entry.examples, strict=True):
            slot.shape = shape
            if self.has_backward and shape == () and slot.may_estimate:
                self._state.numbers.on_estimates("the loop computes them after backward(), and not before")
                _settle(slot, estimate(one))
        return result

    def _make(self, call: Call, entry: Entry, *, is_known: bool) -> Any:
        fulfill(call.leaves)
        sizes = call.find_sizes() or []
        if not is_known:
            self._check_for_bypass(call)
        with released(call.tracked), self._state.busy():
            result, entry.is_pure = self._make_watched(call, entry, is_known=is_known)
            produced = result if call.target is None else call.target
            if not can_imitate(produced):
                self._require(_explain_read(call, has_backward=self.has_backward))
                return result
            if call.target is None:
                result = produced = _separate(result, call.leaves)
            tensors = list(filter(is_plain, leaves(produced)))
            outputs = Outputs(sizes, produced, keep_number)
            entry.examples = outputs.tensors
            lesson = partial(self._state.examples.learn, entry.key, outputs, is_pure=bool(entry.is_pure))
        self._note_results(entry, tensors)
        with released(tensors):
            for slot, x in zip(entry.outputs, tensors, strict=True):
                slot.shape = tuple(x.shape)
                slot.requires_grad = x.requires_grad
            # The graphs of an evaluation are left out.
            if call.module is not None and self._state.examples.has_seen(entry.key):
                self._model_outputs += [x.grad_fn for x in tensors]
        if not self.has_backward:
            self._lessons.append((None if call.module is None else entry.lineage, lesson))
        else:
            self._release_numbers(entry.outputs)
            if call.module is None:
                lesson()
            else:
                self._require(f"the script passes the model's outputs to {call.name}")
        return result

    def _make_watched(self, call: Call, entry: Entry, *, is_known: bool) -> tuple[Any, bool | None]:
        """Return the result, and whether the call has done nothing else; None if that is unknown."""
        is_watched = call.module is not None and not is_known and self._state.examples.has_seen(entry.key)
        before = read_effects(call) if is_watched else None
        result = self._make_seeded(call, entry.key, entry.generator_state)
        if any(isinstance(x, torch.Generator) for x in call.leaves):
            self._state.note_side_effect("a generator")
            return result, False
        if before is None:
            return result, True if call.module is None or is_known else None
        if changed := find_changes(before, read_effects(call)):
            self._state.note_side_effect(changed[0][0])
        return result, not changed

    def _make_seeded(self, call: Call, key: int, start: Tensor | None) -> Any:
        may_draw = call.module is not None or self._state.draws.may_draw(key)  # (swapping generators takes time)
        with self._randomness.active(on_cpu=may_draw), drawing_from(start):
            result = call.make()
            end = torch.get_rng_state()
        self._state.draws.advance(key, start, end)
        return result

    def _check_for_bypass(self, call: Call) -> None:
        """Find arguments that derive from the model's forward pass, but not from its tracked outputs."""
        nodes = find_nodes(x.grad_fn for x in call.other_tensors)
        if nodes and not nodes.isdisjoint(find_nodes(self._model_outputs)):
            self._state.forbid(_UNTRACKED)

    def _make_untracked(self, call: Call, key: int | None = None) -> Any:
        """With a ``key``, the call draws the random numbers that it has drawn in an earlier start, with tracking."""
        fulfill(call.leaves)
        if key is None:
            self.hand_over()
        if self._place.is_compared and self._calls == 1:
            self._untracked = Lineage([], call.sum_up_inputs())
        with self._state.busy():
            return call.make() if key is None else self._make_seeded(call, key, self._state.draws.find_start(key))

    def _note_results(self, entry: Entry, tensors: list[Tensor]) -> None:
        may_estimate = all(slot.may_estimate for slot in entry.inputs)
        for number, x in enumerate(tensors):
            if type(x) is not Tracked:
                self._slots.append(Slot(x))
                track(x, self, self._slots[-1])
            slot = slot_of(x)
            slot.key = entry.find_key(number)
            slot.lineage = entry.lineage
            slot.may_estimate = slot.requires_grad or (not entry.call.is_module and may_estimate)
            entry.outputs.append(slot)
        if not self.has_backward:
            self._numbers.add(entry)
        if self._tape is not None:
            self._tape.entries.append(entry)

    # True values

    def compute(self) -> None:
        """Give the stand-ins their values."""
        if self.is_deferred:
            assert self._tape is not None
            self.is_deferred = False
            self.was_late = self._state.updates > self._updates
            if self.was_late:
                self._state.note_late_read()
            with self._state.busy(), self._randomness.active():
                self._tape.fill()

    def on_unseen_read(self) -> None:
        self._require("the script copies the model's outputs")

    def _require(self, need: str) -> None:
        self._need = self._need or need
        self.compute()

    def hand_over(self) -> None:
        """Give the script ordinary tensors, since it uses them beyond this micro-batch."""
        self._require("the script keeps the model's outputs")
        self._tape = None
        for x in self._living:
            release(x)

    def _release_numbers(self, slots: list[Slot]) -> None:
        for slot in slots:
            if slot.shape == () and slot.may_estimate and (x := slot.tensor) is not None:
                release(x)

    # backward(), and afterward

    def on_backward(self, loss: Any, *, is_skipped: bool) -> None:
        """End the forward pass. Unless the backward pass ``is_skipped``, the loss has its graph afterward."""
        is_tracked = type(loss) is Tracked and owner_of(loss) is self and not _has_untracked_gradient(loss)
        if not (is_tracked and is_skipped):
            self.compute()
        if not is_tracked and self._calls <= _MOST_CALLS and self._state.can_defer and self._state.may_track():
            self._state.forbid(self._need or _UNTRACKED)
        ancestors = (slot_of(loss).lineage if is_tracked else self._untracked).find_ancestors()
        self.inputs = sum_up(ancestors)
        for lineage, lesson in self._lessons:
            if lineage is None or lineage in ancestors:  # Other calls of modules may be an evaluation.
                lesson()
        self._lessons = []
        self._model_outputs = []
        self.has_backward = True
        if is_tracked and self._tape is not None:
            self._recorded = self._record(self._tape, loss)
        self._numbers.tape = None if self._tape is None else Tape(self._tape.entries)
        self._numbers.of_loss = ancestors
        if self._tape is not None and self.is_deferred:
            for slot, value in self._numbers.estimate(self._state.numbers.means).items():
                _settle(slot, value)
        else:
            self._release_numbers(self._slots)
            self._tape = None

    def _record(self, tape: Tape, loss: Tensor) -> RecordedPass:
        with released([loss]):
            value = None if self.is_deferred else loss.detach().clone()
        has_gradients = self.is_deferred or not self._has_other_graphs
        return RecordedPass(self._state, self._place.seed, tape, slot_of(loss), value, has_gradients=has_gradients)

    def take_recorded(self) -> RecordedPass | None:
        """Return its forward pass once, so that the inputs live no longer than the caller needs them."""
        recorded, self._recorded = self._recorded, None
        return recorded

    def take_numbers(self) -> Numbers:
        """Return them once, for the same reason."""
        numbers, self._numbers = self._numbers, Numbers()
        return numbers

    def end(self) -> None:
        """Call it when the next micro-batch begins."""
        self._is_over = True


def _settle(slot: Slot, value: Tensor) -> None:
    if (x := slot.tensor) is not None:
        release(x)
        if slot.initial is None:
            swap_contents(x, value.clone())
        else:
            x.detach().copy_(value.detach())


def _has_untracked_gradient(x: Tensor) -> bool:
    """A custom ``Function`` computes without gradients, and then attaches its own backward pass."""
    return x.requires_grad and not slot_of(x).requires_grad


def _separate(result: Any, arguments: list[Any]) -> Any:
    """Return a result in which each tensor is a new object, as each stand-in is."""
    seen = set(map(id, arguments))
    tensors = list(filter(is_plain, leaves(result)))
    if len(set(map(id, tensors)) - seen) == len(tensors):
        return result
    return map_leaves(lambda x: x.view_as(x) if is_plain(x) else x, result)


def _explain_read(call: Call, *, has_backward: bool) -> str:
    if call.module is not None:
        return f"{call.name} returns other values than plain tensors"
    if has_backward:
        return "the script reads more of the model's outputs than their sums and means"
    return "the script reads the loss or an output before backward(). Reading the loss afterward would save that time"
