"""What every codec guarantees, alone and in common combinations."""

from __future__ import annotations

import json
import math
import subprocess
import sys
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from support.for_each import for_each

from contracts.coding import (
    DTYPES,
    Case,
    alone,
    another,
    bucket,
    cases,
    copied,
    exchange,
    filled,
    norm,
    rounding,
    same,
)
from contracts.parts import all_codecs
from stretto.checkpoint.packing import pack, unpack
from stretto.core import Codec, TensorInfo
from stretto.core.registry import parse
from stretto.errors import DamagedPayload, NonFinite

pytestmark = pytest.mark.slow

CODECS = all_codecs()
each = pytest.mark.parametrize("codec", CODECS, ids=str)
summable = pytest.mark.parametrize("codec", [c for c in CODECS if c.summable], ids=str)
alone_read = pytest.mark.parametrize("codec", [c for c in CODECS if not c.summable], ids=str)
guarded = pytest.mark.parametrize("codec", [c for c in CODECS if str(c) != "identity"], ids=str)
passing = pytest.mark.parametrize(
    "codec",
    [replace(c, nonfinite="pass") for c in CODECS if "nonfinite" in {f.name for f in fields(c)}],
    ids=str,
)


@each
def test_parsing_the_text_of_a_codec_gives_an_equal_codec(codec: Codec) -> None:
    assert parse(str(codec), "codec") == codec
    assert hash(parse(str(codec), "codec")) == hash(codec)


@each
@given(cases())
def test_decoding_restores_shape_and_dtype_and_the_error_is_within_its_bound(codec: Codec, case: Case) -> None:
    (out,) = alone(codec, case.x, case.like).decoded
    assert (out.shape, out.dtype) == (case.x.shape, case.x.dtype)
    lost = norm(out.double() - case.x.double())
    assert lost <= codec.bound(case.x) * (1 + 1e-6) + rounding(case.x)
    if codec.contracts:
        assert lost <= norm(case.x) * (1 + 1e-6) + rounding(case.x)


@each
def test_float64_tensors_are_decoded_with_float32_precision(codec: Codec) -> None:
    like = bucket(torch.float64)
    x = filled(like.shape, "normal", torch.float64, 0)
    (out,) = alone(codec, x, like).decoded
    assert (out.shape, out.dtype) == (x.shape, torch.float64)
    assert norm(out - x) <= codec.bound(x) * (1 + 1e-6) + rounding(x)


@each
@given(cases())
def test_payloads_have_the_declared_size(codec: Codec, case: Case) -> None:
    (sent,) = alone(codec, case.x, case.like).sent
    tensors = [tensor for payload in sent for tensor in payload]
    nbytes = sum(tensor.nbytes for tensor in tensors)
    assert nbytes == codec.size(case.like) or (not codec.exact and nbytes < codec.size(case.like))
    assert case.x.numel() or nbytes == 0
    if codec.summable:
        assert all(tensor.is_floating_point() for tensor in tensors)
    else:
        assert [(tensor.dtype, tensor.ndim) for tensor in tensors] == [(torch.uint8, 1)]


@pytest.mark.sampled(13)
@each
@given(cases(rounds=True))
def test_encoding_modifies_neither_the_tensor_nor_the_state(codec: Codec, case: Case) -> None:
    x, before = case.x.clone(), alone(codec, case.x, case.like).states[0]
    kept = copied(before)
    first = alone(codec, case.x, case.like, before)
    alone(codec, case.x, case.like, first.states[0])
    again = alone(codec, case.x, case.like, before)
    assert same(case.x, x)
    assert same(before, kept)
    assert same(first.sent, again.sent)
    assert same(first.decoded, again.decoded)
    assert same(first.states, again.states)


@pytest.mark.sampled(13)
@each
@given(cases(rounds=True))
def test_a_saved_and_loaded_state_gives_the_same_results(codec: Codec, case: Case) -> None:
    state, loaded = codec.init(case.like), codec.init(case.like)
    for _ in range(3):
        straight, stopped = (alone(codec, case.x, case.like, s) for s in (state, loaded))
        assert same(straight.sent, stopped.sent)
        assert same(straight.decoded, stopped.decoded)
        state, loaded = straight.states[0], saved(stopped.states[0])
        assert same(state, loaded)


def saved(state: Any) -> Any:
    return unpack(pack(state, lambda nbytes: torch.empty(nbytes, dtype=torch.uint8)))


