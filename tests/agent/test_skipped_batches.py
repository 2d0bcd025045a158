"""A script may skip a bad batch: the others train theirs, all agents stay equal, and the proof reports it."""

from __future__ import annotations

from contextlib import nullcontext, suppress
from typing import Any

import pytest
import torch
from support.processes import agents
from torch import Tensor, nn
from torch.nn import functional

from stretto.agent.agent import Agent
from stretto.agent.join import join
from stretto.errors import Disagreement, UsageError

BAD = 3
SAMPLES, BATCH, EPOCHS = 64, 16, 2


def data() -> tuple[Tensor, Tensor, Tensor]:
    generator = torch.Generator().manual_seed(5)
    x, y = torch.randn(SAMPLES, 8, generator=generator), torch.randn(SAMPLES, 1, generator=generator)
    x[BAD] = torch.nan
    return x, y, torch.arange(SAMPLES)


def model() -> nn.Module:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(8, 4), nn.Tanh(), nn.Linear(4, 1))


def train(agent: Agent, strategy: str = "allreduce") -> dict[str, Any]:
    """Step the scheduler and clip gradients only if the batch is trained."""
    net = model()
    net.append(nn.BatchNorm1d(1))
    optimizer = torch.optim.Adam(net.parameters(), lr=0.01)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    net, optimizer, schedule = agent.prepare(net, optimizer, schedule, strategy=strategy)
    loader, skipped = agent.shard(data(), BATCH // agent.size, epochs=EPOCHS), 0
    for x, y, _ in loader:
        loss = functional.mse_loss(net(x), y)
        if not loss.isfinite():
            skipped += len(x)
            continue
        loss.backward()
        nn.utils.clip_grad_norm_(net.parameters(), 0.1)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    finite = all(bool(x.isfinite().all()) for x in net.state_dict().values())
    return {"skipped": skipped, "digest": agent.digest(), "proof": loader.proof(), "finite": finite}


def check_equal_and_skipped(lives: list[dict[str, Any]], strategy: str = "allreduce") -> None:
    skipped = sum(life["skipped"] for life in lives)
    varies = strategy.startswith("ssp")  # (the batches of slow agents become smaller)
    assert skipped == EPOCHS * BATCH // len(lives) or varies
    assert skipped
    assert len({life["digest"] for life in lives}) == 1
    assert len({life["proof"] for life in lives}) == 1
    assert f"{skipped} of these were left out by the script, and not trained" in lives[0]["proof"]


@pytest.mark.sampled(2)
@pytest.mark.network
@pytest.mark.parametrize(
    ("strategy", "link"),
    [
        ("allreduce", "tcp"),
        ("allreduce", "shm"),
        ("local_sgd(2)", "tcp"),
        ("bsp", "tcp"),
        ("ssp(2)", "tcp"),
        ("asp", "shm"),
    ],
)
def test_an_agent_that_skips_a_batch_stays_equal_and_the_batch_is_not_counted(strategy: str, link: str) -> None:
    lives = agents(2, train, strategy, link=link)
    check_equal_and_skipped(lives, strategy)
    assert lives[0]["finite"] or strategy != "allreduce"  # (else batch norm's mean over agents is no number)


def test_an_agent_alone_counts_skipped_samples() -> None:
    with join() as alone:
        check_equal_and_skipped([train(alone)])


class FailsInBackward(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        return x.clone()

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Tensor:
        raise MemoryError


def train_and_record(agent: Agent, fails: bool) -> dict[str, Any]:
    """Return the weights, and what this agent trained at each step. ``fails``: bad batches raise in backward."""
    net = model()
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1))
    trained = []
    for x, y, number in agent.shard(data(), BATCH // agent.size, epochs=EPOCHS):
        good = bool(x.isfinite().all())
        trained.append(number.tolist() if good else [])
        if not good:
            with suppress(MemoryError):
                functional.mse_loss(net[2](FailsInBackward.apply(net[:2](x))), y).backward() if fails else None
            optimizer.zero_grad()
            continue
        functional.mse_loss(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    return {"weights": [p.tolist() for p in net.parameters()], "trained": trained}


@pytest.mark.network
def test_a_step_skipped_by_a_scaler_is_no_skipped_batch() -> None:
    net = torch.nn.Linear(4, 1)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127)
    with join() as alone:
        net, optimizer = alone.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1))
        batches = alone.shard(torch.randn(24, 4), 8)
        for x in batches:
            scaler.scale(1e6 * net(x).square().mean()).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
    assert batches.proof().startswith("24 samples, each exactly once")


