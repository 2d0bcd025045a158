"""``stretto bench server``: benchmarks of the parameter server, in three tables.

*Push and pull* compares Stretto with plain sockets, and with other systems in ``benchmarks/push_pull`` of the
repository. Two agents push a gradient to a server and pull the values, both at
the same time, one call after another; a turn has several calls. At the end of each size the benchmark checks that no
push was lost: every push of ones changes every value by one. It checks only when no agent pushes, because most systems
send the values without copying them, and a concurrent push could change them on the way.

The other tables are in :mod:`stretto.experiments.benchmarks.sparse` and
:mod:`stretto.experiments.benchmarks.stragglers`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final

from torch import Tensor

from stretto.errors import StrettoError
from stretto.experiments.benchmarks import sparse, stragglers
from stretto.experiments.benchmarks.processes import BenchmarkGroup, run_group
from stretto.experiments.benchmarks.push_pull import SOCKETS, Peer
from stretto.experiments.benchmarks.push_pull.base import Contender, server_process
from stretto.experiments.benchmarks.push_pull.stretto import StrettoContender, run_name, serve_all
from stretto.experiments.benchmarks.tables import NOT_MEASURED, Heading, Section, spread_text
from stretto.experiments.benchmarks.timing import Row, rows, take_turns

AGENTS: Final = 2
SIZES: Final = {"4 KB": 4 << 10, "64 KB": 64 << 10, "1.6 MB": 1_677_720, "16 MB": 16 << 20, "100 MB": 100 << 20}
CALLS: Final = {"4 KB": 50, "64 KB": 30, "1.6 MB": 6, "16 MB": 4, "100 MB": 2}
"""Calls in one turn."""
ROUNDS: Final = {"4 KB": 40, "64 KB": 40, "1.6 MB": 30, "16 MB": 15, "100 MB": 8}
ON_AGENTS: Final = ", on the agents"
"""Suffix of the contender's name if the agents hold the values and there is no dedicated server."""
TWO_SERVERS: Final = ", two servers"
"""Suffix if there are two server processes. Each uses one core, so this helps with large tensors only."""
_LARGE: Final = SIZES["1.6 MB"]


class CountedContender:
    """A contender in one agent, which counts its calls to check them."""

    def __init__(self, name: str, contender: Contender) -> None:
        self.name, self._contender = name, contender
        self._pair: tuple[Tensor, Tensor] | None = None
        self._calls = 0

    def begin_size(self, nbytes: int) -> None:
        self._pair = None  # frees the memory of the previous size first
        self._pair, self._calls = self._contender.allocate(nbytes), 0

    def run_turn(self, calls: int) -> None:
        assert self._pair is not None
        for _ in range(calls):
            self._contender.push_pull(*self._pair)
        self._calls += calls

    def check(self, group: BenchmarkGroup) -> None:
        """Checks that the values contain every push exactly once, on one agent after another.

        Raises:
            StrettoError: a push was lost or applied twice.
        """
        assert self._pair is not None
        for rank in range(group.size):
            group.barrier()
            if rank == group.rank:
                self._contender.push_pull(*self._pair)
                least, most = (-float(x) for x in reversed(self._pair[1].aminmax()))
                pushes = group.size * self._calls + rank + 1
                if not least == most == pushes:
                    raise StrettoError(f"{self.name}: after {pushes} pushes the values count {least:g} to {most:g}")

    def close(self) -> None:
        self._contender.close()


def run(
    links: Sequence[str],
    sizes: Sequence[str],
    command: str,
    log: Callable[[str], None],
    rounds: int | None = None,
    peers: Sequence[Peer] = (SOCKETS,),
) -> Section:
    """Runs the comparison.

    Args:
        sizes: keys of :data:`SIZES`.
        rounds: replaces the default number of rounds.
        peers: the systems with which Stretto is compared.

    Raises:
        ScriptFailed: a process of the benchmark failed, or a result was wrong.
    """
    installed = [peer for peer in peers if peer.version is not None]
    found: list[Row] = []
    with contextlib.ExitStack() as stack:
        at = [(asdict(peer), stack.enter_context(server_process(peer.name, peer.serve, AGENTS))) for peer in installed]
        ours = {
            link + suffix: {
                size: stack.enter_context(
                    server_process(f"{link}{suffix}, {size}", partial(serve_all, servers), AGENTS)
                )
                for size in sizes
                if servers == 1 or SIZES[size] >= _LARGE
            }
            for link in links
            for suffix, servers in {"": 1, TWO_SERVERS: 2}.items()
        }
        options = {"links": links, "served": ours, "peers": at, "sizes": sizes, "rounds": rounds}
        epochs = [run_name(link, SIZES[size]) for link in links for size in sizes]
        for cell in stack.enter_context(contextlib.closing(run_group(AGENTS, run_process, options, runs=epochs))):
            of_case = rows_of(cell["size"], cell["seconds"], peers)
            found += of_case
            log(f"{cell['size']}: " + ", ".join(f"{r.contender} {r.ms.median:.3f} ms" for r in of_case))
    return _section(found, command, peers)


def rows_of(size: str, seconds: Mapping[str, Sequence[float]], peers: Sequence[Peer]) -> list[Row]:
    """Returns the rows of one size."""
    return rows(AGENTS, size, seconds, _references(peers), CALLS[size])


