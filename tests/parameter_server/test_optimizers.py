"""Optimizers on the server: steps of partitions equal PyTorch's, for all param groups and sparse gradients."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import msgspec
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from slots import DENSE, TABLES, drawn, made, table
from torch import Tensor

from stretto.checkpoint.packing import pack_new, unpack
from stretto.errors import UsageError
from stretto.parameter_server import OptimizerSpec, Partition, PartitionEntry, Rows, ServedBucket, plan_partitions

dense = pytest.mark.parametrize("kind", DENSE)
tables = pytest.mark.parametrize("kind", TABLES)
seeds = st.integers(0, 2**32)


def cut(elements: int, cuts: Sequence[int], border: int) -> list[Partition]:
    """Partitions between ``cuts``. Elements from ``border`` on belong to param group 1."""
    found = []
    for number, (start, stop) in enumerate(pairwise([0, *cuts, elements])):
        parts = [(0, start, min(stop, border)), (1, max(start, border), stop)]
        pieces = tuple(
            PartitionEntry(group, first - start, last - start) for group, first, last in parts if first < last
        )
        found.append(Partition(number, 0, start, stop, "float32", pieces))
    return found


@pytest.mark.sampled(5)
@pytest.mark.slow
@dense
@settings(max_examples=15, deadline=None)
@given(seed=seeds, data=st.data())
def test_steps_of_partitions_equal_steps_of_whole_parameters(kind: str, seed: int, data: st.DataObject) -> None:
    elements = data.draw(st.integers(2, 700))
    border = data.draw(st.integers(1, elements - 1))
    cuts = sorted(data.draw(st.sets(st.integers(1, elements - 1), max_size=4)))
    values = drawn(seed, elements)
    whole = [values[:border].clone(), values[border:].clone()]
    optimizer = made(kind, whole)
    rule = OptimizerSpec.from_optimizer(optimizer)
    slots = cut(elements, cuts, border)
    steppers = [rule.create(slot, values[slot.start : slot.stop]) for slot in slots]
    for step in range(4):
        optimizer.param_groups[step % 2]["lr"] *= 0.7
        gradient = drawn(seed + step + 1, elements)
        whole[0].grad, whole[1].grad = gradient[:border].clone(), gradient[border:].clone()
        for slot, stepper in zip(slots, steppers, strict=True):
            stepper.step(gradient[slot.start : slot.stop], rule.read_hyperparameters(optimizer), 1.0)
        assert torch.equal(gradient, drawn(seed + step + 1, elements)), "an update was written"
        optimizer.step()
    assert torch.equal(values, torch.cat(whole))


@dense
def test_parameters_longer_than_a_range_have_the_same_bits(kind: str) -> None:
    elements = 300_001
    values = drawn(0, elements)
    whole = values.clone()
    optimizer = made(kind, [whole])
    rule = OptimizerSpec.from_optimizer(optimizer)
    (slot,) = plan_partitions([ServedBucket("float32", ((elements, 0),))], nbytes=2 << 20)
    stepper = rule.create(slot, values)
    for step in range(2):
        whole.grad = drawn(step + 1, elements)
        stepper.step(whole.grad.clone(), rule.read_hyperparameters(optimizer), 1.0)
        optimizer.step()
    assert len(stepper.params) == 5
    assert torch.equal(values, whole)


@pytest.mark.slow
@tables
@settings(max_examples=15, deadline=None)
@given(seed=seeds, data=st.data())
def test_steps_of_parts_of_a_table_equal_steps_of_the_whole_table(kind: str, seed: int, data: st.DataObject) -> None:
    height, width = data.draw(st.integers(2, 40)), data.draw(st.integers(1, 9))
    border = data.draw(st.integers(1, height - 1))
    values = drawn(seed, height * width)
    whole = values.clone().view(height, width)
    optimizer = made(kind, [whole])
    rule = OptimizerSpec.from_optimizer(optimizer)
    slots = [table(0, border, width), table(border, height, width)]
    steppers = [rule.create(slot, values[slot.start : slot.stop]) for slot in slots]
    for step in range(4):
        rows = torch.tensor(sorted(data.draw(st.sets(st.integers(0, height - 1)))), dtype=torch.int64)
        gradient = drawn(seed + step + 1, len(rows), width)
        whole.grad = torch.sparse_coo_tensor(rows[None], gradient, whole.shape, check_invariants=True).coalesce()
        below = int((rows < border).sum())
        for stepper, part, first in zip(steppers, (slice(below), slice(below, None)), (0, border), strict=True):
            stepper.step(Rows(rows[part] - first, gradient[part]), rule.read_hyperparameters(optimizer), 1.0)
        optimizer.step()
    assert torch.equal(values.view(height, width), whole)


@pytest.mark.parametrize(("kind", "other"), [("sgd", "sgd"), ("adagrad", "adagrad"), ("sparse_adam", "adam_eps")])
def test_row_updates_equal_those_of_a_dense_optimizer(kind: str, other: str) -> None:
    values = drawn(0, 12 * 5)
    whole = values.clone().view(12, 5)
    optimizer, dense_one = made(kind, [values]), made(other, [whole])
    rule, rows = OptimizerSpec.from_optimizer(optimizer), torch.tensor([1, 4, 11])
    stepper = rule.create(table(0, 12, 5), values)
    for step in range(5):
        gradient = drawn(step + 1, 3, 5)
        whole.grad = torch.zeros(12, 5).index_copy(0, rows, gradient)
        stepper.step(Rows(rows, gradient), rule.read_hyperparameters(optimizer), 1.0)
        dense_one.step()
    torch.testing.assert_close(values.view(12, 5), whole, rtol=1e-6, atol=1e-6)


@pytest.mark.parametrize("kind", [*DENSE, *(f"{kind} of a table" for kind in TABLES)])
def test_an_optimizer_continues_exactly_from_the_packed_state_of_another(kind: str) -> None:
    name, _, sparse = kind.partition(" of ")
    slot = table(0, 10, 4) if sparse else cut(40, [], 25)[0]
    values = drawn(0, 40)
    optimizer = made(name, [values] if sparse else [values[:25], values[25:]])
    rule = OptimizerSpec.from_optimizer(optimizer)
    rule = msgspec.json.decode(msgspec.json.encode(rule), type=OptimizerSpec)
    hyper = rule.read_hyperparameters(optimizer)

    def gradient(step: int) -> Tensor | Rows:
        return Rows(torch.tensor([step, step + 2]), drawn(step, 2, 4)) if sparse else drawn(step, 40)

    one = rule.create(slot, values)
    for step in range(3):
        one.step(gradient(step), hyper, 0.5)
    copied = values.clone()
    other = rule.create(slot, copied)
    other.load(unpack(pack_new(one.state())))
    for step in range(3, 6):
        one.step(gradient(step), hyper, 0.5)
        other.step(gradient(step), hyper, 0.5)
    assert torch.equal(values, copied)
    assert torch.equal(pack_new(one.state()), pack_new(other.state()))


def test_the_scale_of_a_step_multiplies_the_learning_rate() -> None:
    values, gradient = drawn(0, 8), drawn(1, 8)
    optimizer = made("sgd", [values])
    rule = OptimizerSpec.from_optimizer(optimizer)
    stepper = rule.create(cut(8, [], 8)[0], values)
    expected, hyper = values.clone(), rule.read_hyperparameters(optimizer)
    for scale in (1.0, 0.25, 0.25, 1.0):
        stepper.step(gradient, hyper, scale)
        expected -= hyper[0] * scale * gradient
        hyper = (0.5 * hyper[0], *hyper[1:])
    torch.testing.assert_close(values, expected)


def test_an_optimizer_that_moves_to_other_memory_leaves_the_old_unchanged() -> None:
    values, gradient = drawn(0, 40), drawn(1, 40)
    alone = values.clone()
    optimizer = made("adam", [values[:25], values[25:]])
    rule = OptimizerSpec.from_optimizer(optimizer)
    slot = cut(40, [], 25)[0]
    one, other = rule.create(slot, values), rule.create(slot, alone)
    one.step(gradient, rule.read_hyperparameters(optimizer), 1.0)
    moved = values.clone()
    one.move_values(moved)
    one.step(gradient, rule.read_hyperparameters(optimizer), 1.0)
    other.step(gradient, rule.read_hyperparameters(optimizer), 1.0)
    assert torch.equal(values, alone)
    other.step(gradient, rule.read_hyperparameters(optimizer), 1.0)
    assert torch.equal(moved, alone)


@pytest.mark.parametrize("kind", ["momentum", "adam", "adamw"])
def test_fused_is_used_if_the_agents_optimizer_has_it(kind: str) -> None:
    values = drawn(0, 1000)
    whole = values.clone()
    optimizer = made(kind, [whole], foreach=None, fused=True)
    rule = OptimizerSpec.from_optimizer(optimizer)
    stepper = rule.create(cut(1000, [], 1000)[0], values)
    for step in range(3):
        whole.grad = drawn(step + 1, 1000)
        stepper.step(whole.grad.clone(), rule.read_hyperparameters(optimizer), 1.0)
        optimizer.step()
    assert torch.equal(values, whole)


def test_execution_options_are_not_part_of_the_optimizer_spec() -> None:
    assert OptimizerSpec.from_optimizer(made("adam", [drawn(0, 1)], foreach=True)) == OptimizerSpec.from_optimizer(
        made("adam", [drawn(0, 1)], foreach=None)
    )


def test_current_hyperparameters_are_read_also_from_tensors() -> None:
    optimizer = torch.optim.Adam([drawn(0, 1)], lr=torch.tensor(0.5), foreach=False, capturable=False)
    rule = OptimizerSpec.from_optimizer(optimizer)
    optimizer.param_groups[0]["lr"] = torch.tensor(0.25)
    optimizer.param_groups[0]["initial_lr"] = 0.5
    assert dict(zip(rule.hyperparameters, rule.read_hyperparameters(optimizer), strict=True)) == {
        "lr": 0.25,
        "betas.0": 0.9,
        "betas.1": 0.999,
        "eps": 1e-8,
        "weight_decay": 0,
    }


class _Own(torch.optim.SGD):
    pass


@pytest.mark.parametrize("make", [torch.optim.LBFGS, torch.optim.Rprop, torch.optim.ASGD, torch.optim.Adafactor, _Own])
def test_an_unsupported_optimizer_is_rejected_with_the_supported_ones(make: Any) -> None:
    with pytest.raises(UsageError, match=f"{make.__name__}.*use SGD, Adam, AdamW"):
        OptimizerSpec.from_optimizer(make([drawn(0, 3, 3).requires_grad_()]))


def test_param_groups_with_different_options_are_rejected() -> None:
    groups = [{"params": [drawn(0, 1)]}, {"params": [drawn(1, 1)], "amsgrad": True}]
    with pytest.raises(UsageError, match="group 1 has amsgrad=True and group 0 has False"):
        OptimizerSpec.from_optimizer(torch.optim.Adam(groups))


@pytest.mark.parametrize(
    ("make", "width", "words"),
    [
        (
            torch.optim.Adam,
            4,
            "Adam does not support an embedding table with sparse gradients; use SGD, Adagrad, SparseAdam",
        ),
        (lambda p: torch.optim.SGD(p, momentum=0.9), 4, "momentum=0.9"),
        (lambda p: torch.optim.Adagrad(p, weight_decay=0.1), 4, "weight_decay=0.1.*a param group with weight_decay=0"),
        (torch.optim.SparseAdam, 0, "SparseAdam does not support dense gradients"),
    ],
)
def test_an_optimizer_that_does_not_fit_a_partition_is_rejected(make: Any, width: int, words: str) -> None:
    optimizer = make([drawn(0, 40)])
    rule = OptimizerSpec.from_optimizer(optimizer)
    slot = table(0, 10, 4) if width else cut(40, [], 40)[0]
    with pytest.raises(UsageError, match=words):
        rule.check(slot, rule.read_hyperparameters(optimizer))
    with pytest.raises(UsageError, match=words):
        rule.create(slot, drawn(0, 40)).step(
            Rows(torch.tensor([0]), drawn(0, 1, 4)) if width else drawn(0, 40),
            rule.read_hyperparameters(optimizer),
            1.0,
        )
