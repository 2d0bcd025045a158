"""The calls of a micro-batch, recorded so that this machine can make them later."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from torch import Tensor, nn

from ..calls.call import Call, RecordedCall
from ..calls.outputs import TensorExample
from ..calls.parking import Held, Parking
from ..calls.tracked import Lineage, Slot, Tracked, released, slot_of
from ..shared.errors import UsageError
from ..shared.torch_internals import swap_contents
from .examples import estimate
from .frozen.promises import fulfill, watch_writes
from .randomness import drawing_from
from .switches import Switches


class Entry:
    """A recorded call, with slots in place of its tracked tensors. Only one that is kept gets a ``parking``."""

    def __init__(
        self, call: Call, key: int, lineage: Lineage, generator_state: Tensor | None, parking: Parking | None
    ) -> None:
        self._parking = parking
        held = {id(x): parking.hold(x) if parking else Held(x) for x in call.other_tensors}
        self.call = RecordedCall(call, lambda x: slot_of(x) if type(x) is Tracked else held.get(id(x), x))
        self.held = list(held.values())
        self._watches = [*map(watch_writes, self.held)]
        self._switches = Switches(call.module if parking else None)
        self.key = key
        self.is_pure: bool | None = True  # None if the call was made, but not watched.
        self.lineage = lineage
        self.generator_state = generator_state
        self.is_in_place = call.target is not None
        self.inputs = [slot_of(x) for x in call.tracked]
        self.outputs: list[Slot] = []
        self.examples: list[TensorExample] = []

    @property
    def is_unchanged(self) -> bool:
        """Whether the script has left its arguments as they were."""
        return all(is_unchanged() for is_unchanged in self._watches)

    def find_key(self, number: int) -> int:
        """Return that of one of its outputs."""
        return hash((self.key, number))

    def run(self, values: dict[Slot, Tensor]) -> None:
        """Make the call, and add its results to ``values``."""
        assert self._parking is not None
        fulfill([one.tensor for one in self.held])
        self._parking.fetch(self.held)
        tensors_of: dict[Slot | Held, Tensor] = {one: one.share() for one in self.held}
        tensors_of.update((slot, values[slot]) for slot in self.inputs)
        with drawing_from(self.generator_state), self._switches.applied():
            # Take views, since the model may keep the tensors that it returns.
            tensors = self.call.make(lambda x: tensors_of[x] if type(x) in (Slot, Held) else x, lambda x: x.view_as(x))
        if self.is_in_place:
            return
        if len(tensors) != len(self.outputs):
            raise UsageError(
                f"{self.call.name} has returned {len(tensors)} tensors, but {len(self.outputs)} in all similar "
                "micro-batches, so the machines cannot skip each other's; add --divide epochs"
            )
        values.update(zip(self.outputs, tensors, strict=True))


class Estimates(NamedTuple):
    """The numbers of a micro-batch. Those that were ``estimated``, or ``used`` in arithmetic, have keys."""

    values: dict[Slot, Tensor]
    estimated: dict[int, Slot]
    used: set[int]


class Tape:
    """The entries of one micro-batch, in their order."""

    def __init__(self, entries: Iterable[Entry] = ()) -> None:
        self.entries = list(entries)

    def list_modules(self) -> list[nn.Module]:
        return [module for entry in self.entries if (module := entry.call.find_module()) is not None]

    def select(self, is_wanted: Callable[[Entry], bool]) -> Tape:
        """Return the wanted entries that need no others. It is empty if another one writes into their tensors."""
        selected = Tape()
        lacking: set[Slot] = set()
        for entry in self.entries:
            if lacking.isdisjoint(entry.inputs) and is_wanted(entry):
                selected.entries.append(entry)
            elif entry.is_in_place and any(
                slot not in lacking and (slot.initial is None or slot.requires_grad) for slot in entry.outputs
            ):
                return Tape()
            else:
                lacking.update(entry.outputs)
        return selected

    def _copy_sums(self) -> dict[Slot, Tensor]:
        inputs = (slot for entry in self.entries for slot in entry.inputs)
        return {slot: slot.initial.clone() for slot in inputs if slot.initial is not None}

    def fill(self) -> None:
        """Make all calls, and turn the stand-ins that the script still has into their results."""
        living = {slot: x for entry in self.entries for slot in entry.outputs if (x := slot.tensor) is not None}
        values = {slot: living.get(slot, initial) for slot, initial in self._copy_sums().items()}
        with released(living.values()):
            for entry in self._run(values):
                for slot in entry.outputs:
                    if slot in living and values[slot] is not living[slot]:
                        swap_contents(living[slot], values[slot])
                        values[slot] = living[slot]
                    slot.shape = tuple(values[slot].shape)
                    slot.requires_grad = values[slot].requires_grad

    def recompute(self, loss: Slot) -> Tensor:
        """Return the loss. The script's tensors stay as they are."""
        values = self._copy_sums()
        for _ in self._run(values, wanted={loss}):
            pass
        return values[loss]

    def _run(self, values: dict[Slot, Tensor], wanted: Collection[Slot] = ()) -> Iterator[Entry]:
        """Yield each entry after its call. Then drop the values that no later one needs, as the script would."""
        last_uses = {slot: entry for entry in self.entries for slot in (*entry.inputs, *entry.outputs)}
        for entry in self.entries:
            entry.run(values)
            yield entry
            for slot in (*entry.inputs, *entry.outputs):
                if last_uses[slot] is entry and slot not in wanted:
                    values.pop(slot, None)

    def estimate(self, of_loss: Collection[Lineage], known: Mapping[int, Tensor]) -> Estimates:
        """Return values for the single numbers.

        The loss, its terms, and whatever reduces a larger tensor get their ``known`` value, or else their latest
        computed one. The script's arithmetic on those, such as a running sum, is carried out.
        """
        values = self._copy_sums()
        found = Estimates(values, {}, set())
        keys: dict[Slot, int] = {}
        for entry in self.entries:
            if not entry.call.is_module and entry.lineage not in of_loss and all(x in values for x in entry.inputs):
                entry.run(values)
                found.used.update(keys[slot] for slot in entry.inputs if slot in keys)
                continue
            for number, (slot, example) in enumerate(zip(entry.outputs, entry.examples, strict=True)):
                values.pop(slot, None)
                if not example.shape and slot.may_estimate:
                    keys[slot] = key = entry.find_key(number)
                    found.estimated[key] = slot
                    values[slot] = estimate(example._replace(values=known.get(key, example.values)))
        return found