def _references(peers: Sequence[Peer]) -> list[str]:
    """Returns the names of the systems to which the table has ratios."""
    return [peer.name for peer in peers if peer.is_reference]


def run_process(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    """Runs in each process."""
    all_ = [SIZES[size] for size in options["sizes"]]
    every = []
    for link in options["links"]:
        for suffix in ("", TWO_SERVERS):
            at = {SIZES[size]: address for size, address in options["served"][link + suffix].items()}
            every.append(CountedContender(link + suffix, StrettoContender(group, link, list(at), at)))
        every.append(CountedContender(link + ON_AGENTS, StrettoContender(group, link, all_)))
    for fields, address in options["peers"]:
        peer = Peer(**fields)
        every.append(CountedContender(peer.name, peer.client(address, group.rank, AGENTS)))
    for size in options["sizes"]:
        contenders = [c for c in every if SIZES[size] >= _LARGE or not c.name.endswith(TWO_SERVERS)]
        for contender in contenders:
            contender.begin_size(SIZES[size])
        turns = {c.name: partial(c.run_turn, CALLS[size]) for c in contenders}
        seconds = take_turns(group, turns, options["rounds"] or ROUNDS[size])
        for contender in contenders:
            contender.check(group)
        group.report({"size": size, "seconds": seconds})
    for contender in every:
        contender.close()


def rate(row: Row) -> float:
    """Returns the GB/s of all agents together, in both directions."""
    return 2 * AGENTS * SIZES[row.case] / row.ms.median / 1e6


def _section(found: Sequence[Row], command: str, peers: Sequence[Peer]) -> Section:
    references = _references(peers)
    headers = ("size", "contender", "ms (quartiles)", "GB/s", *(f"/ {name}" for name in references))
    missing = [peer.name for peer in peers if peer.version is None]
    absent = [("", name, "not installed", *[NOT_MEASURED] * (len(headers) - 3)) for name in missing]
    about = (
        f"{AGENTS} agents and one dedicated server on the loopback interface. Milliseconds of one call, while both "
        "agents call; GB/s of both agents, in both directions. All servers do the same work: they add the gradient "
        "with torch and send the values without copying them, and the agents receive the values in a tensor. Stretto "
        "is named by its link and holds one copy of the values. With `on the agents` each agent holds half of the "
        "values, and there is no dedicated server. A server of Stretto is one process with one core; those of the "
        "other systems have at least one thread for each agent."
    )
    if versions := ", ".join(f"{peer.name} {peer.version}" for peer in peers if peer.version):
        about += f" Versions: {versions}."
    if missing:
        about += " Not installed here: " + ", ".join(missing) + "; `pip install grpcio pyzmq pyarrow ray`."
    return Section(
        title="Push and pull",
        command=command,
        about=about,
        headers=headers,
        cells=(*(_cells(row, references) for row in found), *absent),
        data=list(found),
    )


def _cells(row: Row, references: Sequence[str]) -> tuple[str, ...]:
    ratios = (spread_text(row.ratios[name]) if name in row.ratios else NOT_MEASURED for name in references)
    return (row.case, row.contender, spread_text(row.ms), f"{rate(row):.2f}", *ratios)


HEADING: Final = Heading(
    "Benchmarks of the parameter server",
    "stretto bench server --folder DIR",
    "server",
    "Each process has one thread. The contenders take turns, and the order rotates. A time lasts from the beginning "
    "of the last agent to the end of the last one. Numbers are medians with quartiles in brackets; a ratio is the "
    "median of the ratios of all rounds.",
    numbers=True,
)


@dataclass(frozen=True, slots=True)
class Options:
    """The options of ``stretto bench server``.

    Attributes:
        links, sizes: for the table of push and pull.
        rounds: replaces the default number of rounds.
        data: the data of the larger task of the table of stragglers.
        peers: the systems with which push and pull are compared.
    """

    links: Sequence[str]
    sizes: Sequence[str]
    rounds: int | None
    data: Path | None
    peers: Sequence[Peer] = (SOCKETS,)

    def command(self, part: str, **more: str) -> str:
        """Returns the command that measures one table."""
        given = more | ({} if self.rounds is None else {"rounds": str(self.rounds)})
        return f"stretto bench server --only {part}" + "".join(f" --{name} {value}" for name, value in given.items())


type Part = Callable[[Options, Callable[[str], None]], Section]


def _push_pull(options: Options, log: Callable[[str], None]) -> Section:
    sizes = ",".join(options.sizes).replace(" ", "")
    command = options.command("push-pull", link=",".join(options.links), sizes=sizes)
    return run(options.links, options.sizes, command, log, options.rounds, options.peers)


def _sparse(options: Options, log: Callable[[str], None]) -> Section:
    return sparse.run(options.command("sparse"), log, options.rounds)


def _stragglers(options: Options, log: Callable[[str], None]) -> Section:
    return stragglers.run(options.command("stragglers"), log, options.data, options.rounds)


PARTS: Final[Mapping[str, Part]] = MappingProxyType(
    {"push-pull": _push_pull, "sparse": _sparse, "stragglers": _stragglers}
)
