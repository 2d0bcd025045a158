"""Every strategy with every kind of training loop gives the same result as a single process."""

from __future__ import annotations

import math
import shutil
from pathlib import Path
from typing import Any

import pytest
from pytest import approx
from support import loops
from support.loops import GOAL
from support.processes import agents

from stretto import strategies
from stretto.errors import UsageError

pytestmark = pytest.mark.network

EXACT = {
    "allreduce": "allreduce",
    "delayed": "delayed",
    "demo": "demo(0.5, 0.5, block=8)",
    "local_sgd": "local_sgd(4)",
    "post_local_sgd": "post_local_sgd(8, 4)",
    "hierarchical_local_sgd": "hierarchical_local_sgd(2, 8)",
    "diloco": "diloco(4, 1.0, 0.0)",
    "streaming_diloco": "streaming_diloco(4, 2, outer_lr=1.0, outer_momentum=0.0)",
    "eager_diloco": "eager_diloco(4, outer_lr=1.0, outer_momentum=0.0)",
    "gossip_sgd": "gossip_sgd(settle=4)",
    "push_sum": "push_sum(settle=4)",
    "async_gossip": "async_gossip(settle=4)",
    "bsp": "bsp",
}
"""With these arguments, parameters change exactly as in one process if gradients do not depend on them."""
OTHERS = {
    "sparse_loco": "sparse_loco(4, 0.5, values=fp16)",
    "decoupled_diloco": "decoupled_diloco(4, settle=4, outer_lr=1.0, outer_momentum=0.0)",
    "easgd": "easgd(4)",
    "async_easgd": "async_easgd(4, settle=4)",
    "noloco": "noloco(4, settle=4)",
    "ssp": "ssp(2)",
    "asp": "asp",
    "delayed_nesterov": "delayed_nesterov(4, 1.0, 0.0)",
}
"""These strategies pull agents to a centre, send only some elements, use old weights, or apply every push
separately.
"""
MOMENTUM = {
    "diloco": "diloco(4)",
    "streaming_diloco": "streaming_diloco(4, 2)",
    "eager_diloco": "eager_diloco(4)",
    "decoupled_diloco": "decoupled_diloco(4, settle=4)",
}
"""Strategies with an outer optimizer that has momentum."""
ONE_OF_EACH_KIND = {"allreduce", "diloco", "async_gossip", "bsp"}
"""Exchanges of gradients, of pseudo-gradients, with some peers, and with parameter servers. CI runs these;
`make proofs` runs the other strategies."""
SERVED = {"bsp", "ssp", "asp", "delayed_nesterov"}


def unless(quick: bool) -> list[pytest.MarkDecorator]:
    return [] if quick else [pytest.mark.proof]


def text(name: str) -> str:
    return (EXACT | OTHERS)[name]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("name", "size"),
    [
        pytest.param(name, size, marks=unless(name in ONE_OF_EACH_KIND and size == (1 if name == "allreduce" else 3)))
        for name in strategies.__all__
        for size in (1, 3)
    ],
)
def test_parameters_and_buffers_are_the_same_when_resumed_by_another_number_of_agents(
    name: str, size: int, tmp_path: Path
) -> None:
    """Two agents train to the end. Then one or three agents resume from a checkpoint in the middle."""
    place = tmp_path / "saved"
    lives = agents(2, loops.train_plainly, text(name), name == "delayed", str(place))
    steps, moved = loops.expected_alone()
    check(name, lives, steps)
    within = 1e-3 if name in EXACT else 0.35
    assert lives[0]["weighed"] == approx(moved, rel=within)
    first, *_ = sorted(place.glob("*/step-*"))
    [shutil.rmtree(later) for later in place.glob("*/step-*") if later != first]
    lives = agents(size, loops.train_plainly, text(name), name == "delayed", str(place))
    assert lives[0]["resumed"]
    check(name, lives, lives[0]["steps"])


