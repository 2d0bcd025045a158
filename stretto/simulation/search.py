"""Simulates many random runs. Of a run that violates a guarantee, it finds the fewest faults that cause it."""

from __future__ import annotations

import gc
import multiprocessing
import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, Literal

import torch

from stretto.core import Strategy
from stretto.core.registry import names, parse
from stretto.errors import UnknownName
from stretto.simulation.cluster import SimulatedCluster
from stretto.simulation.faults import Fault, draw_changes, draw_faults, draw_joined_faults
from stretto.simulation.joined.cluster import JoinedCluster

JOINED: Final = "stretto join"
SHARED_STEPS: Final = "stretto join --divide steps"
type Subject = Strategy | Literal["stretto join", "stretto join --divide steps"]
"""What is tested: agents with this strategy, or joined machines."""
FAULT_SECONDS: Final = 4.0
"""Most faults happen in the first seconds of a run, which takes about as long without faults."""
_SHORT_WINDOWS: Final = {
    "asp": "asp(slot=16)",
    "async_easgd": "async_easgd(2, settle=3)",
    "async_gossip": "async_gossip(settle=3)",
    "bsp": "bsp(slot=16)",
    "decoupled_diloco": "decoupled_diloco(2, settle=4)",
    "delayed": "delayed",
    "delayed_nesterov": "delayed_nesterov(2, slot=16)",
    "demo": "demo",
    "diloco": "diloco(2)",
    "eager_diloco": "eager_diloco(3)",
    "easgd": "easgd(2)",
    "gossip_sgd": "gossip_sgd(settle=3)",
    "hierarchical_local_sgd": "hierarchical_local_sgd(1, 3)",
    "local_sgd": "local_sgd(3)",
    "noloco": "noloco(2, settle=3)",
    "post_local_sgd": "post_local_sgd(2, 3)",
    "ssp": "ssp(1, damped=true, compensate=0.2, schedule=per_layer({'0*': 3}), slot=16)",
    "sparse_loco": "sparse_loco(2, 0.3)",
    "push_sum": "push_sum(random_push, settle=3)",
    "streaming_diloco": "streaming_diloco(4, 2, 2)",
}
"""Texts of strategies with short windows, so that a run has many, and small partitions."""
_RECOMMENDED: Final = ("diloco(2, outer=adaptive)", "diloco(2, outer=adaptive, codec=int4)")
"""Weights are only recomputed without a codec."""
_SEEDS_PER_TASK: Final = 25
"""Seeds that a process simulates before it collects garbage and takes new ones."""


@dataclass(frozen=True, slots=True)
class SimulationOptions:
    """Options of random runs.

    Attributes:
        mix: the kinds of faults, see :data:`stretto.simulation.faults.MIXES`.
        fewest, most: the range of the number of agents.
        servers: the number of servers.
    """

    mix: str = "storm"
    fewest: int = 1
    most: int = 5
    servers: int = 0


@dataclass(frozen=True, slots=True)
class Failure:
    """A run that violated a guarantee: the reason, and the fewest faults that cause it."""

    seed: int
    strategy: str
    agents: int
    why: str
    faults: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Tally:
    """The results of several runs of one strategy.

    Attributes:
        strategy: its text.
        runs: the number of runs.
        outcomes: how many runs ended in which way: ``"ended"``, or what prevented that.
        steps: steps in all runs.
        faults: how many faults of which kind happened.
        torn: agents that left while the members changed, and have one step more than the others.
        breaks: runs that violated a guarantee.
    """

    strategy: str
    runs: int
    outcomes: dict[str, int]
    steps: int
    faults: dict[str, int]
    torn: int
    breaks: tuple[Failure, ...]


def all_strategies() -> list[Strategy]:
    """Return every strategy, the recommended one, and those that average gradients with every topology.

    Strategies that exchange pseudo-gradients use the topologies in the same way, so one is enough for them.
    """
    found = []
    for name in names("strategy"):
        if name in _SHORT_WINDOWS:
            found.append(parse(_SHORT_WINDOWS[name], "strategy"))
            continue
        texts = [f"{name}(topology={topology})" for topology in names("topology") if topology != "native"]
        try:
            found += [parse(text, "strategy") for text in texts]
        except UnknownName:
            found.append(parse(name, "strategy"))
    return found + [parse(text, "strategy") for text in _RECOMMENDED]


def compressed_strategies() -> list[Strategy]:
    """Return all-reduce with every codec, and with error feedback around the biased ones."""
    texts = [*names("codec"), *(f"feedback({codec})" for codec in ("sign", "lowrank(1)", "topk(0.3)+int8"))]
    return [parse(f"allreduce(codec={text})", "strategy") for text in texts if text != "identity"]


def draw_run(seed: int, setting: SimulationOptions, *, joined: bool = False) -> tuple[int, tuple[Fault, ...]]:
    """Draw the number of agents and the faults of a run."""
    rng = random.Random(seed ^ 0x5EED)
    if joined:
        size = min(rng.choices(range(max(setting.fewest, 2), setting.most + 1), k=2))  # (small runs are cheaper)
        return size, draw_joined_faults(rng, setting.mix, size)
    size = rng.choice(range(setting.fewest, setting.most + 1))
    return size, draw_faults(rng, setting.mix, size, FAULT_SECONDS, setting.servers)


def _draw_run_of(subject: Subject, seed: int, setting: SimulationOptions) -> tuple[int, tuple[Fault, ...]]:
    size, faults = draw_run(seed, setting, joined=isinstance(subject, str))
    changes = draw_changes(random.Random(f"changes {seed}"), size) if subject == SHARED_STEPS and faults else []
    return size, tuple(sorted([*faults, *changes], key=lambda fault: fault.time))


