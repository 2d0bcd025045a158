"""The tools for the calls of a model, and the two features that record calls with them."""

import gc
from collections import deque, namedtuple
from contextlib import nullcontext
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
import torch
from support.divided_data import patches_are_undone
from torch import nn

from stretto.hooks.accumulation.forward_state import ForwardState
from stretto.hooks.accumulation.micro_batch import MicroBatch, MicroBatchPlace
from stretto.hooks.calls.call import Call, RecordedCall
from stretto.hooks.calls.effects import find_changes, read_effects
from stretto.hooks.calls.forward_pass import Sizes
from stretto.hooks.calls.outputs import Outputs
from stretto.hooks.calls.recording import Recording
from stretto.hooks.calls.trees import leaves, map_leaves
from stretto.hooks.shared.errors import UsageError
from stretto.hooks.shared.shortcut_use import Shortcuts
from stretto.hooks.turns.outputs import TurnOutputs

Pair = namedtuple("Pair", "first second")


@dataclass
class Box:
    content: object


def call_of(module, *args):
    return Call(nn.Module.__call__, args, {}, module)


def test_an_idle_turn_gets_no_output_of_another_temporary_module():
    net = nn.Sequential(nn.Linear(4, 5), nn.Linear(5, 6), nn.Linear(6, 7))
    x = torch.ones(2, 4)
    outputs = TurnOutputs(SimpleNamespace(keeps_orders=False), lambda: None)

    def find_width(method, layers):
        part = net[:layers]
        return method(part, call_of(part, x)).shape[1]

    for _ in range(50):
        outputs.forget()
        assert [find_width(outputs.record, layers) for layers in (1, 2, 3)] == [5, 6, 7]
        outputs.begin_idle_step()
        assert [find_width(outputs.repeat, layers) for layers in (3, 2, 1)] == [7, 6, 5]


def test_a_mapped_tree_keeps_its_containers_and_the_order_of_its_leaves():
    tree = {"a": Pair(1, [2]), "b": Box((3,))}
    assert map_leaves(str, tree) == {"a": Pair("1", ["2"]), "b": Box(("3",))}
    assert leaves(tree) == [1, 2, 3]


def test_the_signature_of_a_call_ignores_sizes_but_not_its_model_or_mode():
    model = nn.Linear(2, 2)
    signature = call_of(model, torch.ones(3, 2)).find_signature()
    assert signature == call_of(model, torch.zeros(5, 2)).find_signature()
    assert signature != call_of(nn.Linear(2, 2), torch.ones(3, 2)).find_signature()
    assert signature != call_of(model.eval(), torch.ones(3, 2)).find_signature()


def test_outputs_are_predicted_only_between_the_sizes_that_were_seen():
    first, second = (Outputs([size], {"x": torch.ones(size - 1, 3), "cache": None}, torch.sum) for size in (4, 8))
    first.learn(second)
    assert first.form == second.form and first.fill(["new"]) == {"x": "new", "cache": None}
    assert [first.rules.predict([size]) for size in (6, 9)] == [[(5, 3)], [None]]


def test_a_recorded_call_has_its_own_modes_and_lets_its_model_die():
    model = nn.Linear(2, 2)
    with torch.autocast("cpu", torch.bfloat16):
        recorded = RecordedCall(call_of(model, torch.ones(2)), lambda _: "x")
    with torch.no_grad():
        [result] = recorded.make({"x": torch.ones(5, 2)}.get)
    assert (result.shape, result.dtype, result.requires_grad) == ((5, 2), torch.bfloat16, True)
    del model
    gc.collect()
    with pytest.raises(UsageError, match="deleted its Linear"):
        recorded.make(str)


@pytest.mark.parametrize(
    ("state", "change"),
    [
        ({"calls": 0}, lambda x: x.update(calls=1)),
        (torch.zeros(2), lambda x: x.data.add_(1)),
        (deque([1], maxlen=1), lambda x: x.append(2)),
        ([[[[[0] * 10_000]]]], lambda x: x[0][0][0][0].__setitem__(-1, 1)),
        ([Box([])], lambda x: x[0].content.append(1)),
        (torch.Generator(), lambda x: torch.rand(1, generator=x)),
    ],
)
def test_a_changed_attribute_is_a_side_effect_but_the_statistics_of_batch_norm_are_not(state, change):
    model = nn.Sequential(nn.BatchNorm1d(2))
    model.state = state
    call = call_of(model, torch.randn(3, 2))
    before = read_effects(call)
    call.make()
    change(state)
    assert find_changes(before, read_effects(call)) == [("Sequential.state", id(model))]


def test_the_recording_of_a_slice_computes_the_loss_of_a_whole_batch():
    model, whole = nn.Linear(3, 1), torch.randn(8, 3)
    with patches_are_undone():
        recording = Recording([x := whole[:4]])
        forward = recording.find_pass(model(x).square().sum() / len(x))
        recording.close()
        torch.testing.assert_close(forward.run([whole], follows=Sizes.ALL), model(whole).square().mean())


def test_the_recording_has_room_for_the_loss_after_zero_grad_of_thousands_of_tensors():
    weights = [nn.Parameter(torch.ones(1)) for _ in range(3000)]
    optimizer = torch.optim.SGD(weights)
    for p in weights:
        p.grad = torch.ones(1)
    with patches_are_undone():
        recording = Recording([x := torch.ones(4)])
        try:
            optimizer.zero_grad()
            forward = recording.find_pass((x * weights[0]).sum())
        finally:
            recording.close()
        assert forward.run([2 * x], follows=Sizes.NONE) == 8


def test_a_deferred_micro_batch_is_computed_only_when_the_script_reads_it():
    model, state, computed = nn.Linear(3, 1), ForwardState(nullcontext, Shortcuts(), print), []
    model.register_forward_pre_hook(lambda *_: computed.append(1))
    for x in torch.randn(9, 4, 3):
        batch = MicroBatch(state, MicroBatchPlace(0, 0, is_foreign=True, is_compared=False), is_deferred=True)
        output = batch.on_call(call_of(model, x))
        batch.on_backward(output.mean(), is_skipped=True)
    assert len(computed) == 3
    assert output.tolist() == model.forward(x).tolist() and len(computed) == 4
