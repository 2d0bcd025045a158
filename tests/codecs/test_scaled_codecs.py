"""Codecs that divide matrices by the sizes of their rows and columns."""

import math

import pytest
import torch

from stretto.codecs import Int4, ScaledInt4, ScaledInt8
from stretto.core import ParameterInfo, TensorInfo
from stretto.core.registry import parse
from stretto.errors import DamagedPayload, NonFinite, UsageError

BOTH = pytest.mark.parametrize(("codec", "error"), [(ScaledInt4(), 0.25), (ScaledInt8(), 0.02)], ids=str)


def draw(*shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(0))


def send(codec, x, like=None):
    like = like or TensorInfo.of(x)
    payload, state = codec.encode(x, like, codec.init(like))
    assert payload[0].nbytes == codec.size(like)
    return codec.decode(payload, like, state)[0]


@BOTH
@pytest.mark.parametrize("dim", [0, 1])
def test_small_rows_and_columns_keep_their_precision_beside_large_ones(codec, error, dim):
    x = draw(96, 96) * torch.logspace(-4, 4, 96).unsqueeze(dim)

    def worst(codec):
        return ((send(codec, x) - x).norm(dim=dim) / x.norm(dim=dim)).max()

    assert worst(codec) < min(error, worst(Int4()))


@BOTH
@pytest.mark.parametrize("shape", [(67, 63), (1, 600, 7), (80, 6, 3, 3), (9000, 16), (70, 5000)])
@pytest.mark.parametrize("size", [1e-20, 1e30])
def test_the_error_is_small_for_any_shape_and_size(codec, error, shape, size):
    x = draw(*shape) * size
    assert 0 < (send(codec, x) - x).double().norm() <= min(codec.bound(x), error * x.double().norm())


@pytest.mark.parametrize("shape", [(), (0,), (0, 5), (500,), (1, 500), (63, 65)])
def test_vectors_and_small_matrices_stay_exact(shape):
    assert send(ScaledInt4(), draw(*shape)).equal(draw(*shape))


def test_exactly_the_used_rows_of_a_table_keep_a_gradient():
    x = draw(1100, 4) * torch.logspace(-13, 4, 1100)[:, None] * (draw(1100, 1) > 1)
    assert send(ScaledInt4(), x).any(1).equal(x.any(1))


@pytest.mark.parametrize("value", [math.inf, -math.inf, math.nan])
def test_an_overflow_stays_an_overflow(value):
    x = draw(70, 70)
    x[7, 9] = value
    assert send(ScaledInt4(nonfinite="pass"), x)[7, 9].isnan()
    with pytest.raises(NonFinite):
        send(ScaledInt4(), x)


def test_a_shard_that_begins_and_ends_inside_matrices_is_still_compressed():
    shapes = [(512, 100), (), (512, 100)]
    whole = TensorInfo((102_401,), torch.float32, tuple(ParameterInfo("", shape) for shape in shapes))
    shard = whole.part(10_050, 90_021, 0)
    assert shard.shapes == ((50,), (411, 100), (1,), (388, 100), (20,))
    assert parse("per_layer(rest=scaled_int4)", "codec").size(shard) < shard.numel
    assert ScaledInt4().size(shard) < shard.numel * 4.5 / 8
    assert (send(ScaledInt4(), x := draw(shard.numel), shard) - x).norm() < 0.15 * x.norm()


def test_selected_elements_are_no_matrix():
    with pytest.raises(UsageError, match="no rows and columns"):
        parse("topk(0.01)+scaled_int4", "codec")


def test_a_payload_of_another_length_is_refused():
    with pytest.raises(DamagedPayload):
        ScaledInt4().decode((torch.zeros(9, dtype=torch.uint8),), TensorInfo.of(draw(70, 70)), None)
