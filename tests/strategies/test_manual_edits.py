"""Changes that a script makes to weights between two steps are found."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode

from stretto.hooks.shared.edit_history import Habit
from stretto.hooks.shared.manual_edits import ManualEdits


def test_a_change_is_found_beside_a_parameter_without_elements() -> None:
    """Some models have such a parameter only to know their device."""
    weight, empty = nn.Parameter(torch.zeros(1 << 15)), nn.Parameter(torch.empty(0))
    edits = ManualEdits([weight, empty])
    edits.record()
    edits.compare()
    assert not edits.pop_changed()
    edits.record()
    weight.data += 1
    edits.compare()
    assert edits.pop_changed()


def test_an_edit_is_found_although_a_frozen_parameter_has_changed_its_layout() -> None:
    weight, frozen = nn.Parameter(torch.zeros(8, 8, 9, 9).to(memory_format=torch.channels_last)), torch.zeros(3)
    edits = ManualEdits([weight], [frozen])
    edits.record()
    frozen.data = torch.zeros(5)
    weight.data[3] = 1
    assert edits.find_untrained() == {0: Habit.ONE_TIME}


@pytest.mark.parametrize(("period", "habit"), [(1, Habit.ROUTINE), (6, Habit.ROUTINE), (40, Habit.PERIODIC)])
def test_edits_at_equal_distances_become_usual_unless_they_are_far_larger(period: int, habit: Habit) -> None:
    weight = nn.Parameter(torch.zeros(100, dtype=torch.bfloat16))
    edits, found = ManualEdits([weight]), []
    for change in 1, 1, 1, 1, 20:
        for _ in range(period):
            edits.compare()
            edits.count_step()
            edits.record()
        weight.data[:80] += change
        found.append(edits.find_untrained()[0])
    assert found == [Habit.ONE_TIME, Habit.ONE_TIME, Habit.PERIODIC, habit, Habit.OUTSIZED]


def test_weights_are_compared_by_their_bits() -> None:
    """Packed 4-bit weights that are stored as bfloat16 may look like NaN."""
    packed, transposed = torch.full((5000,), torch.nan, dtype=torch.bfloat16), nn.Parameter(torch.ones(90, 70).T)
    edits = ManualEdits([transposed], [packed])
    edits.record()
    assert edits.find_untrained() == {}
    packed[:100], transposed.data[:, 3] = 1, 0
    assert edits.find_untrained().keys() == {0, 1}


@pytest.mark.parametrize("dtype", [torch.complex64, torch.complex128])
def test_an_edit_of_imaginary_parts_is_found(dtype: torch.dtype) -> None:
    frozen = torch.ones(5, dtype=dtype)
    edits = ManualEdits([], [frozen])
    edits.record()
    frozen += 1j
    assert edits.find_untrained().keys() == {0}


def test_the_operators_of_a_step_do_not_depend_on_the_number_of_parameters() -> None:
    class Counter(TorchDispatchMode):
        def __torch_dispatch__(self, operator, _, args=(), kwargs=None):
            counts[-1] += 1
            return operator(*args, **(kwargs or {}))

    counts = []
    for number in 2, 50:
        edits = ManualEdits([nn.Parameter(torch.ones(90, 70)) for _ in range(number)], rotates=False)
        edits.record()
        counts.append(0)
        with Counter():
            edits.compare()
            edits.record()
    assert counts[0] == counts[1] > 0


def test_replaced_memory_is_freed_at_once_and_the_new_memory_is_watched() -> None:
    weight = nn.Parameter(torch.zeros(1 << 15))
    edits, former = ManualEdits([weight], rotates=False), StorageWeakRef(weight.untyped_storage())
    edits.record()
    weight.data = weight.data.clone()
    assert former.expired() and not edits.find_untrained()
    weight.data[0] = 1
    assert edits.find_untrained().keys() == {0}


def test_an_edit_of_a_parameter_with_gaps_in_its_memory_is_found() -> None:
    weight = nn.Parameter(torch.zeros(8, 8)[:, :3])
    edits = ManualEdits([weight], rotates=False)
    edits.record()
    weight.data[7, 2] = 1
    assert edits.find_untrained().keys() == {0}
