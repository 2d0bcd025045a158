"""Measures an exchange of 120 MB between joined machines at 1 Gbit/s, on a short and a long link. Needs root.

    python -m benchmarks.rounds.long_link

The script is ``busy.py`` with ``local_sgd(16)``. Only the first host can be reached, so it relays for any further two.
"""

from __future__ import annotations

import re
import sys
from itertools import combinations
from statistics import median
from typing import Final

from benchmarks import pages
from benchmarks.rounds import busy, hosts
from stretto.experiments.benchmarks.tables import Section, machine
from stretto.lab import Laboratory

_INTERVAL: Final = 16


def _measure(count: int, round_trip: int, millions: int, exchanges: int) -> list[float]:
    """Return the pause of the first script in each exchange."""
    command = ["--", sys.executable, busy.__file__, str(millions), "0.02", str(count * exchanges * _INTERVAL)]
    with Laboratory(count, rate="1gbit", delay=f"{round_trip / 2}ms") as lab:
        for pair in combinations(range(1, count), 2):
            lab.cut(*pair)
        arguments = [[f"--strategy=local_sgd({_INTERVAL})", *command], *[command] * (count - 1)]
        output = hosts.join(lab, arguments, lambda: None)
    print(output, flush=True)
    return [float(pause) for pause, step in re.findall(r"([\d.]+)@(\d+)", output) if (int(step) + 1) % _INTERVAL == 0]


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--hosts", type=int, default=2)
    parser.add_argument("--round-trips", type=int, nargs="+", default=[2, 100], metavar="MS")
    parser.add_argument("--exchanges", type=int, default=21)
    options, where, rows = pages.parse(parser), machine(), []
    millions, exchanges = (3, 2) if options.quick else (30, options.exchanges)
    for round_trip in options.round_trips[: 1 if options.quick else None]:
        first, *later = _measure(options.hosts, round_trip, millions, exchanges)
        rows.append((f"{round_trip} ms", f"{first:.2f}", f"{median(later):.2f}", f"{min(later):.2f}"))
    table = Section(
        title="The script's pause, in seconds",
        about=f"{exchanges} exchanges of {4 * millions} MB among {options.hosts} emulated hosts with 1 Gbit/s.",
        headers=("round trip", "first", "median of the others", "shortest"),
        cells=tuple(rows),
    )
    pages.write(options.folder, "long-link", "An exchange on a long link", "", [table], where)


if __name__ == "__main__":
    pages.run(main)
