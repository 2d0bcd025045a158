"""Finds scripts without a loader that train the same batches.

A first epoch may be equal because the script has shuffled before its first step. So only the latest inputs count.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

from stretto.errors import Disagreement
from stretto.hooks.messages.data import DataState


class Comparison(Struct, frozen=True):
    """What the machines have found in ``DataState.inputs``.

    Attributes:
        windows: the number of digests that are compared.
        equal: two machines whose last ones are equal.
        was_equal: whether there have ever been such machines.
    """

    windows: int = 0
    equal: tuple[int, int] | None = None
    was_equal: bool = False


def compare(before: Comparison, states: Mapping[int, DataState]) -> Comparison:
    """Return the comparison after a round.

    Raises:
        Disagreement: two machines still have equal inputs, and one of them has stopped watching.
    """
    windows = sorted([0, 0, *(len(state.inputs) for state in states.values())])[-2]
    if windows < max(1, before.windows) or (before.windows and before.equal is None):
        return before
    seen: dict[str, int] = {}
    for machine, state in sorted(states.items()):
        digest = state.inputs[windows - 1] if len(state.inputs) >= windows else ""
        if digest and (other := seen.setdefault(digest, machine)) != machine:
            after = Comparison(windows, (other, machine), was_equal=True)
            if any(one.has_all_inputs and len(one.inputs) == windows for one in (state, states[other])):
                check(after)
            return after
    return Comparison(windows, None, before.was_equal) if seen else before


def check(comparison: Comparison) -> None:
    """Raise Disagreement if the latest inputs of two machines are equal."""
    if comparison.equal is not None:
        one, other = comparison.equal
        raise Disagreement(
            f"machines {one} and {other} get the same batches, so they train the same data. Stretto divides only a "
            "DataLoader. Give each machine its own files or seed, and add --data own: {machine} and {machines} in the "
            "command are replaced. If the script shuffles for each epoch, as with torch.randperm(), only its first "
            "epoch is the same: add --trust-data to accept that"
        )
