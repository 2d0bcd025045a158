"""Registered parts: parsing their text, and the canonical text of values."""

from __future__ import annotations

import pytest
from contracts.parts import KINDS
from hypothesis import given
from hypothesis import strategies as st

from stretto.collectives import topologies
from stretto.core import Strategy
from stretto.core.registry import MAX_DEPTH, MAX_LENGTH, call_text, names, parse, parse_or_check
from stretto.errors import StrettoError, UnknownName, UsageError
from stretto.strategies import allreduce
from stretto.strategies.schedules import Every


@pytest.mark.parametrize("kind", KINDS)
def test_every_registered_name_parses_to_a_value_with_that_text(kind: str) -> None:
    for name in names(kind):
        value = parse(name, kind)
        assert str(value) == name or "+" in str(value)
        assert parse(str(value), kind) == value
        assert hash(parse(name, kind)) == hash(value)


@pytest.mark.parametrize(
    ("written", "canonical"),
    [
        ("allreduce()", "allreduce"),
        ("allreduce(topology=auto, codec=identity)", "allreduce"),
        ("allreduce(codec=feedback( topk(0.05) + int4 ))", "allreduce(codec=feedback(topk(0.05)+int4))"),
        ("allreduce(codec=chain(topk(0.02), int8))", "allreduce(codec=topk(0.02)+int8)"),
        (
            "allreduce(codec=per_layer({biases: identity, 'a.*': int4}, rest=topk(0.05)+int8))",
            "allreduce(codec=per_layer({biases: identity, 'a.*': int4}, rest=topk(0.05)+int8))",
        ),
        (" allreduce( topology = hierarchical( star,tree ) )", "allreduce(topology=hierarchical(star, tree))"),
        ("allreduce(topology=hierarchical(across=star))", "allreduce(topology=hierarchical(across=star))"),
        ("allreduce(topology='ring')", "allreduce(topology=ring)"),
    ],
)
def test_text_has_one_canonical_form(written: str, canonical: str) -> None:
    assert str(parse(written, "strategy")) == canonical


def test_parsing_the_text_of_a_strategy_gives_an_equal_strategy() -> None:
    value = allreduce(topology=topologies.DoubleTree())
    read = parse("allreduce(topology=double_tree)", "strategy")
    assert isinstance(read, Strategy)
    assert (read, str(read), read.digest) == (value, str(value), value.digest)
    assert parse_or_check(value, "strategy") is value
    assert value.digest != allreduce().digest


def test_canonical_text_omits_defaults() -> None:
    assert str(Every(8)) == "every(8)"
    assert str(Every()) == "every"
    assert call_text(Every, {"steps": 3}) == "every(3)"


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("allredcue", "did you mean allreduce"),
        ("allreduce(topology=rnig)", "ring"),
        ("allreduce(topolgy=ring)", "did you mean topology"),
        ("zzz", "known: allreduce"),
    ],
)
def test_an_unknown_name_raises_an_error_with_similar_names(text: str, hint: str) -> None:
    with pytest.raises(UnknownName, match=hint):
        parse(text, "strategy")


@pytest.mark.parametrize(
    "text",
    [
        "",
        "allreduce(",
        "allreduce)",
        "allreduce(topology=)",
        "allreduce(ring, star)",
        "allreduce(topology=ring,, codec=identity)",
        "allreduce(topology=ring topology=ring)",
        "allreduce(topology=ring, topology=ring)",
        "allreduce; rm",
        "3",
        "true",
        "butterfly",
        "every(0)",
        "'allreduce'",
        "allreduce(codec=ring)",
        "allreduce(topology=int8)",
        "allreduce(codec=int8+)",
        "allreduce(codec=int8+int4)",
        "allreduce(codec=topk+3)",
        "allreduce(codec=topk(1.5))",
        "allreduce(codec=feedback(ternary))",
        "allreduce(codec=per_layer({biases}))",
        "allreduce(codec=per_layer({biases: int8, biases: int4}))",
        "allreduce(codec=per_layer({biases: int8)",
        "{a: 1}",
        "allreduce(topology=" * (MAX_DEPTH + 2),
        "a" * (MAX_LENGTH + 1),
    ],
)
def test_invalid_text_raises_a_short_usage_error(text: str) -> None:
    with pytest.raises(UsageError) as refused:
        parse(text, "strategy")
    assert len(str(refused.value)) < 500


@pytest.mark.slow
@given(st.text(max_size=60) | st.text("allreduce(topology=ring,codec){}:+'\"\\ 0.5e", max_size=60))
def test_any_text_either_parses_or_raises_a_stretto_error(text: str) -> None:
    try:
        value = parse(text, "strategy")
    except StrettoError:
        return
    assert isinstance(value, Strategy)


@pytest.mark.parametrize(
    ("written", "canonical"),
    [
        ("sync", "allreduce"),
        ("async", "asp"),
        ("gossip", "gossip_sgd"),
        ("gossip(ring)", "gossip_sgd"),
        ("ring", "allreduce(topology=ring)"),
        ("star", "allreduce(topology=star)"),
        ("tree(codec=int8)", "allreduce(topology=tree, codec=int8)"),
        ("allreduce(ring)", "allreduce(topology=ring)"),
        ("allreduce(int8, ring)", "allreduce(topology=ring, codec=int8)"),
        ("diloco(16, int4)", "diloco(16, codec=int4)"),
    ],
)
def test_textbook_names_are_strategies(written: str, canonical: str) -> None:
    assert parse(written, "strategy") == parse(canonical, "strategy")
    assert str(parse(written, "strategy")) == canonical


@pytest.mark.parametrize(
    ("written", "advice"),
    [
        ("butterfly", "allreduce(topology=butterfly)"),
        ("int8", "allreduce(codec=int8)"),
        ("delayed(ring)", "allreduce(topology=ring)"),
        ("allreduce(4)", "write allreduce(topology=auto, codec=identity)"),
        ("all-reduce", "write allreduce"),
        ("ring-allreduce", "write allreduce(ring)"),
        ("sync_sgd", "write allreduce"),
        ("fedavg", "write local_sgd(8)"),
        ("bandit", "write auto(bandit)"),
        ("ps", "write bsp"),
        ("parameter_server", "write bsp"),
        ("Ring", "did you mean ring"),
        ("ring(star)", "'topology' twice"),
    ],
)
def test_a_text_that_is_nearly_a_strategy_is_told_what_to_write(written: str, advice: str) -> None:
    with pytest.raises(UsageError) as error:
        parse(written, "strategy")
    assert advice in str(error.value)
