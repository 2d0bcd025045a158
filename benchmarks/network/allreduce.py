"""Measures all-reduce between emulated hosts, and writes results/laboratory.md.

    python -m benchmarks.network.allreduce [--only NAME]          needs root

Each host runs the communicator of a real agent, and its connections are encrypted as usual. Large tensors are
compared with the bound that follows from the rate of a plain TCP stream in the same run, small ones with the number of
one-way delays that a topology needs. An all-reduce of B bytes among n agents at the rate R takes at least
2(n-1)/n · B/R.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

import psutil
import torch
from msgspec import Struct, to_builtins
from msgspec.structs import replace

from benchmarks import pages
from benchmarks.network.streams import one_way_seconds, run_streams
from stretto import strategies
from stretto.errors import StrettoError
from stretto.experiments.benchmarks.processes import BenchmarkGroup, run_group
from stretto.experiments.benchmarks.tables import Section, machine, number
from stretto.experiments.benchmarks.timing import take_turns
from stretto.lab import Laboratory

AGENTS: Final = 4
STREAM_SECONDS: Final = 2.0
"""Duration of the plain stream at the nominal rate."""


class Case(Struct, frozen=True):
    """A network, and the tensor to average there. ``delay``: seconds one way; ``rate``: bits/s."""

    name: str
    rate: float
    delay: float
    nbytes: int
    rounds: int
    topologies: tuple[str, ...]
    loss: str = "0"

    @property
    def link(self) -> dict[str, str]:
        return {"rate": f"{self.rate / 1e6:g}mbit", "delay": f"{self.delay * 1e3:g}ms", "loss": self.loss}

    @property
    def is_large(self) -> bool:
        return self.nbytes > 1 << 20


CASES: Final = (
    Case("1 gbit, 0.2 ms, 16 MB", 1e9, 0.2e-3, 16 << 20, 10, ("ring", "butterfly", "auto")),
    Case("100 mbit, 5 ms, 16 MB", 100e6, 5e-3, 16 << 20, 5, ("ring", "butterfly", "auto")),
    Case("20 mbit, 40 ms, 4 KB", 20e6, 40e-3, 4 << 10, 20, ("butterfly", "tree", "star", "auto")),
)
ONE_WAY_DELAYS: Final[Mapping[str, int]] = {"butterfly": 2, "tree": 4, "star": 2, "auto": 2}
"""Delays that 4 agents need for 4 KB: log2(n) exchanges of the tensor; up and down a binary tree of height 2; to the
center of the star and back."""


class Found(Struct, frozen=True):
    """The measurements of one case.

    Attributes:
        stream, streams: rate of a plain stream in bytes/s, alone and while every host sends to the next one.
        one_way: seconds of a plain message of 4 KB.
        seconds: of each round, by topology.
        busy: part of the time in which the cores of this machine were busy, by topology.
    """

    stream: float
    streams: float
    one_way: float
    seconds: dict[str, list[float]]
    busy: dict[str, float]


class BusyCores:
    """Adds up the time in which the cores of this machine are busy."""

    def __init__(self) -> None:
        self._busy = self._total = 0.0

    def start(self) -> None:
        self._before = self._read()

    def stop(self) -> None:
        busy, total = (now - then for now, then in zip(self._read(), self._before, strict=True))
        self._busy, self._total = self._busy + busy, self._total + total

    @property
    def share(self) -> float:
        return self._busy / self._total if self._total else 0.0

    @staticmethod
    def _read() -> tuple[float, float]:
        times = psutil.cpu_times()
        return sum(times[:8]) - times.idle - times.iowait, sum(times[:8])


def run_process(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    """Runs on each host."""
    case, addresses = Case(**options["case"]), options["addresses"]
    ring = [(host, (host + 1) % group.size) for host in range(group.size)]
    stream_bytes = int(case.rate / 8 * STREAM_SECONDS)
    one_way = one_way_seconds(group, addresses, 4 << 10)
    stream = run_streams(group, addresses, [(0, 1)], stream_bytes).rate
    streams = run_streams(group, addresses, ring, stream_bytes).rate
    communicator = group.communicator("all-reduce", options["link"])
    x = communicator.allocate(case.nbytes).view(torch.float32)
    cores = {topology: BusyCores() for topology in case.topologies}
    for index, topology in enumerate(case.topologies):
        communicator.configure_group(index, str(strategies.allreduce(topology=topology)))

    def refill(_: str) -> None:
        x.fill_(float(group.rank))

    def check(topology: str) -> None:
        if not torch.all(x == (group.size - 1) / 2):
            raise StrettoError(f"{topology}: agent {group.rank} has a wrong mean")

    def turn(index: int, topology: str) -> None:
        cores[topology].start()
        communicator.all_reduce(index, x, x)()
        cores[topology].stop()

    turns = {topology: partial(turn, index, topology) for index, topology in enumerate(case.topologies)}
    seconds = take_turns(group, turns, case.rounds, refill, check)
    busy = {topology: one.share for topology, one in cores.items()}
    group.report(Found(stream, streams, one_way, seconds, busy))
    communicator.close()


def measure(case: Case, congestion: str | None = None, link: str = "tcp", agents: int = AGENTS) -> Found:
    """Measures one case on an emulated network of its own."""
    with Laboratory(agents, **case.link, congestion=congestion) as lab:
        options = {
            "case": to_builtins(case),
            "addresses": [lab.address(host) for host in range(agents)],
            "link": link,
        }
        (found,) = run_group(agents, run_process, options, runs=("all-reduce",), lab=lab)
    return Found(**found)


def large_section(found: Mapping[Case, Found]) -> Section:
    """Returns the table of large tensors, with the part of the bound that was reached."""
    cells = []
    for case, one in found.items():
        for topology, seconds in one.seconds.items():
            median = statistics.median(seconds)
            share = 2 * (AGENTS - 1) / AGENTS * case.nbytes / one.stream / median
            cells.append(
                (
                    case.name,
                    topology,
                    number(median),
                    f"{share:.2f}",
                    f"{one.stream * 8 / 1e6:.0f}",
                    f"{one.streams * 8 / 1e6:.0f}",
                    f"{100 * one.busy[topology]:.0f} %",
                )
            )
    return Section(
        title="Large tensors",
        about="The bound is 2(n-1)/n · bytes / rate of a plain stream.",
        headers=(
            "network",
            "topology",
            "seconds",
            "relative to the bound",
            "plain stream, Mbit/s",
            "when all hosts send, Mbit/s",
            "cores busy",
        ),
        cells=tuple(cells),
    )


def small_section(found: Mapping[Case, Found]) -> Section:
    """Returns the table of small tensors, with times in one-way delays."""
    cells = []
    for case, one in found.items():
        for topology, seconds in one.seconds.items():
            delays, needed = statistics.median(seconds) / case.delay, ONE_WAY_DELAYS[topology]
            cells.append(
                (
                    case.name,
                    topology,
                    f"{needed}",
                    f"{delays:.2f}",
                    f"{one.one_way / case.delay:.2f}",
                )
            )
    return Section(
        title="Small tensors",
        about="Times in one-way delays.",
        headers=("network", "topology", "needed", "measured", "a plain message"),
        cells=tuple(cells),
    )


def sections(found: Mapping[Case, Found]) -> Sequence[Section]:
    large, small = ({case: one for case, one in found.items() if case.is_large is wanted} for wanted in (True, False))
    return [*([large_section(large)] if large else []), *([small_section(small)] if small else [])]


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--only", default="", help="only cases whose name contains this")
    parser.add_argument("--congestion", help="TCP congestion control of the hosts [default: that of this machine]")
    options = pages.parse(parser)
    cases = [case for case in CASES if options.only in case.name]
    if not cases:
        parser.error(f"--only {options.only}: there is no such case; there are {', '.join(c.name for c in CASES)}")
    if options.quick:
        cases = [replace(cases[-1], rounds=2)]
    where, found = machine(), dict[Case, Found]()
    for case in cases:
        found[case] = measure(case, options.congestion)
        medians = {topology: statistics.median(seconds) for topology, seconds in found[case].seconds.items()}
        print(f"{case.name}: " + ", ".join(f"{one} {s:.4f} s" for one, s in medians.items()), flush=True)
    about = (
        f"All-reduce between {AGENTS} emulated hosts (`stretto lab`), which share the cores of this machine with the "
        "emulated network. Each host runs the communicator of a real agent, encrypted as between machines."
    )
    pages.write(options.folder, "laboratory", "All-reduce between four hosts", about, sections(found), where)


if __name__ == "__main__":
    pages.run(main)
