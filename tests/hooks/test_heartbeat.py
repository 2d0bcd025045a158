"""Which scripts count as alive, and which as slow."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection

import pytest
import torch

from stretto.hooks.encoding import encode
from stretto.hooks.messages.rounds import HEADER_BYTES, Resume
from stretto.hooks.script.link.connection import MachineConnection
from stretto.hooks.script.link.heartbeat import Heartbeat
from stretto.hooks.settings import Options
from stretto.joined.protocol.divisions.paces import slow_down
from stretto.joined.protocol.replicas import ReplicaProgress
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import Effort, Participant, Report


def test_batches_and_forward_passes_and_checkpoints_are_signs_of_life_but_logs_are_not(tmp_path, monkeypatch):
    monkeypatch.setattr("stretto.hooks.script.link.heartbeat.has_compiled", lambda: False)  # other tests compile
    batches, beats = [], []
    heartbeat = Heartbeat(batches.__len__, lambda: beats.append(1))

    def beats_after(action):
        heartbeat.look(), beats.clear(), action(), heartbeat.look()
        return len(beats)

    assert beats_after(lambda: (tmp_path / "log").write_text("still here")) == 0
    assert beats_after(lambda: torch.nn.Sequential(torch.nn.ReLU())(torch.ones(1))) == 1
    assert beats_after(lambda: torch.save(torch.zeros(1 << 19), tmp_path / "checkpoint")) == 1
    assert beats_after(lambda: batches.append(1)) == 1
    assert not torch.nn.modules.module._global_forward_pre_hooks


def test_a_rank_that_waits_for_a_hung_one_shows_no_life_although_its_threads_work(tmp_path, monkeypatch):
    monkeypatch.setattr("stretto.hooks.script.link.connection.end_with_pipe", os.close)
    header, address = tmp_path / "header", f"stretto-heartbeat-{os.getpid()}"
    header.write_bytes(bytes(HEADER_BYTES))
    with ThreadPoolExecutor() as pool, socket.socket(socket.AF_UNIX) as listener, header.open("r+b") as file:
        listener.bind(f"\0{address}")
        listener.listen()
        connecting, (sock, _) = pool.submit(MachineConnection, address), listener.accept()
        socket.send_fds(sock, [b"x"], [file.fileno()] * 2)
        with Connection(sock.detach()) as machine:
            rank = connecting.result()
            pool.submit(rank.sync, Resume(1), None)
            machine.recv_bytes()
            rank.publish_heartbeat()
            assert not any(header.read_bytes())
            machine.send_bytes(encode(Resume(1)))
    rank.publish_heartbeat()
    rank.close()
    assert any(header.read_bytes())


@pytest.mark.parametrize(("steps", "lost", "speed"), [(50, 9, 1), (50, 90, 0.25), (5000, 90, 1)])
def test_a_script_makes_fewer_steps_only_after_it_has_cost_much_time(steps, lost, speed):
    training = [
        Participant(m, steps, Report(steps=16, step_seconds=1 + 3 * m, effort=Effort(steps, steps + m * lost)))
        for m in (0, 1)
    ]
    state = RunState(steps=steps, replicas=dict.fromkeys((0, 1), ReplicaProgress()))
    assert slow_down(state, RunConfig(options=Options(), machines=2), training).of(1).speed == speed
