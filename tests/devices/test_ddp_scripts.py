"""``stretto torchrun`` with a device for each rank."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path

import pytest
import torch
from support.devices import COUNT, standin_only

from stretto.launch import torchrun
from tests.integrations import test_ddp

pytestmark = [pytest.mark.network, pytest.mark.skipif(COUNT < 3, reason="it needs three GPUs")]
proof = pytest.mark.proof
run = partial(test_ddp.run, script=str(Path(__file__).with_name("ddp_on_devices.py")), machines=(2, 1))


def test_a_collective_in_backward_trains_as_under_torchrun(tmp_path: Path) -> None:
    expected, found = (run(tmp_path / str(one), one, "collective").weights(1) for one in (None, "allreduce"))
    torch.testing.assert_close(found, expected)


@proof
def test_the_constructor_sends_only_tensors_that_differ_and_each_piece_by_itself(tmp_path: Path) -> None:
    result = run(tmp_path, "diloco(4)", "frozen_base")
    result.assert_ranks_are_equal()
    assert result.weights()["pieces"] == [4096] * 4


@proof
@standin_only
def test_an_evaluation_takes_a_bounded_piece_of_device_memory(tmp_path: Path) -> None:
    result = run(tmp_path, "diloco(4)", "evaluation")
    assert all(result.weights(rank)["peak"] < 40 << 20 for rank in range(3))


@proof
@standin_only
def test_a_local_step_adds_fewer_than_ten_kernels_and_no_wait(tmp_path: Path) -> None:
    plain, found = (run(tmp_path / str(one), one, "local_step").weights() for one in (None, "diloco(16)"))
    assert found["kernels"] - plain["kernels"] < 10 and found["waits"] == plain["waits"], (plain, found)


@proof
@standin_only
def test_the_optimizer_of_rank_0_reaches_a_device_without_a_second_copy_there(tmp_path: Path) -> None:
    decisions = enumerate([(0, "diloco(2)"), (3, "allreduce")])
    events = [{"event": "decide", "review": i, "called": at, "strategy": s, "shares": []} for i, (at, s) in decisions]
    (tmp_path / "replay.jsonl").write_text("".join(f"{json.dumps(event)}\n" for event in events))
    result = run(tmp_path, f"auto(replay='{tmp_path}/replay.jsonl')", "common_optimizers")
    assert "diloco(2) → allreduce" in result.outputs[0]
    test_ddp.assert_equal(result.weights(0)["state"], result.weights(2)["state"])
    assert result.weights(1)["peak"] < 2, "the state of Adam has twice the size of the model"


@proof
@standin_only
def test_a_captured_backward_pass_is_refused(tmp_path: Path) -> None:
    result = run(tmp_path, "diloco(4)", "captured")
    assert all(result.codes) and "backward() is captured in a CUDA graph" in result.outputs[0]


@proof
@pytest.mark.skipif(COUNT < 4, reason="it needs four GPUs")
def test_each_device_computes_the_outer_step_of_its_slice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    whole = run(tmp_path / "whole", "diloco(2, codec=int4)", "large_matrix", machines=(2, 2))
    monkeypatch.setenv(torchrun.SLICES, "1")
    result = run(tmp_path / "slices", "diloco(2, codec=int4)", "large_matrix", machines=(2, 2))
    result.assert_ranks_are_equal()
    assert all(f":{rank} computes the outer step" in result.outputs[rank] for rank in range(2))
    torch.testing.assert_close(result.weights(), whole.weights(), rtol=0, atol=1e-5)