def run_one(
    seed: int,
    strategy: Subject,
    size: int,
    faults: Sequence[Fault],
    log: Callable[[str], None] | None = None,
    *,
    servers: int = 0,
) -> SimulatedCluster:
    """Simulate one run.

    Raises:
        InvariantError: a guarantee was violated.
    """
    world = (
        JoinedCluster(seed, size, faults, log, shares_steps=strategy == SHARED_STEPS)
        if isinstance(strategy, str)
        else SimulatedCluster(seed, strategy, size, faults, log, servers=servers)
    )
    world.run()
    return world


def find_error(seed: int, strategy: Subject, size: int, faults: Sequence[Fault], servers: int = 0) -> Exception | None:
    try:
        run_one(seed, strategy, size, faults, servers=servers)
    except Exception as e:
        return e
    return None


def shrink(seed: int, strategy: Subject, size: int, faults: tuple[Fault, ...], servers: int = 0) -> tuple[Fault, ...]:
    """Remove all faults that are not needed for the failure."""
    at = 0
    while at < len(faults):
        fewer = faults[:at] + faults[at + 1 :]
        if find_error(seed, strategy, size, fewer, servers) is None:
            at += 1
        else:
            faults = fewer
    return faults


def run_seeds(seeds: range, strategy: Subject, setting: SimulationOptions) -> Tally:
    """Simulate these seeds one after another."""
    steps = torn = 0
    struck: Counter[str] = Counter()
    outcomes: Counter[str] = Counter()
    breaks = []
    with _garbage_collection_off():
        for seed in seeds:
            gc.collect()  # (prepare() searches the heap, and the remains of earlier runs would make that ever slower)
            size, faults = _draw_run_of(strategy, seed, setting)
            struck.update(fault.kind for fault in faults)
            try:
                world = run_one(seed, strategy, size, faults, servers=setting.servers)
            except Exception as e:
                breaks.append(_describe_failure(seed, strategy, size, faults, e, setting.servers))
                continue
            outcomes[world.outcome] += 1
            steps, torn = steps + world.steps, torn + world.torn
    return Tally(str(strategy), len(seeds), dict(outcomes), steps, dict(struck), torn, tuple(breaks))


def _describe_failure(
    seed: int, strategy: Subject, size: int, faults: tuple[Fault, ...], error: Exception, servers: int
) -> Failure:
    least = shrink(seed, strategy, size, faults, servers)
    error = find_error(seed, strategy, size, least, servers) or error
    return Failure(seed, str(strategy), size, f"{type(error).__name__}: {error}", tuple(map(str, least)))


@contextmanager
def _garbage_collection_off() -> Iterator[None]:
    """Turn off automatic garbage collection, which takes a fifth of the time of a run. Collect at the end."""
    was = gc.isenabled()
    gc.disable()
    gc.freeze()
    try:
        yield
    finally:
        gc.collect()
        gc.unfreeze()
        if was:
            gc.enable()


def run_many(strategies: Sequence[Subject], seeds: range, setting: SimulationOptions, jobs: int = 1) -> Iterator[Tally]:
    """Simulate all seeds with each strategy in ``jobs`` processes. Yield results as they come, for some seeds each."""
    lots = [range(at, min(at + _SEEDS_PER_TASK, seeds.stop)) for at in range(seeds.start, seeds.stop, _SEEDS_PER_TASK)]
    work = [(lot, strategy, setting) for lot in lots for strategy in strategies]
    if jobs == 1:
        yield from map(_run_task, work)
        return
    gc.freeze()
    with multiprocessing.get_context("fork").Pool(jobs, torch.set_num_threads, (1,)) as pool:
        yield from pool.imap_unordered(_run_task, work)


def _run_task(work: tuple[range, Subject, SimulationOptions]) -> Tally:
    return run_seeds(*work)


def trace_run(seed: int, strategy: Subject, setting: SimulationOptions, say: Callable[[str], None]) -> Exception | None:
    """Simulate one seed and pass each event to ``say``. If it fails, only with the faults that are needed for it."""
    size, faults = _draw_run_of(strategy, seed, setting)
    if find_error(seed, strategy, size, faults, setting.servers) is not None:
        faults = shrink(seed, strategy, size, faults, setting.servers)
    for fault in faults:
        say(str(fault))
    try:
        run_one(seed, strategy, size, faults, say, servers=setting.servers)
    except Exception as e:
        return e
    return None


def merge_tallies(tallies: Sequence[Tally]) -> list[Tally]:
    """Merge the results of each strategy."""
    by: dict[str, list[Tally]] = {}
    for tally in tallies:
        by.setdefault(tally.strategy, []).append(tally)
    return [_merge(text, of) for text, of in sorted(by.items())]


def _merge(strategy: str, tallies: list[Tally]) -> Tally:
    return Tally(
        strategy,
        sum(t.runs for t in tallies),
        _add_counts(t.outcomes for t in tallies),
        sum(t.steps for t in tallies),
        _add_counts(t.faults for t in tallies),
        sum(t.torn for t in tallies),
        tuple(sorted((b for t in tallies for b in t.breaks), key=lambda b: b.seed)),
    )


def _add_counts(counts: Iterable[dict[str, int]]) -> dict[str, int]:
    total: Counter[str] = Counter()
    for count in counts:
        total.update(count)
    return dict(sorted(total.items()))
