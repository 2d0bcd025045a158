"""Measures an exchange of DiLoCo between distant hosts, and writes results/delays.md.

    python -m benchmarks.large_models.delays        needs root

Two emulated hosts exchange the 82 M parameters of a GPT. Only one small parameter is trained, so that the time is that
of the exchange. One run has the rounds that agents choose, and the other has those of a network without delay.
"""

from __future__ import annotations

import statistics
from functools import partial
from typing import Any, Final

import torch
from torch import nn

from benchmarks import pages
from stretto.autotune.forecast import Costs, Situation, codec_timing, forecast
from stretto.autotune.forecast.situation import shapes_of
from stretto.core import Network
from stretto.core.registry import parse
from stretto.experiments.benchmarks import large_models
from stretto.experiments.benchmarks.processes import BenchmarkGroup, run_group
from stretto.experiments.benchmarks.tables import Section, machine, number
from stretto.experiments.benchmarks.timing import take_turns
from stretto.lab import Laboratory
from stretto.transport.simulated import SimNetwork

STRATEGY: Final = "diloco(1, codec=int4)"
NETWORKS: Final = ((1e9, 0.04), (100e6, 0.04))
"""Bits per second, and seconds one way."""
MERGED, SEPARATE = "merged", "separate"
TURNS: Final = 3


def make_model(*, quick: bool) -> nn.Module:
    return large_models.layers(4) if quick else large_models.gpt_82m()


def step(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    [*model.parameters()][-1].sum().backward()
    optimizer.step()
    optimizer.zero_grad()


def run_process(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    agents = {name: group.agent(name, "tcp") for name in (MERGED, SEPARATE)}
    turns, rounds = {}, {}
    for name, agent in agents.items():
        torch.manual_seed(0)
        model = make_model(quick=options["quick"])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        components: Any = agent._components
        components.peers.broadcast_tensors = lambda *_: None  # (the first weights are equal, and would take minutes)
        agent.prepare(model, optimizer, strategy=STRATEGY)
        if name == SEPARATE:
            components.state.network = Network()
        turns[name] = partial(step, model, optimizer)
        rounds[name] = len(components.state.synchronizer.pseudo_gradients.transfers.rounds)
    network = agents[MERGED].network
    group.report(
        {"seconds": take_turns(group, turns, TURNS), "rounds": rounds, "agreed": [network.delay, network.rate]}
    )
    for agent in agents.values():
        agent.leave()


def main() -> None:
    options, cells = pages.parse(pages.make_parser(__doc__)), []
    where, costs = machine(), Costs(codecs=codec_timing.time_codecs([parse(STRATEGY, "strategy")]))
    with torch.device("meta"):
        parameters, _ = shapes_of(make_model(quick=options.quick))
    for rate, delay in NETWORKS[: 1 if options.quick else None]:
        link = {"rate": f"{rate / 1e6:g}mbit", "delay": f"{delay * 1e3:g}ms"}
        with Laboratory(2, **link) as lab:
            (found,) = run_group(2, run_process, {"quick": options.quick}, runs=(MERGED, SEPARATE), lab=lab)
        network, agreed = SimNetwork(rate=rate / 8, delay=delay), Network(*found["agreed"])
        situation = Situation(parameters=parameters, compute=(0.0, 0.0), network=network, agreed=agreed, costs=costs)
        predicted = forecast(STRATEGY, situation)
        measured = [(found["rounds"][name], statistics.median(found["seconds"][name])) for name in (SEPARATE, MERGED)]
        cells.append(
            (
                ", ".join(link.values()),
                *(f"{number(seconds)} ({rounds} rounds)" for rounds, seconds in measured),
                number(predicted.seconds),
                number(predicted.sent * 8 / rate),
            )
        )
    headers = ("network", "rounds as without delay", "merged rounds", "forecast", "the bytes alone")
    about = f"Seconds of one exchange of `{STRATEGY}`, medians of {TURNS}. Agents use merged rounds."
    section = Section(title="Exchange", about=about, headers=headers, cells=tuple(cells))
    pages.write(
        options.folder, "delays", "Large models on distant hosts", "Two emulated hosts, with TLS.", [section], where
    )


if __name__ == "__main__":
    pages.run(main)
