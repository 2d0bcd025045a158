"""The state of a bucket's codecs in repeated rounds, after member changes, in checkpoints, and with a new strategy."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
import torch
from torch import Tensor

import stretto.strategies  # noqa: F401  registers their names
from stretto.checkpoint import packing
from stretto.codecs import Int8
from stretto.codecs.metered import CodecMeter
from stretto.communicator.session.bucket_codecs import BucketCodecs, DividedCodecs, RankInfo
from stretto.core import Link, ParameterInfo, Strategy, TensorInfo
from stretto.core.registry import parse
from stretto.core.round import BucketLayout
from stretto.errors import DataError
from stretto.transport.simulated import Simulator

GRADIENTS, EXTRAS = 96, 5
LAYOUT = BucketLayout(
    GRADIENTS,
    (
        ParameterInfo("a.weight", (8, 10)),
        ParameterInfo("a.bias", (8,), "bias"),
        ParameterInfo("n.weight", (8,), "norm"),
    ),
)
STATEFUL_CODECS = [
    "feedback(topk(0.1))",
    "feedback(sign)",
    "feedback(lowrank(1))",
    "feedback(topk(0.2)+int8)",
    "feedback(topk(0.2)+int2, decay=0.95)",
    "int8(stochastic=true)",
    "randomk(0.25)",
    "lowrank(2)",
    "per_layer({biases: identity, norms: feedback(bf16)}, rest=feedback(int4))",
]
every_codec = pytest.mark.parametrize("codec", STATEFUL_CODECS)


def make_strategy(codec: str, topology: str = "auto") -> Strategy:
    found: Strategy = parse(f"allreduce(topology={topology}, codec={codec})", "strategy")
    return found


class SimulatedAgents:
    """Simulated agents, each with the codecs of one bucket."""

    def __init__(self, size: int, codec: str, topology: str = "auto", world: int = 1) -> None:
        self.chosen = make_strategy(codec, topology)
        self.codecs = [self.new_codecs() for _ in range(size)]
        self.world, self.number = world, 0

    def new_codecs(self) -> BucketCodecs:
        return BucketCodecs(self.chosen, LAYOUT, 7, CodecMeter(lambda: 0.0))

    def rank_info(self, rank: int) -> RankInfo:
        return RankInfo(self.world, rank, (0,) * len(self.codecs))

    def step(self, xs: list[Tensor]) -> Tensor:
        """Do one round, and return the mean, which is equal to the bit on all agents."""
        self.number += 1

        async def once(link: Link) -> Tensor:
            x = xs[link.rank].clone()
            return await self.codecs[link.rank].all_reduce(link, x, self.rank_info(link.rank), self.number)

        means = Simulator(len(self.codecs)).run(once)
        assert all(torch.equal(mean, means[0]) for mean in means)
        found: Tensor = means[0]
        return found

    def roll_back(self) -> None:
        for codecs in self.codecs:
            codecs.roll_back(self.number)
        self.number -= 1

    def change_members(self, stay: list[int], joining: int = 0) -> None:
        """Start a new world with those who ``stay`` and some agents that join."""
        for codecs in self.codecs:
            codecs.flush()
        self.world += 1
        self.codecs = [self.codecs[rank] for rank in stay] + [self.new_codecs() for _ in range(joining)]

    def mean_residual(self) -> Tensor:
        """Return the sum of all residuals, divided by the number of agents."""
        for codecs in self.codecs:
            codecs.flush()
        held = [codecs.state_dict()["owed"] for codecs in self.codecs]
        return sum((x for x in held if x is not None), torch.zeros(GRADIENTS)) / len(self.codecs)


def gradients(size: int, number: int) -> list[Tensor]:
    generator = torch.Generator().manual_seed(100 * size + number)
    return [torch.randn(GRADIENTS + EXTRAS, generator=generator) for _ in range(size)]


@pytest.mark.sampled(13)
@pytest.mark.slow
@every_codec
@pytest.mark.parametrize("topology", ["auto", "ring", "star", "tree", "double_tree", "butterfly"])
def test_gradients_are_compressed_and_values_sent_with_them_are_not(codec: str, topology: str) -> None:
    agents, xs = SimulatedAgents(4, codec, topology), gradients(4, 0)
    mean, exact = agents.step(xs), torch.stack(xs).mean(0)
    torch.testing.assert_close(mean[GRADIENTS:], exact[GRADIENTS:])
    assert not torch.equal(mean[:GRADIENTS], exact[:GRADIENTS])


@pytest.mark.sampled(3)
@pytest.mark.slow
@every_codec
def test_rolling_back_a_round_restores_the_codec_state(codec: str) -> None:
    agents, twin = SimulatedAgents(3, codec), SimulatedAgents(3, codec)
    for number in range(2):
        agents.step(gradients(3, number)), twin.step(gradients(3, number))
    agents.step(gradients(3, 50))
    agents.roll_back()
    for number in range(2, 4):
        assert torch.equal(agents.step(gradients(3, number)), twin.step(gradients(3, number)))


@pytest.mark.sampled(3)
@pytest.mark.slow
@every_codec
def test_rolling_back_after_the_world_ended_keeps_the_earlier_residual(codec: str) -> None:
    agents, twin = SimulatedAgents(3, codec), SimulatedAgents(3, codec)
    agents.step(gradients(3, 0)), twin.step(gradients(3, 0))
    agents.step(gradients(3, 50))
    agents.change_members([0, 1, 2]), twin.change_members([0, 1, 2])
    agents.roll_back()
    assert torch.equal(agents.step(gradients(3, 1)), twin.step(gradients(3, 1)))


def test_cpu_seconds_and_bytes_of_codecs_are_counted() -> None:
    """In a ring of two, each agent encodes two halves and its own mean, and decodes two halves and both means."""
    agents, ticks = SimulatedAgents(2, "int8", "ring"), itertools.count()
    meters = [CodecMeter(lambda: float(next(ticks))) for _ in range(2)]
    agents.codecs = [BucketCodecs(agents.chosen, LAYOUT, 7, meter) for meter in meters]
    agents.step(gradients(2, 0))
    half = Int8().size(TensorInfo((GRADIENTS // 2,), torch.float32))
    assert [(m.seconds, m.dense, m.coded) for m in meters] == 2 * [(3 + 4, 3 * 4 * GRADIENTS // 2, 3 * half)]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("codec", [codec for codec in STATEFUL_CODECS if "feedback" in codec and "decay" not in codec])
def test_error_feedback_loses_nothing_when_members_change(codec: str) -> None:
    """The sum of all inputs equals the sum of all means plus the residuals."""
    agents = SimulatedAgents(4, codec)
    total_input = total_output = torch.zeros(GRADIENTS)
    for number in range(9):
        if number in (3, 6):
            agents.change_members([2, 0, 3, 1])
        xs = gradients(4, number)
        total_input = total_input + torch.stack(xs).mean(0)[:GRADIENTS]
        total_output = total_output + agents.step(xs)[:GRADIENTS]
    assert (total_input - total_output).abs().max() > 0.1
    torch.testing.assert_close(total_output + agents.mean_residual(), total_input, atol=1e-4, rtol=1e-4)


@pytest.mark.sampled(3)
@pytest.mark.slow
@every_codec
def test_joining_agents_use_the_same_random_numbers(codec: str) -> None:
    agents = SimulatedAgents(3, codec)
    for number in range(2):
        agents.step(gradients(3, number))
    agents.change_members([0, 2], joining=2)
    for number in range(2, 5):
        agents.step(gradients(4, number))


@pytest.mark.slow
@pytest.mark.sampled(3)
@every_codec
def test_restored_codecs_continue_bit_for_bit(codec: str) -> None:
    agents, twin = SimulatedAgents(3, codec), SimulatedAgents(3, codec)
    for number in range(3):
        agents.step(gradients(3, number)), twin.step(gradients(3, number))
    resumed = SimulatedAgents(3, codec, world=5)
    for rank, (codecs, old) in enumerate(zip(resumed.codecs, agents.codecs, strict=True)):
        codecs.load_state_dicts([save_and_load(old.state_dict())], resumed.rank_info(rank), 1.0)
    for number in range(3, 6):
        assert torch.equal(resumed.step(gradients(3, number)), twin.step(gradients(3, number)))


@pytest.mark.parametrize(("before", "after"), [(4, 2), (2, 3), (3, 1)])
def test_residuals_are_kept_with_another_number_of_agents(before: int, after: int) -> None:
    agents = SimulatedAgents(before, "feedback(topk(0.1))")
    for number in range(3):
        agents.step(gradients(before, number))
    saved = [save_and_load(codecs.state_dict()) for codecs in agents.codecs]
    resumed = SimulatedAgents(after, "feedback(topk(0.1))")
    for rank, codecs in enumerate(resumed.codecs):
        codecs.load_state_dicts(saved[rank::after], resumed.rank_info(rank), after / before)
    torch.testing.assert_close(resumed.mean_residual(), agents.mean_residual())


def test_a_new_strategy_sends_the_residual_of_the_old_one() -> None:
    agents = SimulatedAgents(2, "feedback(topk(0.05))")
    total_input = agents.step(gradients(2, 0))[:GRADIENTS]
    dense = SimulatedAgents(2, "identity")
    for codecs, before in zip(dense.codecs, agents.codecs, strict=True):
        before.flush()
        codecs.residual = before.residual
    total_input = total_input + dense.step(gradients(2, 1))[:GRADIENTS]
    exact = torch.stack(gradients(2, 0)).mean(0) + torch.stack(gradients(2, 1)).mean(0)
    torch.testing.assert_close(total_input, exact[:GRADIENTS])


def test_a_single_agent_does_not_compress() -> None:
    agents = SimulatedAgents(2, "feedback(topk(0.05))")
    agents.step(gradients(2, 0))
    mean_residual = agents.mean_residual()
    agents.change_members([0])
    alone = agents.step([torch.zeros(GRADIENTS + EXTRAS)])[:GRADIENTS]
    assert alone.abs().sum() > 0 and mean_residual.abs().sum() > 0


def test_residuals_are_kept_when_resuming_with_another_strategy() -> None:
    agents, other = SimulatedAgents(2, "feedback(topk(0.1))", "star"), SimulatedAgents(2, "feedback(int8)", "ring")
    agents.step(gradients(2, 0))
    for rank, codecs in enumerate(other.codecs):
        codecs.load_state_dicts([save_and_load(agents.codecs[rank].state_dict())], other.rank_info(rank), 1.0)
    torch.testing.assert_close(other.mean_residual(), agents.mean_residual())


def test_a_state_of_another_model_raises_an_error() -> None:
    agents = SimulatedAgents(2, "feedback(topk(0.1))")
    agents.step(gradients(2, 0))
    broken = save_and_load(agents.codecs[0].state_dict())
    broken["owed"] = torch.zeros(3)
    with pytest.raises(DataError, match="does not fit this model"):
        agents.codecs[0].load_state_dicts([broken], agents.rank_info(0), 1.0)


def save_and_load(state: Any) -> Any:
    """Return the state as it comes back from a checkpoint."""
    return packing.unpack(packing.pack_new(state))


@pytest.mark.parametrize("scale", [1.0, 0.5])
def test_a_divided_bucket_takes_over_the_residual_of_a_whole_one(scale: float) -> None:
    agents = SimulatedAgents(2, "feedback(topk(0.1))")
    agents.step(gradients(2, 0))
    whole, layout = agents.codecs[0], BucketLayout(GRADIENTS, LAYOUT.parameters, piece_stops=(30, 88, GRADIENTS))
    divided, again = (DividedCodecs(agents.chosen, layout, 7, CodecMeter(lambda: 0.0)) for _ in range(2))
    divided.load_state_dicts([whole.state_dict()], agents.rank_info(0), 1.0)
    again.load_state_dicts([packing.unpack(packing.pack_new(divided.state_dict()))], agents.rank_info(0), scale)
    whole.flush()
    assert whole.residual.any() and torch.equal(again.state_dict()["owed"], whole.residual * scale)
    assert [p.shape for p in again.piece(1)._layout.parameters] == [(5, 10), (8,)]
    with pytest.raises(DataError, match="was divided"):
        whole.load_state_dicts([again.state_dict()], agents.rank_info(0), 1.0)


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["int4", STATEFUL_CODECS[0], STATEFUL_CODECS[-1]])
def test_a_mean_that_is_kept_encoded_has_the_same_bits_and_leaves_the_input_as_it_is(codec: str) -> None:
    in_place, apart = SimulatedAgents(3, codec), SimulatedAgents(3, codec)

    async def once(link: Link) -> Tensor:
        x = xs[link.rank].clone()
        mean = await apart.codecs[link.rank].mean_apart(link, x, apart.rank_info(link.rank), in_place.number)
        assert torch.equal(x, xs[link.rank]) and any(not isinstance(part, Tensor) for _, part in mean.parts)
        return mean.decode_into(x)

    for number in range(3):
        xs = gradients(3, number)
        expected = in_place.step(xs)
        assert all(torch.equal(mean, expected) for mean in Simulator(3).run(once))
        for agents in (in_place, apart) if number else ():
            agents.change_members([0, 1, 2])