def check(name: str, lives: list[dict[str, Any]], steps: int) -> None:
    """Compare with the expected result of :func:`loops.train_plainly` after ``steps`` steps, at all agents."""
    life = lives[0]
    assert all(other == life for other in lives)
    within = 0.01 if name in EXACT else 0.35
    assert life["drawn"] == approx([GOAL] * 8, abs=0.1 if name in EXACT else 1.0)
    assert life["mean"] == approx([5.0, 5.0], abs=2.5 if name in SERVED else 1.0)
    assert life["mask"] == [[0.0, -math.inf, -math.inf], [0.0, 0.0, -math.inf], [0.0, 0.0, 0.0]]
    assert life["table"] == [0, 1, 2, 3, 4]
    later = 4 if name == "streaming_diloco" else 0  # (its fragments resume from different steps)
    if name not in SERVED:
        assert life["steps"] == steps <= life["seen"] <= steps + later
    if name not in SERVED or name == "bsp":
        assert life["steady"] == approx(steps, rel=within, abs=later)
        assert life["coarse"] == approx([steps] * 2, rel=within, abs=later)
    assert "exactly once" in life["proof"]


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=unless(name in ONE_OF_EACH_KIND)) for name in strategies.__all__]
)
def test_several_losses_optimizers_and_scalers_train_as_in_one_process(name: str) -> None:
    """Weights that are loaded after ``prepare()``, or clamped by the script, are kept."""
    edited = name not in SERVED
    lives = agents(2, loops.train_mixed, MOMENTUM.get(name) or text(name), name not in ("bsp", "ssp", "asp"), edited)
    assert lives[0] == lives[1]
    for part in ("one", "two", "generator"):
        assert lives[0][part] == approx([GOAL] * 2, abs=0.1 if name in EXACT else 1.0), part
    if edited:
        assert lives[0]["loaded"] == approx([10.0] * 2, abs=1e-3)
        assert lives[0]["clamped"] == approx([0.5] * 2, abs=1e-3)


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=unless(name in ("diloco", "bsp"))) for name in strategies.__all__]
)
def test_a_loss_over_the_samples_of_all_agents_trains_as_in_one_process_or_is_refused(name: str) -> None:
    if name not in ("allreduce", "bsp", "delayed", "demo"):
        with pytest.raises(UsageError, match="SyncBatchNorm needs agents that make each step together"):
            agents(2, loops.train_across, text(name))
        return
    first, second = agents(2, loops.train_across, text(name), 16)
    assert first == second < (1e-6 if name in ("allreduce", "bsp") else math.inf)


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=unless(name in ("diloco", "bsp"))) for name in strategies.__all__]
)
def test_agents_draw_other_noise_and_evaluate_as_one_process(name: str) -> None:
    for life in agents(2, loops.train_with_noise_and_evaluate, text(name)):
        assert life == {"repeated": 0, "predictions": approx(0, abs=1e-6), "loss": approx(0, abs=1e-5)}


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=unless(name in ("allreduce", "diloco"))) for name in strategies.__all__]
)
def test_teachers_optimizers_and_complex_weights_end_equal_on_all_agents(name: str) -> None:
    first, second = agents(2, loops.train_with_teacher, text(name))
    assert first == second
    assert (first["lr"], first["teacher"]) == (loops.RATE, approx([5.0] * 3, abs=1.5))
    assert first["complex"] == approx([1.0, -2.0], abs=0.1 if name in EXACT else 1.0)


@pytest.mark.proof
@pytest.mark.parametrize("name", sorted(EXACT.keys() - SERVED - {"delayed", "demo"}))
def test_two_loaders_with_small_uneven_batches_move_weights_as_in_one_process(name: str) -> None:
    for life in agents(2, loops.train_with_two_loaders, text(name)):
        assert life == {"largest": [1, 3], "moved": approx([5.0, 5.0], rel=1e-3)}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", sorted(SERVED))
def test_changing_weights_held_by_servers_raises_an_error(name: str) -> None:
    with pytest.raises(UsageError, match="load weights before prepare"):
        agents(2, loops.train_mixed, text(name), name == "delayed_nesterov", True)
