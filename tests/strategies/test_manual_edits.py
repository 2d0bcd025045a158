"""Changes that a script makes to weights between two steps are found."""

from __future__ import annotations

import torch
from torch import nn

from stretto.training.buckets.manual_edits import ManualEdits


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
