"""The exchanged tensors of a model as one vector."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from stretto.errors import Disagreement, UsageError
from stretto.federated.hints import inform_once, warn_once
from stretto.federated.layout import FlatModel


def network() -> nn.Sequential:
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))


def test_writing_what_was_read_changes_nothing() -> None:
    model = network()
    model(torch.randn(8, 3))
    before = {name: x.clone() for name, x in model.state_dict().items()}
    flat = FlatModel(model)
    flat.write(flat.read())
    assert all(torch.allclose(x, before[name], atol=1e-6) for name, x in model.state_dict().items())


def test_a_state_dict_of_the_vector_loads_into_plain_pytorch() -> None:
    model, other = network(), network()
    model(torch.randn(8, 3))
    flat = FlatModel(model)
    other.load_state_dict(flat.layout.to_state_dict(flat.read()))
    x = torch.randn(5, 3)
    assert torch.allclose(model.eval()(x), other.eval()(x), atol=1e-6)


def test_layers_with_common_weights_are_sent_once_and_loaded_under_both_names() -> None:
    model = nn.Sequential(nn.Linear(3, 3, bias=False), nn.Linear(3, 3, bias=False))
    model[1].weight = model[0].weight
    flat = FlatModel(model)
    assert flat.layout.numel == 9
    assert set(flat.layout.to_state_dict(flat.read())) == {"0.weight", "1.weight"}


def test_masks_and_counters_are_left_alone() -> None:
    model = nn.Linear(2, 2)
    model.register_buffer("mask", torch.tensor([0.0, float("-inf")]))
    model.register_buffer("count", torch.tensor(7))
    flat = FlatModel(model)
    flat.write(flat.read() + 1)
    assert model.mask.tolist() == [0, float("-inf")] and model.count == 7


def test_local_layers_are_not_exchanged() -> None:
    flat = FlatModel(network(), "1.*, 2.bias")
    assert [entry.names[0] for entry in flat.layout.parameters] == ["0.weight", "0.bias", "2.weight"]
    assert not flat.layout.buffers and "1.running_mean" in flat.own
    with pytest.raises(UsageError, match=r"local='head.\*' matches no tensor"):
        FlatModel(network(), "head.*")


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda model: model.double(), r"0\.bias \(float32 \[4\]\)"),
        (lambda model: model.append(nn.Linear(2, 2)), r"3\.bias \(float32 \[2\]\)"),
        (lambda model: model[2].requires_grad_(False), r"2\.bias"),
    ],
)
def test_another_model_is_refused_with_the_tensors_that_differ(change: object, message: str) -> None:
    other = network()
    change(other)  # type: ignore[operator]
    with pytest.raises(Disagreement, match=message):
        FlatModel(network()).layout.check_equal(FlatModel(other).layout)


def test_frozen_layers_with_other_values_are_refused() -> None:
    models = [network(), network()]
    for model in models:
        model[0].requires_grad_(False)
    with pytest.raises(Disagreement, match="not trained differ"):
        FlatModel(models[0]).layout.check_equal(FlatModel(models[1]).layout)


def resnet() -> nn.Module:
    block = nn.ModuleDict(
        {"bn1": nn.BatchNorm2d(2), "downsample": nn.Sequential(nn.Conv2d(2, 2, 1), nn.BatchNorm2d(2))}
    )
    return nn.ModuleDict({"conv1": nn.Conv2d(2, 2, 1), "bn1": nn.BatchNorm2d(2), "layer2": nn.Sequential(block)})


def test_local_layers_can_be_named_by_type_and_are_logged(capsys: pytest.CaptureFixture[str]) -> None:
    inform_once.cache_clear()
    layout = FlatModel(resnet(), "type:BatchNorm").layout
    assert {name.rpartition(".")[0] for name in layout.places()} == {"conv1", "layer2.0.downsample.0"}
    assert "on each client: ['bn1', 'layer2.0.bn1', 'layer2.0.downsample.1']\n" in capsys.readouterr().err
    with pytest.raises(UsageError, match="its layers have the types BatchNorm2d, Conv2d"):
        FlatModel(resnet(), "type:GroupNorm")


def test_a_pattern_that_misses_some_batch_norms_is_warned_of(capsys: pytest.CaptureFixture[str]) -> None:
    warn_once.cache_clear()
    FlatModel(resnet(), "*.bn*")
    assert "sends bn1, layer2.0.downsample.1 to the server" in capsys.readouterr().err
