"""Without a shared folder, the agents' own states go once to each host while the agents train on."""

from __future__ import annotations

import time
from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from script_runs import BATCH, EPOCHS, SAMPLES, Accident
from stopped_runs import SavingRun

from stretto.agent.saving import checkpointing, schedule
from stretto.checkpoint import CheckpointStorage, saver, unflatten
from stretto.communicator.session.checkpoint_transfer import CheckpointTransfer
from stretto.training.buckets.bucket import Requests

pytestmark = pytest.mark.slow

OWN_BYTES = 1 << 19
LAST_STEP = range(25, 29)
"""The positions of the script from its last batch on."""


@pytest.fixture
def _in_small_pieces(monkeypatch):
    """A transfer then takes some steps of virtual time. The limits for the interval are in real time."""
    monkeypatch.setattr("stretto.communicator.session.checkpoint_transfer._next_size", lambda *_: OWN_BYTES // 128)
    monkeypatch.setattr("stretto.agent.saving.checkpointing._INTERVAL_PER_COST", 0)
    monkeypatch.setattr("stretto.agent.saving.schedule._RETRY_SECONDS", 0.0)


class OwnState:
    def __init__(self, label, nbytes=OWN_BYTES):
        self._label, self._nbytes = label, nbytes

    def state_dict(self):
        return {"bytes": torch.tensor([7], dtype=torch.uint8), "x": torch.arange(self._nbytes // 8) + self._label}

    def load_state_dict(self, state):
        pass


def script(s, own_bytes=OWN_BYTES):
    s.prepare()
    s.agent.loop.keep(OwnState(s.agent.label, own_bytes))
    s.components.checkpointer._notify = s.files.setdefault("messages", []).append
    loader = s.shard(epochs=EPOCHS)
    for x in loader:
        s.train(loader.epoch, x)
        s.files.setdefault("sending", []).append(s.components.checkpointer._copies.is_sending)


def check_last_checkpoint(folder, run):
    storage = CheckpointStorage(folder)
    last = storage.latest()
    assert (last.step, last.name.parts) == (run.ends[0].steps, len(run.ends))
    # Ranks change after the end of the scripts if an agent is lost before the last checkpoint.
    for part, end in enumerate(sorted(run.ends, key=lambda end: end.rank)):
        *_, own = unflatten(*storage.own(last, part))["local"]["parts"]  # (local steps add the optimizer)
        torch.testing.assert_close(own, OwnState(end.label).state_dict())


@pytest.mark.proof
@pytest.mark.parametrize(("agents", "hosts"), [(3, 2), (30, 5)])
def test_each_own_state_is_sent_once_to_each_host(tmp_path, agents, hosts):
    """The agents also compare their folders. That takes the same bytes for own states of any size."""

    def save(folder, own_bytes):
        loop = partial(script, own_bytes=own_bytes)
        return SavingRun(loop, "allreduce", lambda label: str(folder / str(label % hosts)), agents=agents).run()

    small, large = save(tmp_path / "small", 0), save(tmp_path, OWN_BYTES)
    copies = (large.data_network.nbytes - small.data_network.nbytes) / OWN_BYTES
    assert copies == pytest.approx((agents - 1) * hosts, rel=0.001)
    for host in range(hosts):
        check_last_checkpoint(tmp_path / str(host), large)


@pytest.mark.proof
@pytest.mark.parametrize(("pause", "cost"), [(0.0, "uses the network"), (2.0, "pauses training")])
def test_checkpoints_that_are_always_due_take_at_most_a_tenth_and_say_so_once(tmp_path, monkeypatch, pause, cost):
    """All clocks are virtual. ``pause``: the seconds in which an agent copies its state."""
    began, on_link, messages = [], Counter(), []

    def loop(s):
        def exchange_slowly(*arguments, **options):
            began.extend([run.clock.now] * (s.agent.rank == 0))
            s.sleep(pause)
            return exchange(*arguments, **options)

        checkpointer = s.components.checkpointer
        exchange, checkpointer._copies.exchange = checkpointer._copies.exchange, exchange_slowly
        checkpointer._notify = messages.append
        s.prepare()
        s.agent.loop.keep(OwnState(s.agent.label))
        for x in s.shard(epochs=20):
            s.train(0, x)

    async def receive_timed(receiver, *arguments, receive=CheckpointTransfer._receive_piece):
        start = run.clock.now
        await receive(receiver, *arguments)
        on_link[receiver] += run.clock.now - start

    run = SavingRun(loop, "allreduce", lambda label: str(tmp_path / str(label)), every=1.0)
    monkeypatch.setattr(CheckpointTransfer, "_receive_piece", receive_timed)
    monkeypatch.setattr("stretto.communicator.session.checkpoint_transfer._next_size", lambda *_: OWN_BYTES // 32)
    for module in (saver, checkpointing, schedule):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: run.clock.now, time=time.time))
    run.run()
    seconds = pause or max(on_link.values()) / len(began)
    interval = (began[-2] - began[0]) / (len(began) - 2)  # (the end of the script does not wait)
    assert 1 / 20 < seconds / interval <= 1 / 10
    assert len(messages) == 1 and f"a checkpoint {cost} for" in messages[0]


def with_faults(folder, strategy, accidents):
    """Check the folder of each agent. The others do not wait for one that is paused in the last step, which says so."""
    run = SavingRun(script, strategy, lambda label: str(folder / str(label)), every=0.0, accidents=accidents)
    run.run().check()
    for accident in accidents:
        if any(text.startswith(f"agent {accident.label} was cut off at the end") for text in run.files["messages"]):
            assert accident.kind == "pause" and accident.position in LAST_STEP
            run.ends = [end for end in run.ends if end.label != accident.label]
    for end in run.ends:
        check_last_checkpoint(folder / str(end.label), run)
    return run


@pytest.mark.usefixtures("_in_small_pieces")
def test_the_agents_train_during_a_transfer_and_save_again_if_one_is_lost_in_it(tmp_path):
    run = with_faults(tmp_path, "allreduce", [Accident("kill", 2, 4)])
    assert any(run.files["sending"]) and any("an agent was lost before its part" in text for text in run.warnings)


@pytest.mark.usefixtures("_in_small_pieces")
def test_an_agent_that_is_cut_off_at_the_end_leaves_the_last_checkpoint_to_the_others(tmp_path):
    assert len(with_faults(tmp_path, "allreduce", [Accident("pause", 2, 26)]).ends) == 2


@pytest.mark.usefixtures("_in_small_pieces")
def test_with_servers_an_agent_that_returns_while_a_checkpoint_is_due_saves_with_the_others(tmp_path):
    assert len(with_faults(tmp_path, "bsp", [Accident("pause", 0, 6)]).ends) == 3


@pytest.mark.usefixtures("_in_small_pieces")
@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.proof)])
def test_with_asp_agents_save_when_fewer_batches_are_left_than_agents(tmp_path, workers):
    def loop(s):
        s.prepare()
        loader = s.agent.shard(range(SAMPLES), BATCH, workers=workers)
        for epoch in range(EPOCHS):
            for x in loader:
                s.train(epoch, x)

    run = SavingRun(loop, "asp", lambda label: str(tmp_path / str(label)), every=0.0, agents=4).run().check()
    assert CheckpointStorage(tmp_path / "3").latest().step == run.ends[0].steps


