"""Measures push and pull between four emulated hosts, each of which holds a part of the model.

    python -m benchmarks.network.parameter_server [--replicas N ...]          needs root

It writes results/server-laboratory.md and server-laboratory.json. For a model of S bytes and n hosts, each host
pushes (n-1)/n · S to the others, receives as much, and sends its part to the hosts that have replicas. The result is
the use of the network: the bytes of the host that sends or receives most, divided by the time and by the rate of a
plain stream in the same run.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import msgspec

from benchmarks import pages
from benchmarks.network.allreduce import AGENTS, STREAM_SECONDS, BusyCores
from benchmarks.network.streams import run_streams
from stretto.experiments.benchmarks.processes import BenchmarkGroup, run_group
from stretto.experiments.benchmarks.push_pull.stretto import Pushes
from stretto.experiments.benchmarks.tables import Section, machine
from stretto.experiments.benchmarks.timing import take_turns
from stretto.lab import Laboratory

RATE: Final = 1e9
NBYTES: Final = 16 << 20
ROUNDS: Final = 10
NAME: Final = "server-laboratory"


def run_process(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    """Runs on each host. The strategies take turns."""
    ring = [(host, (host + 1) % group.size) for host in range(group.size)]
    stream_bytes = int(RATE / 8 * STREAM_SECONDS)
    stream = run_streams(group, options["addresses"], [(0, 1)], stream_bytes).rate
    streams = run_streams(group, options["addresses"], ring, stream_bytes).rate
    communicators = {strategy: group.communicator(strategy, "tcp") for strategy in options["strategies"]}
    pushes = {
        strategy: Pushes(one, options["nbytes"], strategy, lr=float(group.size) if strategy.startswith("asp") else 1.0)
        for strategy, one in communicators.items()
    }
    for push in pushes.values():
        push.load()
    cores = {strategy: BusyCores() for strategy in pushes}

    def turn(strategy: str) -> None:
        cores[strategy].start()
        pushes[strategy].call()
        cores[strategy].stop()

    before = {strategy: one.statistics() for strategy, one in communicators.items()}
    seconds = take_turns(group, {one: partial(turn, one) for one in pushes}, options["rounds"], warm_up=0)
    for strategy, communicator in communicators.items():
        now = communicator.statistics()
        sent, received = (
            now.bytes_sent - before[strategy].bytes_sent,
            now.bytes_received - before[strategy].bytes_received,
        )
        counted = [[int(x) // options["rounds"] for x in row] for row in group.gather((sent, received))]
        median = statistics.median(seconds[strategy])
        busiest = max(max(row) for row in counted)
        group.report(
            {
                "strategy": strategy,
                "seconds": seconds[strategy],
                "median": median,
                "bytes": counted,
                "plain_stream": {"rate": stream},
                "plain_ring": {"rate": streams},
                "share": busiest / median / stream,
                "of_crowd": busiest / median / streams,
                "cores_busy": cores[strategy].share,
            }
        )
    for communicator in communicators.values():
        communicator.close()


def section(rows: Sequence[dict[str, Any]]) -> Section:
    cells = []
    for row in rows:
        sent, received = (max(column) for column in zip(*row["bytes"], strict=True))
        cells.append(
            (
                f"`{row['strategy']}`",
                f"{row['median']:.3f}",
                f"{sent / 1e6:.1f} / {received / 1e6:.1f}",
                f"{row['share']:.2f}",
                f"{row['of_crowd']:.2f}",
                f"{100 * row['cores_busy']:.0f} %",
            )
        )
    headers = ("strategy", "seconds", "MB sent / received", "relative to one stream", "relative to parallel streams")
    return Section(title="", headers=(*headers, "cores busy"), cells=tuple(cells))


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument(
        "--replicas", type=int, nargs="+", default=[1, 2], help="number of hosts that hold each part of the model"
    )
    parser.add_argument("--congestion", help="TCP congestion control of the hosts [default: that of this machine]")
    options = pages.parse(parser)
    where = machine()
    strategies = [f"{name}(replicas={copies})" for name in ("bsp", "asp") for copies in options.replicas]
    nbytes = NBYTES // 16 if options.quick else NBYTES
    strategies = strategies[: 1 if options.quick else None]
    with Laboratory(AGENTS, rate=f"{RATE / 1e6:g}mbit", delay="0.2ms", congestion=options.congestion) as lab:
        settings = {
            "addresses": [lab.address(host) for host in range(AGENTS)],
            "strategies": strategies,
            "nbytes": nbytes,
            "rounds": 2 if options.quick else ROUNDS,
        }
        rows = list(run_group(AGENTS, run_process, settings, runs=strategies, lab=lab))
    stream, streams = (8e-6 * rows[0][name]["rate"] for name in ("plain_stream", "plain_ring"))
    about = (
        f"Four emulated hosts with 1 gbit and 0.2 ms, and a model of {nbytes >> 20} MB. The agents hold the values, "
        "without dedicated servers (`servers=0`). Each host runs a real communicator with encryption. Seconds: until "
        f"the calls of all agents are done. One plain stream reaches {stream:.0f} Mbit/s in the same run, and "
        f"{streams:.0f} Mbit/s if every host sends to the next one at the same time. Bytes are those of the host with "
        "the most."
    )
    (options.folder / f"{NAME}.json").write_bytes(msgspec.json.format(msgspec.json.encode(rows)) + b"\n")
    pages.write(options.folder, NAME, "The parameter server between four hosts", about, [section(rows)], where)


if __name__ == "__main__":
    pages.run(main)
