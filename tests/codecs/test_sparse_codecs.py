"""Tests specific to sparse codecs. What all codecs guarantee is tested in contracts/test_codecs.py."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from stretto.codecs import Chain, DctTopK, RandomK, Threshold, TopK
from stretto.codecs.dct_topk import BASIS_BITS, COEFFICIENT_BITS, Tiling, dct_matrix
from stretto.codecs.indices import BLOCK, IndexSet, decode_indices, encoded_nbytes, stratified_sample
from stretto.codecs.topk import SAMPLE, estimate_threshold, indices_above
from stretto.core import Codec, ParameterInfo, TensorInfo
from stretto.core.registry import parse, parse_or_check
from stretto.core.tensor_info import derive_seed
from stretto.errors import DamagedPayload, NonFinite, UsageError

DTYPES = [torch.float32, torch.bfloat16, torch.float16, torch.float64]


def normal(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def encode_decode(codec: Codec, x: Tensor, like: TensorInfo | None = None) -> Tensor:
    like = like or TensorInfo.of(x)
    payload, state = codec.encode(x, like, codec.init(like))
    return codec.decode(payload, like, state)[0]


def topk_by_sorting(x: Tensor, k: int) -> Tensor:
    """Reference implementation of topk: sort all elements with a stable sort, and set the others to zero."""
    flat = x.reshape(-1)
    first = flat.abs().sort(descending=True, stable=True).indices[:k]
    return torch.zeros_like(flat).index_copy(0, first, flat[first]).view(x.shape)


# topk and threshold


@pytest.mark.sampled(9)
@pytest.mark.slow
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("levels", [3, 60_000], ids=["ties", "few ties"])
@pytest.mark.parametrize("n", [1, 7, BLOCK, 3 * BLOCK + 5])
def test_topk_selects_the_same_elements_as_a_stable_sort(n: int, levels: int, dtype: torch.dtype) -> None:
    x = torch.randint(-levels, levels + 1, (n,), generator=torch.Generator().manual_seed(n)).to(dtype)
    for fraction in (0.001, 0.01, 0.5, 1.0):
        k = max(1, math.ceil(round(fraction * n, 6)))
        assert torch.equal(encode_decode(TopK(fraction), x), topk_by_sorting(x, k))


def test_topk_is_exact_even_if_the_sample_contains_only_the_largest_elements() -> None:
    n, k = 8 * SAMPLE, SAMPLE // 2
    x = normal(n)
    x[next(stratified_sample(n, SAMPLE, derive_seed(0, 0))).at] += 100
    assert len(indices_above(estimate_threshold(x, k + SAMPLE, derive_seed(0, 0), 3), x, n)) < k + SAMPLE
    codec = TopK((k + SAMPLE) / n)
    assert torch.equal(encode_decode(codec, x), topk_by_sorting(x, k + SAMPLE))
    sampled = encode_decode(TopK((k + SAMPLE) / n, sampled=True), x)
    assert sampled.count_nonzero() < k + SAMPLE
    assert (sampled - x).norm() <= x.norm()


def test_sampled_topk_sends_about_the_given_fraction_and_never_more() -> None:
    n = 40 * SAMPLE
    for seed in range(5):
        found = int(encode_decode(TopK(0.01, sampled=True), normal(n, seed=seed)).count_nonzero())
        assert 0.8 * 0.01 * n < found <= math.ceil(0.01 * n)


def test_topk_sends_no_zeros() -> None:
    x = torch.zeros(1000)
    x[[3, 700]] = torch.tensor([-1.0, 1e-44])
    codec, like = TopK(0.01), TensorInfo.of(x)
    (payload,), _ = codec.encode(x, like, None)
    assert payload.numel() == codec.size(like)
    assert torch.equal(codec.decode((payload,), like, None)[0], x)
    assert payload.count_nonzero() < 20


@pytest.mark.slow
def test_the_search_for_the_largest_elements_uses_little_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    held: list[int] = []
    gather = IndexSet.gather
    monkeypatch.setattr(IndexSet, "gather", lambda places, *args: (held.append(len(places)), gather(places, *args))[1])
    indices_above(1, normal(30 * BLOCK).abs().sort().values, 1000)
    assert max(held) <= 1000 + 2 * BLOCK


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_threshold_sends_exactly_the_elements_of_at_least_its_value(dtype: torch.dtype) -> None:
    x = normal(BLOCK + 100).to(dtype)
    out = encode_decode(Threshold(1.37), x)
    assert torch.equal(out, torch.where(x.double().abs() >= 1.37, x, 0))


def test_threshold_sends_only_the_largest_elements_if_too_many_reach_it() -> None:
    x = normal(5000)
    assert torch.equal(encode_decode(Threshold(1e-3, most=0.1), x), topk_by_sorting(x, 500))


def test_the_payload_size_of_threshold_depends_on_the_number_of_sent_elements() -> None:
    x, like = normal(5000), TensorInfo((5000,), torch.float32)
    few, many = (Threshold(value).encode(x, like, None)[0][0].numel() for value in (3.0, 1.0))
    assert few < many < Threshold(1.0).size(like)
    assert few == 4 * int((x.abs() >= 3).sum()) + encoded_nbytes(5000, int((x.abs() >= 3).sum()))


# Indices


@given(st.integers(0, 3 * BLOCK), st.floats(0, 1), st.integers(0, 99), st.integers(0, 2**32))
def test_decoding_indices_is_the_inverse_of_encoding_them(n: int, share: float, spare: int, seed: int) -> None:
    mask = np.random.default_rng(seed).random(n) < share**4
    blocks = [np.flatnonzero(mask[at : at + BLOCK]).astype(np.uint16) for at in range(0, n, BLOCK)]
    k = min(n, int(mask.sum()) + spare)
    raw = torch.empty(encoded_nbytes(n, k), dtype=torch.uint8).random_()
    IndexSet(n, blocks).encode(k, raw)
    assert all(np.array_equal(a, b) for a, b in zip(decode_indices(raw, n, k, "test").blocks, blocks, strict=True))


@pytest.mark.parametrize(
    "damage",
    [
        lambda raw: raw[:4].copy_(raw[[2, 3, 0, 1]]),  # does not ascend
        lambda raw: raw[2:4].copy_(raw[:2]),  # is there twice
        lambda raw: raw[18:20].fill_(255),  # is not below n
        lambda raw: raw[-4:].fill_(255),  # more than k
        lambda raw: raw[-4:-3].sub_(1),  # fewer than there are
        lambda raw: raw[-8:-4].fill_(255),  # more in a block than there are
        lambda raw: raw[-8:-4].fill_(1),  # others in a block than there are
    ],
)
def test_invalid_indices_raise_damaged_payload(damage: Any) -> None:
    x = torch.zeros(BLOCK + 1000)
    x[[1, 2, 300, 4000, 5000, 60000, BLOCK, BLOCK + 9, BLOCK + 99, BLOCK + 999]] = 1
    codec, like = TopK(10 / len(x)), TensorInfo.of(x)
    (payload,), _ = codec.encode(x, like, None)
    damage(payload[40:])
    with pytest.raises(DamagedPayload):
        codec.decode((payload,), like, None)


def test_many_indices_are_encoded_as_a_bitmap() -> None:
    assert encoded_nbytes(BLOCK, BLOCK // 100) == 2 * (BLOCK // 100) + 4
    assert encoded_nbytes(BLOCK, BLOCK // 2) == BLOCK // 8 + 4
    assert encoded_nbytes(0, 0) == 0


# randomk


@given(st.integers(0, 10**6), st.floats(0.001, 1), st.integers(0, 2**62))
def test_stratified_sample_draws_one_element_of_each_of_k_nearly_equal_parts(
    n: int, fraction: float, seed: int
) -> None:
    k = math.ceil(fraction * n)
    drawn = list(stratified_sample(n, k, seed))
    at, width = (
        torch.cat([torch.empty(0, dtype=torch.int64), *parts])
        for parts in ([d.at for d in drawn], [d.width for d in drawn])
    )
    assert len(at) == k and int(width.sum()) == n
    starts = width.cumsum(0) - width
    assert ((starts <= at) & (at < starts + width)).all()
    assert not k or width.max() - width.min() <= 1


@pytest.mark.slow
def test_stratified_sample_draws_every_element_of_a_part_with_equal_probability() -> None:
    """Chi-squared test with 96 degrees of freedom: values above 170 have a probability of 1e-6."""
    draws = 2000
    counts = torch.zeros(100)
    for seed in range(draws):
        counts[next(stratified_sample(100, 4, derive_seed(seed))).at] += 1
    expected = draws / 25
    assert float(((counts - expected) ** 2 / expected).sum()) < 170


def test_randomk_selects_the_same_elements_at_all_agents_and_new_ones_each_time() -> None:
    codec = RandomK(0.1)
    one, other = (
        TensorInfo((500,), torch.float32, seed=3, local_seed=1),
        TensorInfo((500,), torch.float32, seed=3, local_seed=2),
    )
    ones, state = torch.ones(500), codec.init(one)
    first, state = codec.encode(ones, one, state)
    a, b = (codec.decode(first, like, state)[0] for like in (one, other))
    assert torch.equal(a, b)
    second, state = codec.encode(ones, one, state)
    assert not torch.equal(codec.decode(second, one, state)[0], a)


def test_scaled_randomk_preserves_the_sum_and_unscaled_randomk_the_elements() -> None:
    x = torch.full((997,), 0.5)
    assert float(encode_decode(RandomK(0.1), x).sum()) == pytest.approx(997 / 2)
    out = encode_decode(RandomK(0.1, scaled=False), x)
    assert set(out.tolist()) == {0.0, 0.5} and int((out > 0).sum()) == 100


def test_scaled_elements_are_clamped_to_the_range_of_the_dtype() -> None:
    out = encode_decode(RandomK(0.01), torch.full((1000,), 5e4, dtype=torch.float16))
    assert out.max() == torch.finfo(torch.float16).max


def test_randomk_raises_for_nan_even_in_elements_that_are_not_drawn() -> None:
    x = torch.ones(1000)
    x[7] = math.nan
    with pytest.raises(NonFinite):
        encode_decode(RandomK(0.001), x)
    assert encode_decode(RandomK(0.001, nonfinite="pass"), x).isnan().sum() == 1


# Chains


def test_the_text_of_a_chain_uses_a_plus_sign() -> None:
    chain = Chain("topk(0.05)", "int4")
    assert str(chain) == "topk(0.05)+int4"
    assert parse("topk(0.05) + int4", "codec") == chain == parse("chain(topk(0.05), int4)", "codec")
    assert str(parse("feedback(topk(0.05)+int4)", "codec")) == "feedback(topk(0.05)+int4)"


@pytest.mark.parametrize(
    "sparse", ["topk(0.1)", "topk(0.1, sampled=true)", "threshold(1.5)", "randomk(0.1, scaled=false)"]
)
def test_a_chain_sends_exactly_the_selected_elements(sparse: str) -> None:
    x, first = normal(3000), parse_or_check(sparse, "codec")
    kept, out = encode_decode(first, x), encode_decode(Chain(sparse, "int8"), x)
    assert not out[kept == 0].any()
    assert (kept - out).abs().max() <= kept.abs().max() / 127


def test_the_size_of_a_chain_is_that_of_its_indices_and_encoded_values() -> None:
    like = TensorInfo((100_000,), torch.float32)
    plain, chain = TopK(0.01).size(like), Chain("topk(0.01)", "int8").size(like)
    assert plain - chain == 4 * 1000 - parse_or_check("int8", "codec").size(TensorInfo((1000,), torch.float32))


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("int8+int4", "selects no elements"),
        ("feedback(topk(0.01))+int4", "selects no elements"),
        ("topk(0.1)+int8+int4", "selects no elements"),
        ("topk(0.1)+randomk(0.1)", "payloads are not summed"),
        ("topk(0.1)+identity", "payloads are not summed"),
        ("topk(0.1)+feedback(int8)", "the selected elements change"),
        ("randomk(0.01)+int8", r"write randomk\(0.01, scaled=false\)\+int8|write randomk\(scaled=false\)\+int8"),
        ("topk(0)", "above 0"),
        ("topk(1.5)", "at most 1"),
        ("randomk(-1)", "above 0"),
        ("threshold(0)", "positive"),
        ("threshold(0.1, most=2)", "most"),
        ("dct_topk(block=1000)", "1 to 256"),
        ("topk(nonfinite='maybe')", "nonfinite"),
    ],
)
def test_unsupported_combinations_and_arguments_raise_usage_errors(text: str, why: str) -> None:
    with pytest.raises(UsageError, match=why):
        parse(text, "codec")


# dct_topk


def test_the_dct_preserves_the_norm_and_is_invertible() -> None:
    for shape in [(64, 64), (61, 130), (1, 7), (300, 3), (129, 1)]:
        x = normal(*shape)
        tiling = Tiling.of(ParameterInfo("", shape), 64)
        for group in tiling.groups():
            tile = x[group.rows, group.columns]
            found = tiling.dct(tile)
            assert found.norm() * 4 * math.sqrt(tiling.area) == pytest.approx(float(tile.norm()), rel=1e-5)
            assert (tiling.inverse_dct(found, group) - tile).norm() <= 1e-5 * tile.norm()


def test_a_matrix_with_a_prime_dimension_is_divided_into_equal_tiles() -> None:
    tiling = Tiling.of(ParameterInfo("", (101, 8)), 64)
    assert (tiling.height, tiling.width, tiling.tiles) == (51, 8, 2)


def test_few_dct_coefficients_describe_a_smooth_matrix() -> None:
    at = torch.linspace(0, 3, 128)
    x = torch.sin(at)[:, None] * torch.cos(at)[None]
    codec = DctTopK(0.01)
    assert (encode_decode(codec, x) - x).norm() < 0.02 * x.norm()
    assert (encode_decode(TopK(0.01), x) - x).norm() > 0.9 * x.norm()


def test_each_parameter_has_its_own_tiles() -> None:
    pieces = (ParameterInfo("a", (64, 64)), ParameterInfo("b", (10,)), ParameterInfo("c", (8, 3, 3, 3)))
    whole = TensorInfo((64 * 64 + 10 + 216,), torch.float32, pieces)
    x = normal(whole.numel)
    apart = [
        encode_decode(DctTopK(0.1), p.view(n.shape)).view(-1)
        for p, n in zip(x.split([4096, 10, 216]), pieces, strict=True)
    ]
    assert torch.equal(encode_decode(DctTopK(0.1), x, whole), torch.cat(apart))


def test_sums_of_the_inverse_dct_fit_into_float64_without_rounding() -> None:
    for n in range(1, 257):
        columns = torch.round(dct_matrix(n) * 2.0**BASIS_BITS).abs().sum(0)
        assert float(columns.max()) * 2**COEFFICIENT_BITS < 2**53


def test_no_cosine_is_close_enough_to_a_tie_to_round_differently_on_another_processor() -> None:
    for n in range(1, 257):
        scaled = dct_matrix(n) * 2.0**BASIS_BITS
        assert float(((scaled - scaled.floor()) - 0.5).abs().min()) > 1e-7


# subtract_sent, which error feedback uses


@pytest.mark.parametrize(
    "text",
    [
        "topk(0.1)",
        "topk(0.6)",
        "threshold(1.0)",
        "randomk(0.1, scaled=false)",
        "dct_topk(0.1)",
        "topk(0.1)+int8",
        "dct_topk(0.1)+int8",
    ],
)
def test_subtract_sent_subtracts_what_decode_returns(text: str) -> None:
    codec, y = parse(text, "codec"), normal(2000)
    like = TensorInfo.of(y)
    payload, state = codec.encode(y, like, codec.init(like))
    left = y.clone()
    codec.subtract_sent(left, payload, like, state)
    assert torch.equal(left, y - codec.decode(payload, like, state)[0])
