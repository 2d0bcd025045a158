"""Another machine's forward passes wait, also those of a frozen module, and are the same when they are made later."""

import copy
import pickle
import weakref
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from support.divided_data import patches_are_undone
from torch import nn

from stretto.hooks.accumulation.forward_passes import ForwardPasses
from stretto.hooks.accumulation.forward_state import ForwardState
from stretto.hooks.accumulation.frozen.calls import FrozenCalls
from stretto.hooks.accumulation.micro_batch import MicroBatchPlace
from stretto.hooks.accumulation.takeover import Rehearsal
from stretto.hooks.shared.errors import UsageError
from stretto.hooks.shared.shortcut_use import Shortcuts

X = torch.linspace(-1, 1, 12).view(4, 3)


class Slimmable(nn.Linear):
    width = 3

    def __init__(self):
        super().__init__(3, 3)
        self.config = SimpleNamespace(factor=1, calls=0.0)  # (an integer would count as a side effect)

    def forward(self, x):
        self.config.calls += 1
        return super().forward(x) * (torch.arange(3) < self.width) * self.config.factor


class Loop:
    """The machine that computes the second of two micro-batches."""

    def __init__(self):
        self.said, self.number, self.rehearsal = [], 0, Rehearsal()
        self.model, self.teacher = Slimmable(), Slimmable()
        state = ForwardState(nullcontext, Shortcuts(), self.said.append)
        self.frozen = FrozenCalls(state, lambda: not self.number, self.said.append)
        self.forwards = ForwardPasses(state, self.place, self.frozen)
        self.forwards.install()

    def place(self):
        return MicroBatchPlace(self.number, 0, not self.number, False, self.rehearsal.is_due)

    def train(self, find_loss, steps=16):
        """Return the other machine's last pass."""
        for _ in range(steps):
            passes = []
            for self.number in range(2):
                loss = find_loss()
                self.frozen.after_forward()
                passes.append(self.forwards.on_backward(loss, is_skipped=not self.number).take_recorded())
            self.rehearsal.on_step(passes)
            self.forwards.before_update()
            self.frozen.before_update()
        self.number = 0
        return passes[0]

    def distill(self):
        with torch.no_grad():
            targets = self.teacher(X)
        return F.mse_loss(self.model(X), targets)


@pytest.fixture
def loop():
    torch.manual_seed(0)
    with patches_are_undone():
        yield Loop()


def test_a_takeover_has_the_attributes_of_its_own_micro_batch_and_leaves_the_present_ones(loop):
    def find_loss():
        loop.model.width = 3 - loop.number
        return loop.model(X).sum()

    expected = loop.model.forward(X).sum()
    lost = loop.train(find_loss)
    assert loop.rehearsal.has_succeeded and lost.prepare() and lost.repeat() == expected and loop.model.width == 2


def test_a_late_computation_has_the_attributes_of_its_call(loop):
    loop.train(loop.distill)
    expected, output = loop.model.forward(X), loop.model(X)
    loop.model.width = 1
    assert output.tolist() == expected.tolist()


def test_a_switch_in_a_config_object_fails_the_rehearsal(loop):
    def find_loss():
        loop.model.config.factor = 1 + loop.number
        return loop.model(X).sum()

    loop.train(find_loss)
    assert not loop.rehearsal.has_succeeded


def test_a_rehearsal_leaves_the_statistics_of_batch_norm(loop):
    norm = nn.BatchNorm1d(3)
    loop.train(lambda: norm(X).square().sum(), 1)
    assert loop.rehearsal.has_succeeded and norm.num_batches_tracked == 2


@pytest.mark.parametrize("method", ["__call__", "update"])
@pytest.mark.slow
def test_a_metric_neither_prevents_a_takeover_nor_counts_it(loop, method):
    metric = pytest.importorskip("torchmetrics").Accuracy("multiclass", num_classes=3)

    def find_loss():
        getattr(metric, method)(output := loop.model(X), X.argmax(1))
        return output.sum()

    lost = loop.train(find_loss)
    assert loop.rehearsal.has_succeeded and lost.prepare() and lost.repeat() == loop.model.forward(X).sum()
    assert metric.update_count == 32


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
def test_a_frozen_encoder_runs_for_a_foreign_micro_batch_only_in_a_takeover(loop, mode):
    def find_loss(encode=loop.teacher, model=loop.model):
        with mode():
            features = encode(x := X.clone())
            features /= features.norm(dim=1, keepdim=True)
            x.zero_()
        return model(features.clone()).sum() / len(features)

    loop.train(find_loss)
    loop.teacher.config.calls = loop.model.config.calls = 0.0
    lost = loop.train(find_loss, 5)
    assert loop.teacher.config.calls == loop.model.config.calls == 5 and not loop.said
    assert lost.prepare() and lost.repeat() == find_loss(loop.teacher.forward, loop.model.forward) and lost.prepare()


@pytest.mark.filterwarnings("ignore:To copy construct")
@pytest.mark.parametrize(
    "read",
    [
        torch.tensor,
        copy.deepcopy,
        lambda x: pickle.loads(pickle.dumps(x)),
        lambda x: x.numpy(),
        torch.unique,
        nn.Parameter,
    ],
)
def test_an_evaluation_gets_the_true_outputs_of_a_deferred_teacher(loop, read):
    loop.train(loop.distill)
    with torch.no_grad():
        expected, output = loop.teacher.forward(-X), loop.teacher(-X)
    loop.teacher.width = 1
    assert type(output) is not torch.Tensor and read(output).tolist() == read(expected).tolist()


def test_an_output_of_overwritten_weights_is_refused_and_keeps_no_teacher_alive(loop):
    loop.train(loop.distill)
    with torch.no_grad():
        output = loop.teacher(X)
    loop.teacher.weight.data.zero_()
    with pytest.raises(UsageError, match="changes or deletes its frozen Slimmable"):
        output.tolist()
    living, loop.teacher = weakref.ref(loop.teacher), None
    assert living() is None


@pytest.mark.parametrize(
    ("layer", "habit", "reason"),
    [
        (nn.Dropout(), lambda *_: None, "draws random numbers"),
        (nn.BatchNorm1d(3), lambda *_: None, "changes its state"),
        (nn.Tanh(), lambda teacher, *_: teacher.weight.data.mul_(0.9), "its weights change"),
        (nn.Tanh(), lambda teacher, number, _: setattr(teacher.config, "factor", number), "returns other values"),
        (nn.Tanh(), lambda teacher, *_: teacher.register_forward_hook(lambda *_: None), "has hooks"),
        (nn.Tanh(), lambda _, __, targets: targets.tolist(), "needs its outputs"),
    ],
)
def test_a_teacher_that_cannot_wait_is_named_and_the_trained_model_still_waits(loop, layer, habit, reason):
    teacher = nn.Sequential(loop.teacher, layer)

    def find_loss():
        output = loop.model(X)
        with torch.no_grad():
            habit(loop.teacher, loop.number, targets := teacher(X))
        return F.mse_loss(output, targets)

    loop.train(find_loss, 20)
    assert len(loop.said) == 1 and reason in loop.said[0]
    assert loop.teacher.config.calls >= 40 and loop.model.config.calls < 25
