"""Which buffers and moving averages a rank offers, and whose are taken."""

import gc
import weakref

import pytest
import torch
from torch import nn

from stretto.hooks.messages.rounds import StateTensor
from stretto.hooks.script.model.changed_buffers import ChangedBuffers
from stretto.hooks.script.model.modules import Modules
from stretto.hooks.script.model.tensors import TrainedTensors
from stretto.joined.protocol.replicas import ReplicaProgress
from stretto.joined.protocol.state_transfer import plan_buffer_buckets


def follow(*layers, trained=()):
    modules, tensors = Modules(), TrainedTensors()
    for layer in layers:
        modules.add(layer)
    modules.survey(begins_training=False)
    tensors.before_step("0.0", [{"params": list(trained)}])
    return ChangedBuffers(modules, tensors)


@pytest.mark.parametrize("other", [ReplicaProgress(missed=30), ReplicaProgress(dropped=2)], ids=["missed", "dropped"])
def test_the_average_of_a_script_that_has_had_other_weights_is_in_no_mean(other):
    offers = {label: [StateTensor("average", "torch.float32", 4, label, is_averaged=True)] for label in range(3)}
    [bucket] = plan_buffer_buckets(offers, {0: ReplicaProgress(), 1: other, 2: ReplicaProgress()})
    assert bucket.sources == (0, 2)


def test_names_do_not_depend_on_which_layers_are_trained_so_far():
    layer, average = nn.Linear(2, 2), nn.Linear(2, 2)
    ahead, behind = follow(layer, average, trained=layer.parameters()), follow(layer, average)
    average.weight.data += 1
    assert ahead.describe([]) == behind.describe([]) != []


def test_a_lazy_layer_may_stay_unused():
    layer = nn.LazyBatchNorm1d()
    assert follow(layer).describe([]) == []


def test_healed_statistics_are_neutral_and_are_not_offered():
    norm = nn.BatchNorm1d(1)
    changed_buffers = follow(norm)
    norm(torch.full((2, 1), torch.nan))
    changed_buffers.heal([])
    assert (norm.running_mean, norm.running_var) == (0, 1)
    norm(torch.ones(2, 1))
    assert [x.dtype for x in changed_buffers.describe([])] == ["torch.int64"]


def test_a_quantized_layer_whose_weight_names_it_can_be_dropped():
    layer = nn.Linear(2, 2).requires_grad_(False)
    layer.weight.module = layer
    changed_buffers, living = follow(layer), weakref.ref(layer)
    del layer
    gc.collect()
    assert living() is None and changed_buffers.describe([]) == []
