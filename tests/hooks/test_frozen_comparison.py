"""Machines accept one frozen model in any floating-point type, and no other model."""

from itertools import combinations

import pytest
import torch
from torch import nn
from torch.testing._internal.two_tensor import TwoTensor

from stretto.hooks.script.model import frozen as script
from stretto.hooks.script.model.modules import Modules
from stretto.hooks.shared.checksum import checksum
from stretto.joined.protocol import frozen

TYPES = [torch.float16, torch.bfloat16, torch.float32]


def weights(size=5000, seed=0):
    return torch.randn(size, generator=torch.Generator().manual_seed(seed))


def describe(*tensors):
    model = nn.ModuleDict({"base": nn.ParameterList(nn.Parameter(x, requires_grad=False) for x in tensors)})
    modules = Modules()
    for module in model.modules():
        modules.add(module)
    modules.survey_buffers()
    found = script.FrozenWeights(modules.name_parameters())
    return frozen.pack([found.digest(())])


@pytest.mark.parametrize("saved", TYPES, ids=str)
def test_a_model_is_the_same_in_each_type_and_after_a_conversion_to_float32(saved):
    model = [(weights(size, size) * scale).to(saved) for size in (1, 3, 5000) for scale in (0, 1e-8, 1e-5, 0.02, 900)]
    loaded = [describe(*(x.to(first).to(then) for x in model)) for first in TYPES for then in (first, torch.float32)]
    assert {frozen.find_difference(*pair) for pair in combinations(loaded, 2)} == {None}


@pytest.mark.parametrize("dtype", TYPES, ids=str)
@pytest.mark.parametrize("edit", [torch.neg, lambda x: x.flip(0), lambda x: x + 0.01 * weights(seed=1)])
def test_another_model_is_refused_with_the_name_of_the_tensor(dtype, edit):
    own, other = describe(weights(9), weights().bfloat16()), describe(weights(9), edit(weights()).to(dtype))
    assert "ModuleDict.base.1 of the former" in frozen.find_difference(own, other)


@pytest.mark.parametrize("value", [0.5, torch.nan])
def test_in_the_same_type_one_other_element_is_found(value):
    edited = weights()
    edited[17] = value
    assert frozen.find_difference(describe(weights()), describe(edited))


def test_a_further_tensor_counts_but_the_order_does_not():
    x, y = weights(), weights(9)
    assert frozen.find_difference(describe(x, y), describe(y, x)) is None
    assert "base.1 of the latter" in frozen.find_difference(describe(x), describe(x, y))


def test_very_many_tensors_are_still_compared(monkeypatch):
    monkeypatch.setattr(frozen, "_MAX_TENSORS", 1)
    x, y = weights(), weights(9)
    assert frozen.find_difference(describe(x, y), describe(y, x)) is None
    assert "one of 2 tensors" in frozen.find_difference(describe(x, y), describe(x, -y))


def test_a_subclass_is_compared_by_its_inner_tensors():
    x, y = (TwoTensor(weights(), weights(seed=seed)) for seed in (1, 2))
    assert checksum(x) == checksum(x.clone()) != checksum(y)
    assert "base.0.b " in frozen.find_difference(describe(x), describe(y))


def test_a_tensor_that_cannot_be_read_is_named_and_left_out(monkeypatch):
    class Opaque(torch.Tensor):
        def reshape(self, *_):
            raise NotImplementedError

    said = []
    monkeypatch.setattr("stretto.core.logging.logger.warning", said.append)
    assert describe(weights(), weights(9).as_subclass(Opaque)) == describe(weights())
    assert "ModuleDict.base.1 (NotImplementedError)" in said[0]


@pytest.mark.parametrize("dtype", TYPES, ids=str)
def test_a_computed_tensor_may_differ_in_its_last_bits_but_not_in_a_row(dtype):
    table = weights(128_000).view(2000, 64)
    computed, drawn = table + 1e-5 * weights(128_000, 1).view_as(table), torch.cat([table[:-1], weights(64, 1)[None]])
    own = describe(table.to(dtype))
    assert frozen.find_difference(own, describe(computed.to(dtype))) is None
    assert frozen.find_difference(own, describe(drawn.to(dtype)))
