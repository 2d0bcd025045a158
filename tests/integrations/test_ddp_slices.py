"""With ``--slices``, each rank of a machine exchanges some rows of each parameter."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import test_ddp
import torch
from test_ddp import Result, assert_equal, proof

from stretto.integrations.ddp.stand_ins import StandIns
from stretto.launch import torchrun

pytestmark = pytest.mark.network
EDITS = str(Path(__file__).with_name("ddp_edits.py"))
run_whole = partial(test_ddp.run, machines=(2, 2))


def run(*arguments: object, **options: object) -> Result:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(torchrun.SLICES, "1")
        return run_whole(*arguments, **options)


@proof
@pytest.mark.parametrize(
    ("style", "strategy"),
    [("habits", "diloco(4)"), ("gan", "local_sgd(3)"), ("teacher", "diloco(4)"), ("swaps", "eager_diloco(4)")],
)
def test_slices_compute_what_one_rank_does_if_the_strategy_treats_each_element_by_itself(
    tmp_path: Path, style: str, strategy: str
) -> None:
    expected, found = run_whole(tmp_path / "whole", strategy, style), run(tmp_path / "slices", strategy, style)
    found.assert_ranks_are_equal()
    assert_equal(found.weights(), expected.weights())
    assert found.outputs[0].count("stretto: ") == expected.outputs[0].count("stretto: ")


@proof
@pytest.mark.parametrize("strategy", ["diloco(4, outer=isotropic, codec=int4)", "streaming_diloco(4, 2)", "noloco(4)"])
def test_all_ranks_end_with_the_model_that_rank_0_has_saved(tmp_path: Path, strategy: str) -> None:
    """The last layer has fewer rows than a machine has ranks."""
    result = run(tmp_path, strategy, "plain", machines=(3, 3))
    result.assert_ranks_are_equal()
    assert_equal(result.weights("saved"), result.weights(5))


def test_slices_have_equal_parts_of_frozen_parameters_too() -> None:
    """Else the other ranks would wait without any progress while the first one averages a large teacher."""
    module = torch.nn.Sequential(torch.nn.Linear(2, 6, bias=False), torch.nn.Linear(6, 9).requires_grad_(False))
    wrapper = SimpleNamespace(module=module, parameters_to_ignore=set())
    for number in range(3):
        stand_ins = StandIns([wrapper], {id(module[0].weight)}, number, 3)
        assert [x.shape for x in stand_ins.tensors] == [(2, 2), (3, 6), (3,)]


@proof
def test_weights_that_only_rank_0_has_written_are_saved_as_they_are(tmp_path: Path) -> None:
    run(tmp_path, "diloco(4, codec=int4)", "merges", script=EDITS).assert_ranks_are_equal()


@proof
def test_a_script_that_resumes_keeps_the_momentum_of_all_slices_or_of_none(tmp_path: Path) -> None:
    expected = run_whole(tmp_path / "whole", "diloco(5)", "resumes").weights()
    assert all(run(tmp_path, "diloco(5)", "resumes", "kill=3:17").codes)
    resumed = run(tmp_path, "diloco(5)", "resumes")
    assert_equal(resumed.weights(), expected)
    assert "".join(resumed.outputs).count("the outer optimizer continues there") == 1
    _, second = (tmp_path / "stretto" / "outer").iterdir()
    second.unlink()
    resumed = run(tmp_path, "diloco(5)", "resumes")
    resumed.assert_ranks_are_equal()
    assert "continues there" not in resumed.outputs[0]


@proof
@pytest.mark.parametrize(
    ("strategy", "machines", "message"),
    [
        ("allreduce", (1, 1), "needs a fixed strategy with local steps"),
        ("auto", (1, 1), "needs a fixed strategy with local steps"),
        ("diloco", (2, 1), "equally many ranks on all machines, not 1 to 2"),
    ],
)
def test_what_cannot_have_slices_is_refused(tmp_path: Path, strategy: str, machines: list[int], message: str) -> None:
    result = run(tmp_path, strategy, "plain", machines=machines)
    assert all(result.codes) and message in result.outputs[0]


@proof
def test_a_model_with_too_few_rows_is_refused(tmp_path: Path) -> None:
    result = run(tmp_path, "local_sgd(4)", "masters", script=EDITS)
    assert all(result.codes) and "none has 2 rows" in result.outputs[0]
