"""How the shares of the data are chosen, and kept for a resume."""

from unittest.mock import Mock

import pytest
import torch

from stretto.errors import UsageError
from stretto.hooks.messages.data import DataState, Reading
from stretto.hooks.settings import Options
from stretto.hooks.shared.recipes import Recipe
from stretto.joined.launch import Launch
from stretto.joined.machine import speeds
from stretto.joined.machine.host import ThisHost
from stretto.joined.protocol import frozen, start
from stretto.joined.protocol.divisions.assigning import Assigner
from stretto.joined.protocol.divisions.paces import set_paces
from stretto.joined.protocol.plan import plan_round
from stretto.joined.protocol.replicas import ReplicaProgress
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.shares import Speed
from stretto.joined.protocol.status import Participant, Report


def config(*shares):
    return RunConfig(options=Options(), machines=len(shares), shares=shares, stages=[[]])


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Return one of two machines. Its nvidia-smi lists four GPUs."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("STRETTO_STATE", str(tmp_path))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 0)
    monkeypatch.setattr(speeds, "_ask", lambda *_: "".join(f"GPU {n}: A100\n" for n in range(4)))
    return lambda label, line="train", **options: ThisHost(
        Launch(command=(*line.split(),), **options), None, label, 2, None, None
    )


@pytest.fixture
def begin(monkeypatch):
    """Return the shares of each start of the commands, and the printed lines."""

    def run(*found, resumes=False, **options):
        def gather(_, own, kind):
            return {m: (own[0], speed) if isinstance(own, tuple) else own for m, speed in enumerate(found)}

        monkeypatch.setattr(start, "gather", gather)
        weights, said = Mock(config=RunConfig(options=Options(**options), machines=len(found))), []
        weights.publish = lambda new: setattr(weights, "config", new)
        (starting := start.Start(Mock(now=float), None, weights, said.append)).agree()
        report = Report(steps=2, has_loaded_state=resumes, data=DataState(is_divided=True), frozen=frozen.pack([]))
        shares = [weights.config.shares]
        while len(shares) < 3 and not starting.check([], [Participant(0, 2, report)], None):
            shares.append(weights.config.shares)
        return shares, "\n".join(map(str, said))

    return run


@pytest.mark.parametrize(
    ("found", "options", "shares"),
    [
        ([Speed(gpus=4), Speed(gpus=1)], {}, (4, 1)),
        ([Speed(gpus=4, flops=2), Speed(gpus=1, flops=1)], {}, (2, 1)),
        ([Speed(flops=1.1), Speed(flops=1)], {}, ()),
        ([Speed(gpus=4), Speed()], {}, ()),
        ([Speed(gpus=4), Speed(gpus=1, given=1.5)], {}, (2, 3)),
        ([Speed(gpus=4), Speed(gpus=1)], {"data": "own"}, ()),
        ([Speed(gpus=4), Speed(gpus=1)], {"strategy": "diloco"}, ()),
    ],
)
def test_the_best_source_that_all_machines_have_decides(begin, found, options, shares):
    assert begin(*found, **options)[0] == [shares]


@pytest.mark.parametrize(
    ("line", "count"),
    [
        ("train", 1),
        ("torchrun --nproc_per_node gpu", 4),
        ("torchrun --nproc-per-node=2", 2),
        ("env CUDA_VISIBLE_DEVICES=3 torchrun --nproc-per-node=auto", 1),
    ],
)
def test_only_the_gpus_of_the_command_count(host, line, count):
    assert host(0, line).find_speed().gpus == count


@pytest.mark.parametrize("program", ["python", "torchrun"])
def test_the_python_of_the_command_measures_the_gpus_of_the_command(tmp_path, program):
    for name in ("python", "torchrun"):
        (tmp_path / name).write_text('#!/bin/sh\necho "a banner"; echo "FLOPS $CUDA_VISIBLE_DEVICES$3"')
        (tmp_path / name).chmod(0o755)
    launch = Launch(command=("sh", "-c", f"CUDA_VISIBLE_DEVICES=7 {tmp_path / program} train.py"))
    assert speeds._measure_gpus(launch, 1) == 71


