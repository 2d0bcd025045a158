"""Tests specific to quantizing codecs. What all codecs guarantee is tested in contracts/test_codecs.py."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from stretto.codecs import Bf16, Fp8, Fp16, Int2, Int4, Int8, Natural, Sign, Ternary, integers
from stretto.codecs.block_quantization import CHUNK, stochastic
from stretto.core import Codec, TensorInfo
from stretto.core.registry import parse
from stretto.errors import DamagedPayload, NonFinite, UsageError

BLOCKED = [Int8(), Int4(), Int2(), Fp8(), Fp8(format="e5m2"), Sign()]
RANDOM = [Int8(stochastic=True), Int4(stochastic=True), Int2(stochastic=True), Ternary(), Natural()]
LENGTHS = [1, 7, 8, 127, 1000, CHUNK - 1, CHUNK, CHUNK + 1, 2 * CHUNK + 13]


def normal(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def sent(codec: Codec, x: Tensor, own: int = 0) -> Tensor:
    like = TensorInfo.of(x, local_seed=own)
    ((payload,), _) = codec.encode(x, like, codec.init(like))
    return payload


def read(codec: Codec, payload: Tensor, like: TensorInfo) -> Tensor:
    return codec.decode((payload,), like, codec.init(like))[0]


def through(codec: Codec, x: Tensor, own: int = 0) -> Tensor:
    return read(codec, sent(codec, x, own), TensorInfo.of(x))


def lost(codec: Codec, x: Tensor) -> float:
    return float((x - through(codec, x)).double().norm() / x.double().norm())


@pytest.mark.parametrize("text", ["int8", "int4(block=64)", "int2(stochastic=true)", "fp8(format='e5m2')", "sign"])
def test_parsing_and_printing_a_codec_gives_the_same_text(text: str) -> None:
    assert str(parse(text, "codec")) == text


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("int8(block=100)", "block=100 is not a power of two from 8 to 16384"),
        ("sign(block=4)", "block=4"),
        ("natural(block=32768)", "block=32768"),
        ("fp8(format='e3m4')", "'e3m4' must be 'e4m3' or 'e5m2'"),
        ("bf16(nonfinite='ignore')", "'ignore' must be 'raise' or 'pass'"),
    ],
)
def test_invalid_arguments_raise_usage_errors(text: str, words: str) -> None:
    with pytest.raises(UsageError, match=words):
        parse(text, "codec")


@given(st.sampled_from([8, 4, 2]), st.integers(1, 100), st.integers(0, 1 << 30))
def test_packed_codes_are_twos_complement_at_the_top_of_a_byte(bits: int, n: int, seed: int) -> None:
    codes = np.random.default_rng(seed).integers(0, 1 << bits, n, dtype=np.uint8)
    raw = np.empty(-(-n * bits // 8), np.uint8)
    integers.pack_bits(codes.copy(), bits, raw)
    tops = integers.unpack_bits(raw, bits, np.empty(n, np.uint8)).view(np.int8)
    assert (tops.astype(int) == (codes.astype(int) - (1 << bits - 1)) << 8 - bits).all()


@pytest.mark.slow
@pytest.mark.parametrize("n", LENGTHS)
@pytest.mark.parametrize(("codec", "levels"), [(Int8(), 127), (Int4(), 7)], ids=str)
def test_integer_codecs_round_to_nearest_within_each_block(codec: Int8 | Int4, levels: int, n: int) -> None:
    x = normal(n)
    expected = torch.cat(
        [torch.floor(b * (levels / b.abs().max()) + 0.5) * (b.abs().max() / levels) for b in x.split(codec.block)]
    )
    step = x.abs().max() / levels
    assert ((through(codec, x) - expected).abs() > 1e-5 * step).sum() <= 2 + n // 10_000  # ties may round differently


@pytest.mark.parametrize("codec", BLOCKED, ids=str)
def test_each_block_is_encoded_independently_of_the_others(codec: Int8) -> None:
    x = normal(2 * CHUNK + 13)
    out = through(codec, x)
    for start in (0, CHUNK - codec.block, CHUNK, 2 * CHUNK):
        block = x[start : start + codec.block]
        assert torch.equal(out[start : start + codec.block], through(codec, block))


@pytest.mark.slow
@pytest.mark.parametrize("codec", [*BLOCKED, *RANDOM, Bf16(), Fp16()], ids=str)
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64])
def test_other_dtypes_are_converted_to_float32(codec: Codec, dtype: torch.dtype) -> None:
    x = normal(CHUNK + 1000).to(dtype)
    assert torch.equal(sent(codec, x), sent(codec, x.float()))
    assert torch.equal(through(codec, x), through(codec, x.float()).to(dtype))


@pytest.mark.parametrize("codec", [Int8(), Int4(), Int2()], ids=str)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64], ids=str)
@pytest.mark.parametrize("numel", [0, 7, CHUNK + 1003])
def test_decoding_into_a_tensor_writes_or_adds_the_decoded_values(codec: Int8, dtype: torch.dtype, numel: int) -> None:
    x = normal(numel).to(dtype)
    like = TensorInfo.of(x)
    payload, state = codec.encode(x, like, None)
    decoded = codec.decode(payload, like, state)[0]
    out = normal(numel, seed=1)
    expected = out.clone().add_(decoded)
    codec.decode_into(payload, like, state, out, adds=True)
    assert torch.equal(out, expected)
    codec.decode_into(payload, like, state, out, adds=False)
    assert torch.equal(out, decoded.float())


def test_a_subclass_decodes_into_a_tensor_in_its_own_way() -> None:
    class Zeros(Int8):
        def decode(self, payload: Any, like: TensorInfo, state: Any) -> tuple[Tensor, Any]:
            return torch.zeros(like.shape), state

    x = torch.ones(300)
    payload, state = Zeros().encode(x, TensorInfo.of(x), None)
    Zeros().decode_into(payload, TensorInfo.of(x), state, x, adds=False)
    assert not x.any()


@pytest.mark.parametrize("codec", [*BLOCKED, *RANDOM, Bf16(), Fp16()], ids=str)
def test_payloads_do_not_depend_on_the_number_of_threads(codec: Codec) -> None:
    x = normal(CHUNK + 40_000)
    try:
        torch.set_num_threads(4)
        payload, out = sent(codec, x), through(codec, x)
    finally:
        torch.set_num_threads(1)
    assert torch.equal(payload, sent(codec, x))
    assert torch.equal(out, through(codec, x))


@pytest.mark.parametrize("codec", [*BLOCKED, *RANDOM, Bf16(), Fp16()], ids=str)
def test_payloads_at_unaligned_addresses_can_be_decoded(codec: Codec) -> None:
    x = normal(1001)
    payload = sent(codec, x)
    shifted = torch.empty(len(payload) + 1, dtype=torch.uint8)[1:].copy_(payload)
    assert torch.equal(read(codec, shifted, TensorInfo.of(x)), read(codec, payload, TensorInfo.of(x)))


@pytest.mark.slow
@pytest.mark.parametrize("codec", [c for c in [*BLOCKED, *RANDOM] if not isinstance(c, Sign | Int2)], ids=str)
def test_zeros_stay_zero_beside_other_elements(codec: Codec) -> None:
    x = normal(CHUNK + 1000)
    x[::3] = 0
    assert all((through(codec, x, own)[::3] == 0).all() for own in range(20))


@pytest.mark.parametrize("codec", [*BLOCKED, *RANDOM, Bf16(), Fp16()], ids=str)
def test_a_vector_of_zeros_is_decoded_as_zeros(codec: Codec) -> None:
    assert (through(codec, torch.zeros(CHUNK + 5)) == 0).all()


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("codec", RANDOM, ids=str)
def test_stochastic_rounding_returns_one_of_the_two_nearest_levels(codec: Int8) -> None:
    x = normal(4000)
    draws = torch.stack([through(codec, x, own) for own in range(200)])
    low, high = draws.min(0).values, draws.max(0).values
    assert ((draws == low) | (draws == high)).all()
    assert ((low <= x) & (x <= high))[low < high].all()


@pytest.mark.slow
def test_random_numbers_are_uniform_over_draws_and_over_elements() -> None:
    draws = torch.stack(
        [stochastic(0.0, 3 * CHUNK, seed).rows(2 * CHUNK, torch.empty(1, 500))[0] for seed in range(500)]
    )
    for mean in (draws.mean(0), draws.mean(1)):
        z = (mean - 0.5) * math.sqrt(12 * 500)
        assert z.abs().max() < 5  # false alarm: 6e-4 for 1,000 normal z
        assert 0.9 < z.std() < 1.1  # 3 sigma of the deviation of 500


def test_chunks_read_random_numbers_from_different_offsets() -> None:
    noise = stochastic(0.0, 8 * CHUNK, 0)
    rows = [noise.rows(i * CHUNK, torch.empty(1, 100)) for i in range(8)]
    assert all(not torch.equal(a, b) for i, a in enumerate(rows) for b in rows[:i])


def test_ternary_returns_zero_or_plus_or_minus_the_largest_magnitude() -> None:
    x = normal(512)
    assert set(through(Ternary(), x).tolist()) <= {-float(x.abs().max()), 0.0, float(x.abs().max())}


def test_natural_returns_powers_of_two_with_the_same_sign() -> None:
    x = normal(10_000) * 10.0 ** torch.linspace(-20, 10, 10_000)
    mantissa, _ = through(Natural(), x).frexp()
    assert (mantissa == 0.5 * x.sign()).all()


def test_natural_clamps_to_the_largest_number_of_the_dtype() -> None:
    for dtype in (torch.float32, torch.bfloat16, torch.float16):
        x = torch.full((100,), torch.finfo(dtype).max, dtype=dtype)
        assert (through(Natural(), x) == x).all()


def test_the_error_of_sign_matches_the_formula_of_the_paper() -> None:
    x = normal(1024)
    kept = float(x.abs().sum()) ** 2 / 1024
    assert float((x - through(Sign(), x)).square().sum()) == pytest.approx(float(x.square().sum()) - kept, rel=1e-5)


@pytest.mark.parametrize(
    ("codec", "relative"),
    [
        (Bf16(), 0.0017),
        (Fp16(), 0.0003),
        (Int8(), 0.008),
        (Fp8(), 0.03),
        (Int4(), 0.13),
        (Int2(), 0.35),
        (Sign(), 0.61),
    ],
    ids=str,
)
def test_relative_error_for_normally_distributed_elements(codec: Codec, relative: float) -> None:
    assert lost(codec, normal(100_000)) < relative


@pytest.mark.parametrize(
    ("codec", "dtype"), [(Fp8(), torch.float8_e4m3fn), (Fp8(format="e5m2"), torch.float8_e5m2)], ids=str
)
def test_fp8_uses_the_same_codes_as_torch(codec: Fp8, dtype: torch.dtype) -> None:
    x = normal(codec.block) * 10.0 ** torch.linspace(-6, 0, codec.block)
    codes = sent(codec, x)[4:].view(dtype)
    scale = x.abs().max() / torch.finfo(dtype).max
    assert torch.allclose(codes.float() * scale, through(codec, x), rtol=1e-6, atol=0)
    assert (
        codes.view(torch.uint8) != (x / scale).to(dtype).view(torch.uint8)
    ).sum() <= 5  # ties round up here, but to even in torch


@pytest.mark.parametrize("code", [0x7F, 0xFF])
def test_an_fp8_code_for_nan_raises_damaged_payload(code: int) -> None:
    payload = sent(Fp8(), normal(100))
    payload[50] = code
    with pytest.raises(DamagedPayload, match="NaN or infinity"):
        read(Fp8(), payload, TensorInfo((100,), torch.float32))


@pytest.mark.parametrize("scale", [-1.0, math.nan, math.inf])
def test_an_invalid_scale_raises_damaged_payload(scale: float) -> None:
    payload = sent(Int8(), normal(1000))
    payload[4:8] = torch.tensor([scale]).view(torch.uint8)
    with pytest.raises(DamagedPayload, match="scales"):
        read(Int8(), payload, TensorInfo((1000,), torch.float32))


@pytest.mark.parametrize("codec", [*BLOCKED, *RANDOM], ids=str)
def test_an_allowed_nan_affects_only_its_own_block(codec: Int8) -> None:
    lenient = parse(f"{str(codec).rstrip(')')}{', ' if '(' in str(codec) else '('}nonfinite='pass')", "codec")
    x = normal(CHUNK + 1000)
    clean = through(lenient, x)
    x[77] = math.nan
    out, ends = through(lenient, x), codec.block
    assert out[:ends].isnan().all()
    assert torch.equal(out[ends:], clean[ends:])


@pytest.mark.parametrize("codec", [Bf16(nonfinite="pass"), Fp16(nonfinite="pass")], ids=str)
def test_16_bit_codecs_decode_nan_and_infinity_as_nan_if_allowed(codec: Codec) -> None:
    x = torch.tensor([1.0, math.nan, -2.0, math.inf, -math.inf, 0.5])
    assert through(codec, x).isnan().tolist() == [False, True, False, True, True, False]
    assert through(codec, x)[[0, 2, 5]].tolist() == [1.0, -2.0, 0.5]


def test_fp16_scales_only_tensors_with_elements_beyond_its_range() -> None:
    like = TensorInfo((1000,), torch.float32)
    x = normal(1000) * 1e30
    assert lost(Fp16(), x) < 2.0**-11
    assert float(x.abs().max() - read(Fp16(), sent(Fp16(), x), like).abs().max()) < 2.0**-11 * float(x.abs().max())
    assert sent(Fp16(), normal(1000))[-2:].tolist() == [0, 0]


def test_bf16_clamps_to_its_largest_number() -> None:
    x = torch.tensor([3.4028234e38, -3.4e38, 1.0])
    most = torch.finfo(torch.bfloat16).max
    assert through(Bf16(), x).tolist() == [most, -most, 1.0]


def test_elements_whose_sum_overflows_are_still_accepted() -> None:
    x = torch.full((1000,), torch.finfo(torch.float32).max)
    assert (through(Sign(), x) == x).all()
    with pytest.raises(NonFinite):
        sent(Sign(), torch.cat([x, torch.tensor([math.inf])]))