def overflow_in_a_micro_batch(agent: Agent) -> tuple[int, str]:
    net, scaler = torch.nn.Linear(4, 1), torch.amp.GradScaler("cpu", init_scale=4.0)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
    agent.prepare(net, optimizer, scaler, strategy="local_sgd(4)")
    for step, x in enumerate(agent.shard(torch.ones(64, 4), 4)):
        if step == 1:
            agent.switch("local_sgd(2)")
        with agent.accumulate():
            scaler.scale(net(x[:2]).mean()).backward()
        scaler.scale(net(x[2:]).mean() * (torch.inf if step in (1, 3) and agent.rank else 1.0)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    return agent.steps, agent.digest()


@pytest.mark.network
def test_agents_count_and_switch_alike_if_one_scaler_skips_an_accumulated_step() -> None:
    first, second = agents(2, overflow_in_a_micro_batch)
    assert first == second and first[0] == 8


def overflow_in_a_short_step(agent: Agent) -> int:
    net, scaler = torch.nn.Linear(1, 1), torch.amp.GradScaler("cpu", init_scale=4.0)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
    agent.prepare(net, optimizer, scaler, strategy="local_sgd(2)")
    for batch, x in enumerate(agent.shard(torch.ones(10, 1), 1), 1):
        with nullcontext() if batch in (3, 5) else agent.accumulate():
            scaler.scale(net(x).mean() * (torch.inf if batch == 5 and agent.rank else 1.0)).backward()
        if batch in (3, 5):
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
    return agent.steps


@pytest.mark.network
def test_agents_count_alike_if_one_scaler_skips_the_short_step_at_the_end_of_an_epoch() -> None:
    assert agents(2, overflow_in_a_short_step) == [2, 2]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("fails", [False, True])
def test_if_an_agent_skips_a_batch_the_gradient_is_the_mean_over_the_others_samples(fails: bool) -> None:
    lives = agents(2, train_and_record, fails)
    net = model()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    x, y, _ = data()
    assert any(bool(a) != bool(b) for a, b in zip(*(life["trained"] for life in lives), strict=True))
    for parts in zip(*(life["trained"] for life in lives), strict=True):
        rows = [row for part in parts for row in part]
        if rows:
            optimizer.zero_grad()
            functional.mse_loss(net(x[rows]), y[rows]).backward()
            optimizer.step()
    for life in lives:
        for found, p in zip(life["weights"], net.parameters(), strict=True):
            assert torch.allclose(torch.tensor(found), p, atol=1e-6)


def fail_between_buckets(agent: Agent) -> tuple[str, str]:
    """Backward raises on one agent when the last layers are exchanged already."""
    torch.manual_seed(1)
    net: nn.Module = nn.Sequential(nn.Linear(8, 1200), nn.Linear(1200, 1200), nn.Linear(1200, 1))
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.01, momentum=0.9))
    loader = agent.shard(data()[:2], BATCH // agent.size)
    for x, y in loader:
        hidden = net[0](x.nan_to_num())
        fails = agent.rank == 1 and loader.batches_drawn == 2
        with suppress(MemoryError):
            functional.mse_loss(net[1:](FailsInBackward.apply(hidden) if fails else hidden), y).backward()
        if not fails:
            optimizer.step()
        optimizer.zero_grad()
    return agent.digest(), loader.proof()


@pytest.mark.network
def test_an_agent_stays_equal_if_backward_raises_when_a_part_of_the_gradients_is_exchanged() -> None:
    first, second = agents(2, fail_between_buckets)
    assert first == second
    assert f"{BATCH // 2} of these were left out by the script" in first[1]


def train_delayed(agent: Agent, skips: bool) -> dict[str, Any]:
    """With ``delayed``: the script skips batches with a loss that is not finite, or leaves that to Stretto
    (``skips``).
    """
    net = model()
    net, optimizer = agent.prepare(
        net, torch.optim.SGD(net.parameters(), lr=0.1), strategy="delayed", nonfinite="skip" if skips else "warn"
    )
    for x, y, _ in agent.shard(data(), BATCH // agent.size, epochs=EPOCHS):
        loss = functional.mse_loss(net(x), y)
        if not skips and not loss.isfinite():
            continue
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return {"digest": agent.digest(), "finite": all(bool(p.isfinite().all()) for p in net.parameters())}


@pytest.mark.network
def test_with_delayed_the_error_says_how_to_skip_a_batch() -> None:
    for end in agents(2, train_delayed, False, keep_errors=True):
        assert type(end) is Disagreement
        assert "let prepare(nonfinite='skip') leave out gradients that are not finite" in str(end)
    lives = agents(2, train_delayed, True)
    assert lives[0] == lives[1]
    assert lives[0]["finite"]


def skip_most_batches(agent: Agent, strategy: str) -> dict[str, Any]:
    """Skip most batches, the last one too."""
    net = model()
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy=strategy)
    loader, skipped = agent.shard(data(), 4, epochs=EPOCHS), 0
    for x, y, numbers in loader:
        if numbers.sum() % 3:
            skipped += len(x)
            continue
        functional.mse_loss(net(x.nan_to_num()), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    return {"skipped": skipped, "proof": loader.proof()}


@pytest.mark.sampled(1)
@pytest.mark.network
@pytest.mark.parametrize("strategy", ["bsp", "asp", "delayed_nesterov(3)"])
def test_with_servers_any_batch_may_be_skipped(strategy: str) -> None:
    lives = agents(2, skip_most_batches, strategy)
    skipped = sum(life["skipped"] for life in lives)
    assert skipped
    for life in lives:
        assert life["proof"].startswith(f"{SAMPLES} samples, each handed out exactly once in each of {EPOCHS} epochs")
        assert f"{skipped} of these were left out by the script" in life["proof"]


def accumulate(agent: Agent) -> str:
    """Accumulate three batches per step. At the end some batches remain for which there is no step."""
    net = model()
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy="asp")
    loader = agent.shard(data(), 4, epochs=EPOCHS)
    for batch, (x, y, _) in enumerate(loader):
        functional.mse_loss(net(x.nan_to_num()), y).backward()
        if batch % 3 == 2:
            optimizer.step()
            optimizer.zero_grad()
    return loader.proof()


@pytest.mark.network
def test_accumulated_gradients_that_are_never_used_block_nobody() -> None:
    proofs = agents(2, accumulate)
    assert proofs[0] == proofs[1]


def pretend_replica_group(agent: Agent) -> None:
    """Pretend that this is the first process of an agent that has several."""
    agent._state.is_split = True
    train(agent)


@pytest.mark.network
def test_agents_of_several_processes_cannot_skip_a_batch() -> None:
    ends = agents(2, pretend_replica_group, keep_errors=True)
    assert any(isinstance(end, UsageError) and "must train every batch" in str(end) for end in ends), ends


def prefetched(loader):
    batches = iter(loader)
    ahead = next(batches, None)
    while ahead is not None:
        batch, ahead = ahead, next(batches, None)
        yield batch


def without_first(loader):
    return (batch for number, batch in enumerate(loader) if number)


def drawn_without_gradients(loader):
    batches = iter(loader)
    while (batch := torch.no_grad()(next)(batches, None)) is not None:
        yield batch


def train_wrapped(agent: Agent, strategy: str, wrap: Any) -> None:
    net = nn.Linear(1, 1)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.01), strategy=strategy)
    loader = agent.shard(torch.ones(16, 1), 2)
    for _ in range(2):
        for x in wrap(loader):
            net(x).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        with torch.no_grad():
            list(loader)


