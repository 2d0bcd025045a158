"""The factor on the script's learning rate. N machines make 1/N of the steps, so each step must go further."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from stretto.hooks.settings import Options

_RAMP_STEPS: Final = 32
_HALF_INTERVAL: Final = 8
_MAX_MACHINES: Final = 8
"""More machines were not measured, and get the factor of this number."""


class RateFactor:
    """The default factor of one machine. ``say`` shows a line."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say, self._said = say, set[str]()
        self._steps = 0

    def after_round(self, options: Options, steps: int, contributors: int, *, is_divided: bool) -> float:
        """Return the factor for the next interval. ``is_divided``: whether a divided loader feeds the steps."""
        if options.lr_factor is not None:
            self._say_once(f"inside optimizer steps, all learning rates are multiplied by {options.lr_factor:g}")
            return 1.0
        if options.strategy is not None:
            return 1.0
        if options.last_step is not None or not is_divided:
            reason = "--steps is given" if is_divided else "no loader is divided"
            self._say_once(
                f"the learning rate stays as it is, since {reason}. If N machines make 1/N of the steps with Adam, "
                "set --lr-factor to the square root of N"
            )
            return 1.0
        self._say_once(
            "to make up for fewer steps, Adam and its relatives get the learning rate times the square root of the "
            f"number of machines (at most {math.sqrt(_MAX_MACHINES):.1f}); --lr-factor 1 turns that off"
        )
        self._steps += steps
        ramp = min(1.0, (self._steps + _HALF_INTERVAL) / _RAMP_STEPS)
        return math.pow(min(max(1, contributors), _MAX_MACHINES), ramp / 2)

    def _say_once(self, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            self._say(text)
