"""The systems and the links that are compared, and what a run of ``stretto join`` has chosen."""

from __future__ import annotations

import re
from typing import Final

ALONE: Final = "the script alone"
JOINED: Final = "stretto join"
DDP: Final = "DDP"
SLOW: Final = "100 Mbit/s"
GIGABIT: Final = "1 Gbit/s"
LINKS: Final = {
    SLOW: {"rate": "100mbit", "delay": "20ms"},
    GIGABIT: {"rate": "1gbit", "delay": "2ms", "queue": "4MiB"},
}


def slow_down_gigabit(factor: int) -> dict[str, str]:
    """Return the link of 1 Gbit/s, with its rate divided and its delay multiplied by ``factor``."""
    return LINKS[GIGABIT] | {"rate": f"{1000 // factor}mbit", "delay": f"{2 * factor}ms"}


def find_choices(output: str) -> list[str]:
    """Return the changes that a run has announced, and the speedup in its last line."""
    change = r"from step [\d,]+ on, [^:.,]*(?:alone|turns|bits|local steps|local SGD)"
    return re.findall(rf"{change}|was about [\d.]+ times", output)


def find_exchange(output: str) -> str:
    reduced = r"(?<=all-reduced their )exact|\d bits in \d+"
    local = r"(?<=made )local steps(?: after step \d+)?|\d+ of the steps were local"
    return ", ".join(dict.fromkeys(re.findall(f"{reduced}|{local}", output)))