def test_the_last_run_counts_until_a_machine_has_other_gpus(host, begin):
    for machine, speed in enumerate([1.0, 3.0]):
        host(machine).keep_speed(machine, config(8, 7), speed)
    for line, shares in ("train", (1, 3)), ("train --resume", (8, 7)), ("train --num_gpus 4", (1, 4)):
        assert begin(host(0).find_speed(), host(1, line).find_speed())[0] == [shares]


@pytest.mark.parametrize("survivor", [0, 1])
def test_a_resume_keeps_its_shares_if_one_machine_knows_them(host, begin, survivor, monkeypatch):
    monkeypatch.setattr("stretto.joined.machine.host.RunningScript", Mock())
    host(survivor).start_script(survivor, config(3, 1), Mock())  # as a replacement does
    found = [host(machine).find_speed() for machine in (0, 1)]
    assert begin(*found, resumes=True)[0] == [(), (3, 1)]
    assert begin(*reversed(found), resumes=True)[0] == [(), (1, 3)]
    with pytest.raises(UsageError, match="were 3 : 1; leave --share out"):
        begin(*(host(machine, shares=(2, 1)).find_speed() for machine in (0, 1)), resumes=True)


def test_a_resume_with_unknown_shares_gets_equal_or_given_ones(begin):
    shares, said = begin(Speed(gpus=4), Speed(gpus=1), resumes=True)
    assert shares == [(4, 1), ()] and "give those with --share" in said
    assert begin(Speed(given=4), Speed(), resumes=True)[0] == [(4, 1)]


def test_a_script_that_restarts_in_an_earlier_phase_keeps_its_pace():
    def script(machine, samples, steps):
        reading = Reading(loader=f"loader {machine + 1} (list of {samples} samples)")
        data = DataState(is_divided=True, steps_per_epoch=steps, reading=reading)
        return Participant(machine, 2, Report(steps=2, is_first=machine == 1, data=data))

    paces = [set_paces(RunState(), [script(0, 800, 100), script(1, size, 25)]).of(1).pace for size in (200, 800)]
    assert paces == [1, 0.25]


def test_a_small_share_and_fewer_steps_lower_the_weight_only_once():
    state = RunState(round=5, replicas={0: ReplicaProgress(round=5), 1: ReplicaProgress(round=5, speed=0.25)})
    both = [Participant(0, 16, Report(steps=16)), Participant(1, 4, Report(steps=4))]
    assert plan_round(state, config(4, 1), both, {}).weights == {0: 4, 1: 1}


ACCUMULATING = Recipe(micro_batches=2, is_known=True)


@pytest.mark.parametrize(
    ("recipe", "state", "active", "scripts", "expected"),
    [
        (ACCUMULATING, RunState(), {0, 1}, [(1, 0, True), (1, 2, True)], 0),
        (Recipe(micro_batches=2), RunState(), {0, 1}, [(1, 0, True), (1, 2, True)], 4),
        (Recipe(has_other_micro_batches=True), RunState(), {0, 1}, [(1, 1, True), (1, 3, True)], 5),
        (Recipe(), RunState(), {0, 1}, [(1, 1, True), (1, 3, True)], 0),
        (ACCUMULATING, RunState(round=3), set(), [(7, 2, True), (7, 2, True)], 10),
        (ACCUMULATING, RunState(round=3), set(), [(7, 0, True), (5, 4, True)], 10),
        (ACCUMULATING, RunState(round=3), set(), [(7, 0, True), (7, 4, False)], 7),
        (ACCUMULATING, RunState(round=3), {0}, [(7, 2, False), (7, 2, True)], 0),
        (Recipe(is_known=True), RunState(round=3), set(), [(7, 0, True), (7, 2, True)], 0),
    ],
)
def test_batches_stay_whole_as_far_as_a_new_script_has_read(recipe, state, active, scripts, expected):
    """Each script has its step, the steps that it has read ahead, and whether it is new. Only the first is ready."""
    found = [
        Participant(machine, step, Report(steps=1, is_first=is_new, data=DataState(recipe=recipe, read_ahead=ahead)))
        for machine, (step, ahead, is_new) in enumerate(scripts)
    ]
    assert Assigner(config(1, 1), state, found, found[:1], active, is_synchronous=True).find_whole_until() == expected