@pytest.mark.sampled(13)
@each
@for_each("dtype", DTYPES)
def test_all_agents_decode_exactly_the_same_values(codec: Codec, dtype: torch.dtype) -> None:
    likes = [bucket(dtype, seed=5, own=own) for own in range(3)]
    xs = [filled(like.shape, "normal", dtype, seed) for seed, like in enumerate(likes)]
    states = [codec.init(like) for like in likes]
    for _ in range(3):
        round_ = exchange(codec, xs, likes, states)
        states = round_.states
        if codec.summable:
            assert all(same(out, round_.decoded[0]) for out in round_.decoded)
        else:
            (payload,) = round_.sent[1]
            assert all(same(codec.decode(payload, likes[i], states[i])[0], round_.decoded[1]) for i in range(3))


@summable
def test_summable_codecs_are_linear(codec: Codec) -> None:
    likes = [bucket(seed=5, own=own) for own in range(3)]
    xs = [filled(like.shape, "normal", torch.float32, seed) for seed, like in enumerate(likes)]
    mean = sum(xs[1:], xs[0]) / len(xs)
    together = exchange(codec, xs, likes, [codec.init(like) for like in likes]).decoded[0]
    at_once = alone(codec, mean, likes[0]).decoded[0]
    assert norm(together - at_once) <= 1e-5 * norm(mean)


@alone_read
@for_each("dtype", DTYPES)
def test_a_float32_tensor_can_be_encoded_for_another_dtype(codec: Codec, dtype: torch.dtype) -> None:
    like = bucket(dtype)
    total = filled(like.shape, "normal", torch.float32, 0)
    (out,) = alone(codec, total, like).decoded
    assert (out.shape, out.dtype) == (like.shape, dtype)
    lost = norm(out.double() - total.double())
    assert lost <= codec.bound(total.to(dtype)) * (1 + 1e-6) + 2 * rounding(total.to(dtype))


DRAWS = 400
SIGMAS = 5.3
"""Limit for 16 nearly normal statistics of 1,000 draws: a correct codec fails with a probability of 1e-6."""


@pytest.mark.sampled(2)
@pytest.mark.parametrize("codec", [c for c in CODECS if c.unbiased], ids=str)
def test_the_expected_value_of_unbiased_codecs_is_the_tensor(codec: Codec) -> None:
    x = filled((600,), "normal", torch.float32, 1)
    like = TensorInfo((600,), torch.float32, seed=11, local_seed=12)
    generator = torch.Generator().manual_seed(2)
    directions = torch.randn(16, 600, generator=generator, dtype=torch.float64)
    directions[0], directions[1], directions[2] = 1, x, x.sign()
    directions[3] = (x.abs() == x.abs().max()).double()
    state, found = codec.init(like), torch.empty(DRAWS, 16, dtype=torch.float64)
    for i in range(DRAWS):
        round_ = alone(codec, x, like, state)
        found[i] = directions @ (round_.decoded[0].double() - x.double())
        state = round_.states[0]
    error = found.std(0) / math.sqrt(DRAWS)
    assert (found.mean(0).abs() <= SIGMAS * error + 1e-6 * directions.norm(dim=1) * norm(x)).all()


@pytest.mark.parametrize("codec", [c for c in CODECS if c.unbiased and str(c) != "identity"], ids=str)
def test_random_codecs_depend_only_on_seeds_and_the_round(codec: Codec) -> None:
    x = filled((600,), "normal", torch.float32, 1)
    like = TensorInfo((600,), torch.float32, seed=1, local_seed=2)
    first = alone(codec, x, like)
    assert not same(first.decoded, alone(codec, x, like, first.states[0]).decoded)
    assert same(first.decoded, alone(codec, x, another(like, 3)).decoded) == codec.summable
    assert not same(first.decoded, alone(codec, x, replace(like, seed=3, local_seed=4)).decoded)


NOT_IDEMPOTENT = {
    "int2": "its levels follow from the mean magnitude, which they are not the mean of",
    "topk(0.1)+int4": "what is rounded to nothing is not among the largest any more",
}
"""Codecs that are not idempotent, with the reason."""


