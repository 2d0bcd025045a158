"""Forecasts follow from the network and from what the strategies' own code does."""

from __future__ import annotations

from dataclasses import replace

import pytest

import stretto.strategies  # noqa: F401  registers their names
from stretto.autotune.forecast import Costs, Forecast, Measured, Situation, calibrated, forecast, rank
from stretto.autotune.forecast.forecast import fit_scaling, forecast_scaling
from stretto.autotune.forecast.simulated_run import simulate
from stretto.autotune.forecast.situation import FREE
from stretto.core import ParameterInfo
from stretto.core.registry import names, parse
from stretto.transport.simulated import LinkSpec, SimNetwork

LAYERS = (200_000, 100_000, 50_000, 50_000)
NBYTES = 4 * sum(LAYERS)
RATE, DELAY, COMPUTE = 12.5e6, 1e-3, 0.05


def situation(agents: int = 4, *, costs: Costs = FREE, delay: float = DELAY, **more: object) -> Situation:
    here = Situation(
        parameters=tuple(ParameterInfo(f"layer{i}.weight", (numel,)) for i, numel in enumerate(LAYERS)),
        compute=(COMPUTE,) * agents,
        network=SimNetwork(delay=delay, rate=RATE),
        costs=costs,
    )
    return replace(here, **more)  # type: ignore[arg-type]


@pytest.mark.parametrize("agents", [2, 4, 8])
def test_an_all_reduce_takes_what_the_bandwidth_allows(agents: int) -> None:
    bound = 2 * (agents - 1) / agents * NBYTES / RATE
    found = forecast("allreduce(topology=ring)", situation(agents, delay=1e-6))
    assert found.seconds - COMPUTE == pytest.approx(bound, rel=0.03)
    assert found.sent == pytest.approx(2 * (agents - 1) / agents * NBYTES, rel=0.001)


@pytest.mark.slow
@pytest.mark.parametrize("name", names("strategy"))
def test_every_strategy_can_be_forecast(name: str) -> None:
    found = forecast(name, situation(costs=Costs()))
    assert found.seconds >= COMPUTE and found.sent > 0 and found.memory >= NBYTES


def test_equal_questions_have_equal_answers() -> None:
    strategy, here = parse("async_gossip", "strategy"), situation(network=SimNetwork(jitter=1e-3, loss=0.01))
    assert simulate(strategy, here) == simulate(strategy, here)


def test_a_small_model_waits_for_as_many_delays_with_local_steps_as_with_allreduce() -> None:
    far = situation(delay=0.5, parameters=(ParameterInfo("weight", (1000,)),))
    assert forecast("local_sgd(1)", far).seconds == pytest.approx(forecast("allreduce", far).seconds, rel=0.05)


def test_more_agents_wait_for_more_delays() -> None:
    seconds = [forecast("allreduce(topology=tree)", situation(n, delay=0.02)).seconds for n in (2, 4, 8, 16)]
    assert seconds == sorted(seconds) and seconds[-1] - seconds[0] > 4 * 0.02


def test_what_is_exchanged_beside_training_costs_no_time_if_there_is_enough() -> None:
    assert forecast("streaming_diloco(32, 4, 8)", situation()).seconds == pytest.approx(COMPUTE, rel=0.01)


def test_all_wait_for_a_slow_agent_unless_nobody_has_to() -> None:
    here = situation(compute=(COMPUTE, COMPUTE, COMPUTE, 20 * COMPUTE))
    quick, slow = forecast("asp(codec=int8)", here), forecast("allreduce(codec=int8)", here)
    assert slow.seconds > 20 * COMPUTE > 1.5 * quick.seconds


def test_where_nobody_waits_the_samples_of_all_are_added_up() -> None:
    compute = (0.02, 0.02, 0.02, 0.2)
    layer, network = ParameterInfo("weight", (100, 100)), SimNetwork(delay=1e-4, rate=10 * RATE)
    small = situation(parameters=(layer,), compute=compute, network=network, batch=8)
    most = 8 * sum(1 / seconds for seconds in compute)
    assert forecast("async_gossip", small).samples == pytest.approx(most, rel=0.02)
    assert 0.75 * most < forecast("asp", small).samples < most


def test_the_quickest_comes_first() -> None:
    found = rank(["allreduce", "diloco(codec=int4)", "allreduce(codec=int8)"], situation())
    assert [one.strategy for one in found] == ["diloco(codec=int4)", "allreduce(codec=int8)", "allreduce"]


def test_agents_of_one_machine_share_its_link() -> None:
    network = SimNetwork(delay=1e-6, rate=RATE, inside=LinkSpec(1e-6, 1e12))
    found = forecast("gossip_sgd(complete)", situation(network=network, hosts=(0, 0, 1, 1)))
    assert found.seconds == pytest.approx(4 * NBYTES / RATE, rel=0.01)  # two agents, each to two on the other machine


@pytest.mark.proof
@pytest.mark.slow
def test_a_law_from_few_agents_holds_for_twice_as_many() -> None:
    sizes = (8, 16, 32)
    for text in ("allreduce(topology=tree)", "allreduce(topology=ring)", "gossip_sgd"):
        seconds = [forecast_scaling(text, situation(), n).seconds for n in (*sizes, 64)]
        assert fit_scaling(sizes, seconds[:-1])(64) == pytest.approx(seconds[-1], rel=0.2), text


@pytest.mark.slow
def test_more_than_can_be_simulated_are_scaled_and_it_is_said() -> None:
    found: list[Forecast] = [forecast_scaling("allreduce", situation(), n) for n in (64, 10_000)]
    assert [one.simulated for one in found] == [True, False]
    assert found[1].error > found[0].error and found[1].agents == 10_000


@pytest.mark.proof
@pytest.mark.slow
def test_costs_are_found_from_how_long_steps_took() -> None:
    true = Costs(message=300e-6, byte=20e-9, order=5e-3, share=0.8)
    texts = ("allreduce(topology=ring)", "allreduce(topology=star)", "allreduce(codec=int8)", "local_sgd(2)")
    strategies = [parse(text, "strategy") for text in texts]
    seen = [Measured(one, situation(), simulate(one, situation(costs=true)).seconds) for one in strategies]
    costs = calibrated(seen, Costs())
    for one in (parse("delayed", "strategy"), parse("allreduce(topology=tree)", "strategy")):
        assert simulate(one, situation(costs=costs)).seconds == pytest.approx(
            simulate(one, situation(costs=true)).seconds, rel=0.1
        )
