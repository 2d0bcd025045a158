"""What a script that catches up takes from the leader's callbacks and schedulers. No process starts."""

import math
import os
from collections import defaultdict, deque
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch.optim.lr_scheduler import CosineAnnealingLR, ExponentialLR, LambdaLR, SequentialLR

from stretto.hooks.messages.leader import TrainingHistory
from stretto.hooks.script.history.attribute_values import read_value, write_value
from stretto.hooks.script.history.callback_files import CallbackFiles
from stretto.hooks.script.history.callback_states import Callback, CallbackStates
from stretto.hooks.script.history.own_state import OwnState
from stretto.hooks.script.history.schedule_states import ScheduleStates
from stretto.hooks.step.divisions import DIVISIONS


@pytest.mark.parametrize(
    "value",
    [
        {1: (None, True, -math.inf), "a/b": {Path("c")}},
        deque([np.float32(0.5), np.arange(3)], maxlen=3),
        defaultdict(list, loss=[torch.tensor(1.5, dtype=torch.bfloat16), torch.empty(0, 2)]),
    ],
    ids=["plain", "numpy", "tensors"],
)
def test_a_value_arrives_with_its_types(value):
    assert repr(read_value(write_value(value).text)) == repr(value)


def watch(**attributes):
    callback, states = SimpleNamespace(**attributes), CallbackStates()
    states.watch([Callback(callback)], ())
    return callback, states


def test_only_what_either_training_has_changed_is_copied():
    losses = []
    leader, leading = watch(name="zero", best=9, wait=0, losses=[], model=torch.nn.ReLU())
    callback, states = watch(name="one", best=9, wait=0, losses=losses, model=torch.nn.ReLU())
    vars(leader).update(best=1, losses=[1], path="/zero/best.pt")
    callback.wait = 3
    assert states.adopt(leading.describe(["/zero"]), ["/one"]) == []
    assert (callback.name, callback.best, callback.wait, callback.path, losses) == ("one", 1, 0, "/one/best.pt", [1])


def test_a_best_metric_is_not_copied_without_its_weights():
    (leader, leading), (callback, states) = (watch(best=9, weights={"w": torch.zeros(9999)}) for _ in range(2))
    leader.best = 1
    leader.weights["w"].add_(1)
    assert states.adopt(leading.describe(()), ()) == ["SimpleNamespace.weights"] and callback.best == 9


class Script:
    def __init__(self, make_scheduler):
        self.optimizer = torch.optim.SGD([torch.zeros(1)], 1.0)
        self.group = self.optimizer.param_groups[0]
        self.controller = SimpleNamespace(
            training=SimpleNamespace(is_alone=False, machine=0),
            division=DIVISIONS["batches"],
            counter=SimpleNamespace(global_step=0, is_step_complete=True),
            syncs=SimpleNamespace(is_due=True),
        )
        schedules = ScheduleStates({self.optimizer: 0})
        schedules.add_optimizer(self.optimizer)
        self.scheduler = make_scheduler(self.optimizer)
        schedules.add_scheduler(self.scheduler)
        self.verdict = Mock()
        self.state = OwnState(self.controller, schedules, lambda: None, None, self.verdict, shuffle=Mock(describe=str))
        self.histories = {}

    def train(self, steps):
        for _ in range(steps):
            self.optimizer.step()
            self.controller.counter.global_step += 1
            self.state.after_step()
            self._describe(is_in_step=True)
            self.scheduler.step()
            self.state.before_save()
            self._describe(is_in_step=False)

    def _describe(self, is_in_step):
        step, own = self.controller.counter.global_step, self.state.describe(is_in_step=is_in_step)
        self.histories[step, is_in_step] = TrainingHistory(training=0, global_step=step, state="", own=own)


@pytest.mark.parametrize("is_in_step", [True, False])
def test_a_scheduler_goes_on_from_the_place_of_the_leaders_sync_point(is_in_step):
    leader, script = (Script(lambda optimizer: ExponentialLR(optimizer, 0.5)) for _ in range(2))
    leader.train(2)
    leader.group["lr"] /= 30
    leader.train(4)
    script.state.receive(leader.histories[4, is_in_step])
    script.train(6)
    assert (
        script.group["lr"] == leader.group["lr"] and script.scheduler.last_epoch == 6 and not script.verdict.fail.called
    )


def test_a_history_that_comes_late_sets_no_scheduler_back():
    def warm_up(optimizer):
        return SequentialLR(optimizer, [LambdaLR(optimizer, lambda _: 0.1), ExponentialLR(optimizer, 0.5)], [2])

    leader, script = Script(warm_up), Script(warm_up)
    leader.train(6)
    script.train(5)
    script.state.receive(leader.histories[4, True])
    script.train(1)
    assert script.group["lr"] == leader.group["lr"] and script.verdict.fail.call_count == 1


def test_a_resume_keeps_the_longer_schedule_that_the_user_has_chosen():
    leader, script = Script(lambda one: CosineAnnealingLR(one, 5)), Script(lambda one: CosineAnnealingLR(one, 50))
    leader.train(2)
    script.state.receive(leader.histories[2, True])
    script.train(3)
    assert script.scheduler.T_max == 50


@pytest.fixture
def files(monkeypatch, tmp_path):
    """Has saved ``best.pt``. An audit hook cannot be removed, so the tests raise the events themselves."""
    monkeypatch.setattr("stretto.hooks.intercept.dispatch.Point.set", lambda *_: None)
    files = CallbackFiles(0)
    with files.recording():
        files._on_event("open", (tmp_path / "best.pt", "w", os.O_TRUNC))
        (tmp_path / "best.pt").write_text("step 8")
    return files


@pytest.mark.parametrize(("seconds", "at_first"), [(-9, ["best.pt"]), (9, [])], ids=["earlier", "later"])
def test_a_later_version_of_a_file_is_lacking_only_at_the_end(files, tmp_path, seconds, at_first):
    [file] = files.describe([str(tmp_path)], ())
    (tmp_path / "best.pt").write_text("step 9")
    os.utime(tmp_path / "best.pt", ns=(0, file.modified + seconds * 10**9))
    files.expect([file], [str(tmp_path)])
    assert files.find_lacking(accepts_later=True) == at_first and files.find_lacking(accepts_later=False) == ["best.pt"]


def test_a_resumed_callback_can_delete_its_former_best_model_again(files, tmp_path):
    saved = files.describe([str(tmp_path)], ())
    os.remove(tmp_path / "best.pt")
    files.expect(saved, [str(tmp_path)])
    with files.recording():
        files._on_event("os.remove", (tmp_path / "best.pt", -1))
        os.remove(tmp_path / "best.pt")
    assert not files.find_lacking(accepts_later=False)


def test_a_fetched_file_that_a_fast_forwarding_callback_deletes_is_put_back(files, tmp_path):
    saved = files.describe([str(tmp_path)], ())
    files.protect(saved, [str(tmp_path)])
    with files.recording(counts=False):
        files._on_event("os.remove", (tmp_path / "best.pt", -1))
        os.remove(tmp_path / "best.pt")
    files.expect(saved, [str(tmp_path)])
    assert (tmp_path / "best.pt").read_text() == "step 8" and not list(tmp_path.glob(".stretto-*"))