@pytest.mark.parametrize(
    "codec", [c for c in CODECS if c.contracts and not c.unbiased and str(c) not in NOT_IDEMPOTENT], ids=str
)
@for_each("kind", ["normal", "wide", "constant"])
def test_encoding_a_decoded_tensor_again_changes_little(codec: Codec, kind: str) -> None:
    like = bucket()
    once = alone(codec, filled(like.shape, kind, torch.float32, 3), like).decoded[0]
    twice = alone(codec, once, like).decoded[0]
    assert norm(twice - once) <= 1e-5 * norm(once)


@guarded
@for_each("value", [math.nan, math.inf, -math.inf])
@for_each("dtype", DTYPES)
def test_nan_and_infinity_raise_an_error_that_names_the_parameter(
    codec: Codec, value: float, dtype: torch.dtype
) -> None:
    like = bucket(dtype)
    x = filled(like.shape, "normal", dtype, 0)
    x[400] = value
    with pytest.raises(NonFinite, match=r"body\.weight"):
        alone(codec, x, like)


@passing
@for_each("value", [math.nan, math.inf])
@for_each("dtype", DTYPES)
def test_allowed_nan_and_infinity_are_decoded_but_do_not_damage_the_state(
    codec: Codec, value: float, dtype: torch.dtype
) -> None:
    like = bucket(dtype)
    x = filled(like.shape, "normal", dtype, 0)
    spoilt = x.clone()
    spoilt[::2] = value
    bad = alone(codec, spoilt, like)
    assert not bad.decoded[0].isfinite().all()
    assert alone(codec, x, like, bad.states[0]).decoded[0].isfinite().all()


@pytest.mark.sampled(11)
@alone_read
@given(data=st.data())
def test_a_damaged_payload_raises_an_error_or_gives_finite_values(codec: Codec, data: st.DataObject) -> None:
    like = data.draw(st.sampled_from([bucket(), bucket(torch.float16), TensorInfo((9,), torch.bfloat16)]))
    round_ = alone(codec, filled(like.shape, "normal", like.dtype, 1), like)
    ((payload,),) = round_.sent[0]
    damage = data.draw(st.sampled_from(["flipped", "random", "0", "255", "swapped"]))
    match damage:
        case "flipped":
            at = data.draw(st.integers(0, payload.numel() - 1))
            payload[at] ^= 1 << data.draw(st.integers(0, 7))
        case "random":
            generator = torch.Generator().manual_seed(data.draw(st.integers(0, 999)))
            payload.random_(0, 256, generator=generator)
        case "swapped":
            payload = payload.roll(data.draw(st.integers(1, 9)))
        case _:
            payload.fill_(int(damage))
    try:
        out, _ = codec.decode((payload,), like, round_.states[0])
    except DamagedPayload:
        return
    assert (out.shape, out.dtype) == (like.shape, like.dtype)
    assert out.isfinite().all() or str(codec).startswith("per_layer"), "an identity inside reads anything"


@each
@for_each("like", [bucket(), TensorInfo((9,), torch.bfloat16), TensorInfo((0,), torch.float32)])
def test_a_payload_of_another_shape_or_dtype_raises_damaged_payload(codec: Codec, like: TensorInfo) -> None:
    x = filled(like.shape, "normal", like.dtype, 1)
    state, payload = codec.init(like), ()
    for number in range(codec.passes):
        payload, state = codec.next_pass(payload, like, state) if number else codec.encode(x, like, state)
    (good,) = payload
    longer = torch.cat((good, good.new_ones(1)))
    wrong = [(), (good, good), (longer,), (good.to(torch.int32),)]
    wrong += [] if codec.summable else [(good[None],)]
    wrong += [(good[:-1],), (good[:0],)] if codec.exact and good.numel() else []
    for damaged in wrong:
        with pytest.raises(DamagedPayload):
            codec.decode(damaged, like, state)


@pytest.mark.proof
@pytest.mark.slow
def test_encoding_and_decoding_use_at_most_twice_the_memory_of_the_input() -> None:
    """Measured as the peak of resident memory in a separate process, which returns freed memory immediately."""
    script = Path(__file__).with_name("peak.py")
    run = subprocess.run([sys.executable, str(script)], capture_output=True, text=True, check=True)
    found = json.loads(run.stdout)
    assert set(found) == {str(codec) for codec in CODECS}
    assert {name: peaks["encode"] for name, peaks in found.items() if peaks["encode"] > 2.2} == {}
    assert {name: peaks["decode"] for name, peaks in found.items() if peaks["decode"] > 2.2} == {}