@pytest.mark.network
@pytest.mark.sampled(4)
@pytest.mark.parametrize("strategy", ["allreduce", "diloco(2)"])
@pytest.mark.parametrize(
    ("wrap", "warnings"),
    [(prefetched, [1, 0]), (list, [1, 0]), (drawn_without_gradients, [0, 1]), (without_first, [0, 0]), (iter, [0, 0])],
)
def test_batches_that_are_drawn_ahead_or_without_gradients_get_one_warning(strategy, wrap, warnings, capfd) -> None:
    agents(2, train_wrapped, strategy, wrap)
    said = capfd.readouterr().err
    assert [said.count("draw batches ahead"), said.count("began under torch.no_grad()")] == warnings


def skip_and_leave_the_loop(agent: Agent) -> None:
    net = torch.nn.Linear(1, 1)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy="local_sgd(8)")
    agent.prints_summary = True
    for batch, x in enumerate(agent.shard(torch.ones(12, 1), 1)):
        if batch != 1:
            net(x).mean().backward()
            optimizer.step()
        if batch == 2:
            break
    agent.synchronize()


@pytest.mark.network
def test_the_summary_admits_skipped_batches_that_were_not_added_up(capfd: pytest.CaptureFixture[str]) -> None:
    agents(2, skip_and_leave_the_loop)
    assert "some of the last batches, which the script skipped" in capfd.readouterr().err