def test_an_agent_that_is_turned_away_with_a_lease_ends_and_says_why(tmp_path):
    def loop(s):
        s.prepare()
        loader = s.shard(epochs=EPOCHS)
        for x in loader:
            s.train(loader.epoch, x)
            if s.life:  # (it alone saves, when it has the lease of its next batch)
                s.components.on_checkpoint_requests(Requests(checkpoint=True))

    run = SavingRun(loop, "bsp", lambda label: str(tmp_path / str(label)), accidents=[Accident("kill", 0, 4)])
    run.run().check()
    assert len(run.ends) == 2 and "the others go on without it" in run.turned_away[0]


@pytest.mark.proof
@pytest.mark.parametrize("strategy", ["allreduce", "diloco(2)", "bsp"])
@pytest.mark.parametrize("kind", ["kill", "pause"])
@pytest.mark.usefixtures("_in_small_pieces")
def test_the_last_checkpoint_is_complete_after_a_fault_at_any_position(tmp_path, strategy, kind):
    for position in range(1, 29):
        with_faults(tmp_path / str(position), strategy, [Accident(kind, position % 3, position)])


@pytest.mark.proof
@pytest.mark.usefixtures("_in_small_pieces")
def test_no_checkpoint_is_written_twice_by_the_agents_of_one_host(tmp_path, monkeypatch):
    def loop(s):
        script(s)
        s.components.checkpointer.save_now()

    written, write = [], CheckpointStorage._write

    def record(storage, part, own_states):
        written.append((part.step, part.part))
        return write(storage, part, own_states)

    monkeypatch.setattr(CheckpointStorage, "_write", record)
    SavingRun(loop, "allreduce", lambda label: str(tmp_path / str(label % 2))).run()
    assert sorted(written) == sorted([(9, 0), (9, 1), (9, 2)] * 2)
