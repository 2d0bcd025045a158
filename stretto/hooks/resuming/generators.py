"""The states of a script's generators, as plain values that can be saved, and sent to a data worker."""

from __future__ import annotations

import json
from typing import Any, TypeAlias

from ..data.generators import GENERATORS, encode

States: TypeAlias = dict[str, str]


def get_states(*, with_devices: bool = False) -> States:
    return GENERATORS.read(with_devices=with_devices)


def set_states(states: States | tuple[Any, ...]) -> None:
    GENERATORS.write(states if isinstance(states, dict) else _name_states(*states))


def _name_states(of_python: Any, of_numpy: Any, of_torch: list[bytes]) -> States:
    """Read those of a save of version 0.4."""
    cpu, *devices = map(encode, of_torch)
    states = {"python": encode(of_python), "cpu": cpu} | {f"device {number}": x for number, x in enumerate(devices)}
    if of_numpy is not None:
        count, (common, *own) = of_numpy
        states |= {"seeds": json.dumps(count), "numpy": json.dumps(common)}
        states |= {f"default_rng {number}": json.dumps(x) for number, x in enumerate(own)}
    return states
