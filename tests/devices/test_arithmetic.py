"""An exchange is computed on the model's device, with the bits of the CPU."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
import torch
from support.devices import CPU, DEVICE, IS_REAL, in_fork, standin_only
from support.dying_agents import KILLED, kill_this_agent, wait_for_joining_agent
from support.processes import agents, running
from torch import nn

from stretto.agent.agent import Agent
from stretto.agent.prepare import synchronizers
from stretto.core.registry import parse
from stretto.errors import Diverged
from stretto.training.local import device_arithmetic
from stretto.training.local.pseudo_gradients import PseudoGradients

network, proof = pytest.mark.network, pytest.mark.proof
USUAL, ISOTROPIC = (f"diloco(2, outer={outer}, codec=int4)" for outer in ("adaptive", "isotropic"))


@pytest.mark.parametrize("text", ["int4", "int8", "int4(block=8)"])
@in_fork
def test_a_device_writes_and_reads_the_payloads_of_the_cpu(text: str) -> None:
    codec, generator = parse(text, "codec"), torch.Generator().manual_seed(0)
    for numel in 1, 7, 256, 1 << 17, (1 << 18) + 515:
        for dtype, scale in (torch.float32, 1), (torch.float32, 1e-35), (torch.bfloat16, 1), (torch.float16, 4e4):
            x = torch.randn(numel, generator=generator).clamp(-1.6, 1.6).mul(scale).to(dtype)
            payloads = torch.empty(2, codec.nbytes(numel), dtype=torch.uint8)
            assert codec.pack(x, payloads[0], 0) and codec.pack(x.to(DEVICE), payloads[1], 0)
            assert IS_REAL or torch.equal(*payloads)  # (a GPU may round a product that the CPU adds exactly)
            codec.unpack(payloads[1], on_cpu := torch.empty_like(x))
            codec.unpack(payloads[1], on_device := torch.empty_like(x, device=DEVICE))
            assert torch.equal(on_cpu.view(torch.uint8), on_device.cpu().view(torch.uint8))
    assert not codec.pack(torch.tensor([1.0, torch.nan], device=DEVICE), torch.empty(codec.nbytes(2)).byte(), 0)


class Training:
    """Gradients are random numbers, so that all devices get the same ones. The model has about 16 pieces."""

    def __init__(self, agent: Agent, device: str, strategy: str, dtype: str = "float32", streams: bool = True) -> None:
        synchronizers.MIN_ROUND_BYTES = 1 if streams else 1 << 40
        self.agent, shapes = agent, [(1001,), (1200, 257), (3600, 257)]
        self.model = nn.ParameterList(torch.ones(shape).to(device, getattr(torch, dtype)) for shape in shapes)
        _, self.optimizer = agent.prepare(self.model, torch.optim.SGD(self.model.parameters(), 0.5), strategy=strategy)
        self.loader = agent.shard((torch.arange(17),), 1, seed=0)

    def step(self, batch: Sequence[torch.Tensor]) -> None:
        generator = torch.Generator().manual_seed(int(batch[0].sum()))
        sum((p * torch.randn(p.shape, generator=generator).to(p)).sum() for p in self.model).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def run(self, batches: int | None = None) -> str:
        for batch in islice(self.loader, batches):
            self.step(batch)
        return self.agent.digest() if batches is None else ""


def train(agent: Agent, devices: Sequence[str], *options: Any) -> str:
    return Training(agent, devices[agent.label], *options).run()


@network
@pytest.mark.sampled(1, among="adaptive.*bfloat16-True")
@pytest.mark.parametrize(("dtype", "streams"), [("float32", True), ("bfloat16", True), ("float32", False)])
@pytest.mark.parametrize(
    "strategy",
    [
        USUAL,
        ISOTROPIC,
        "diloco(2, codec=int8)",
        "diloco(2, codec=feedback(int4))",
        "local_sgd(2)",
        "streaming_diloco(4, 2, 1, codec=int4)",
    ],
)
def test_agents_on_different_devices_end_with_the_same_bits(strategy: str, dtype: str, streams: bool) -> None:
    found = agents(3, train, [DEVICE, CPU, DEVICE], strategy, dtype, streams)
    assert len(set(found)) == 1
    assert IS_REAL or found == agents(3, train, [CPU] * 3, strategy, dtype, streams)


def count_an_exchange(agent: Agent, strategy: str, dtype: str) -> dict[str, float]:
    from support import standin

    training = Training(agent, DEVICE, strategy, dtype)
    for number, batch in enumerate(training.loader, 1):
        if number != 6:
            training.step(batch)
            continue
        for p in training.model:
            p.grad = torch.ones_like(p)
        with standin.count() as counts:
            training.optimizer.step()
        training.optimizer.zero_grad()
    numel = sum(p.numel() for p in training.model)
    piece = max(piece.numel for one in agent._state.synchronizer.pseudo_gradients.transfers.pieces for piece in one)
    return {"pageable": counts.bytes["pageable"] / numel, "copies": counts.peak / (4 * piece)}


@network
@standin_only
@proof
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("outer", ["nesterov", "adaptive", "isotropic"])
def test_only_payloads_pass_through_the_cpu_and_the_device_holds_one_piece(
    outer: str, dtype: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(device_arithmetic.DeviceArithmetic, "_has_room", lambda *_: True)
    found = agents(2, count_an_exchange, f"diloco(2, outer={outer}, codec=int4)", dtype)[0]
    assert found["copies"] <= device_arithmetic.COPIES + 8 * (outer == "isotropic"), found  # (a piece is one block)
    if outer == "nesterov":  # (the others also read a sample of each piece)
        assert found["pageable"] == pytest.approx(2 * (0.5 + 4 / 128), abs=0.01), found


def count_copies_outside_of_rounds(agent: Agent) -> list[float]:
    """Return the pinned bytes of an exchange for each parameter: all, and those while the communicator has no round."""
    from support import standin

    training, peers = Training(agent, DEVICE, USUAL), agent._components.peers
    start_round, during_rounds = peers.all_reduce, []

    def pinned_bytes() -> int:
        return counts.bytes["to_host"] + counts.bytes["to_device"] - counts.bytes["pageable"]

    def start_counted_round(*arguments: Any, **options: Any) -> Any:
        wait, before = start_round(*arguments, **options), pinned_bytes()
        return lambda: during_rounds.append(pinned_bytes() - before) or wait()

    for number, batch in enumerate(islice(training.loader, 6), 1):
        peers.all_reduce = start_counted_round if number == 6 else start_round
        with standin.count() as counts:
            training.step(batch)
    peers.all_reduce, numel = start_round, sum(p.numel() for p in training.model)
    return [pinned_bytes() / numel, (pinned_bytes() - sum(during_rounds)) / numel]


@network
@standin_only
@proof
def test_shared_weights_and_momentum_are_copied_while_the_communicator_works() -> None:
    total, outside_of_rounds = agents(2, count_copies_outside_of_rounds)[0]
    assert total == pytest.approx(20, abs=0.1) and outside_of_rounds < 2.5


def train_without_room(agent: Agent) -> list[Any]:
    """Agent 1 runs out of memory after it has encoded a round of the second exchange."""
    from support import standin

    lines, apply_round = list[str](), PseudoGradients.apply_round
    device_arithmetic.logger.warning = lines.append

    def apply_without_room(*arguments: Any, **options: Any) -> None:
        standin.leave_free(1 << 18)
        apply_round(*arguments, **options)
        standin.leave_free(1 << 40)

    training = Training(agent, DEVICE, ISOTROPIC)
    for number, batch in enumerate(training.loader, 1):
        if number == 4 and agent.label == 1:
            PseudoGradients.apply_round = apply_without_room
        training.step(batch)
    return [agent.digest(), lines]


@proof
@network
@standin_only
def test_a_device_without_room_leaves_the_exchange_to_the_cpu_and_says_so_once() -> None:
    (first, nothing), (second, (line,)) = agents(2, train_without_room)
    assert first == second == agents(2, train, [CPU] * 2, ISOTROPIC)[0]
    assert not nothing and "so the CPU computes pieces of that size" in line


def train_and_listen(agent: Agent, strategy: str, streams: bool) -> list[str]:
    device_arithmetic.logger.info = (lines := list[str]()).append
    training = Training(agent, DEVICE, strategy, streams=streams)
    training.run(4)
    return [line for line in lines if "pinned" in line]


@proof
@network
@pytest.mark.parametrize(
    ("strategy", "streams", "rest"),
    [(USUAL, True, "the pseudo-gradient"), (USUAL, False, "and the CPU"), ("diloco(2)", True, "and the CPU")],
)
def test_the_first_agent_says_once_what_the_device_computes(strategy: str, streams: bool, rest: str) -> None:
    (line,), nothing = agents(2, train_and_listen, strategy, streams)
    assert not nothing and line.startswith(f"{DEVICE}:0 computes the outer step, {rest}")


def train_and_save(agent: Agent, strategy: str, folder: str, batches: int | None = None) -> str:
    training = Training(agent, DEVICE, strategy, "bfloat16")
    agent.checkpoint(folder, every=1000.0)
    return training.run(batches)


@proof
@network
@pytest.mark.parametrize("strategy", [USUAL, "diloco(2, codec=int4)"])
def test_a_run_resumes_exactly(strategy: str, tmp_path: Path) -> None:
    agents(2, train_and_save, strategy, str(tmp_path), 5)
    assert agents(2, train_and_save, strategy, str(tmp_path)) == agents(2, train, [DEVICE] * 2, strategy, "bfloat16")


def die_within_an_exchange(agent: Agent, life: int, device: str) -> str:
    """Agent 0 dies when the others have encoded a round for three agents."""
    rounds, write_round = iter(range(99)), PseudoGradients.write_round

    def write_or_die(*arguments: Any) -> bool:
        return kill_this_agent() if next(rounds) == 5 else write_round(*arguments)

    if agent.label == 0 and not life:
        PseudoGradients.write_round = write_or_die
    training = Training(agent, CPU if agent.label == 2 else device, USUAL)
    for number, batch in enumerate(training.loader, 1):
        if agent.label == 1 and number == 3:
            wait_for_joining_agent(agent)
        training.step(batch)
    assert max(float(p.detach().abs().max()) for p in training.model) < 20
    return agent.digest()


@proof
@network
def test_agents_stay_equal_if_one_dies_within_an_exchange_and_returns(tmp_path: Path) -> None:
    with running(3, die_within_an_exchange, DEVICE, folder=tmp_path) as run:
        run.processes[1].wait("waits")
        run.start(0)
        dead, *others = run.results()
    assert dead == KILLED and len(others) == 3 and len(set(others)) == 1


def diverge(agent: Agent) -> None:
    training = Training(agent, DEVICE, USUAL)
    if agent.label == 1:
        training.model[1].register_hook(lambda gradient: gradient * 3e38)
    training.run()


@proof
@network
def test_all_agents_learn_that_the_weights_of_one_are_not_finite() -> None:
    assert [type(e) for e in agents(2, diverge, keep_errors=True)] == [Diverged] * 2
