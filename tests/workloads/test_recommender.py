"""The recommender: damaged files are errors that name the line, and the model reaches the lowest possible RMSE."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from support.jobs import SingleAgent, job
from support.tables import parse_ratings

from stretto import workloads
from stretto.cli import _options
from stretto.errors import DataError
from stretto.parameter_server import ServerOptions
from stretto.strategies import allreduce
from stretto.workloads import models, recommender
from stretto.workloads import train as training
from stretto.workloads.models import MatrixFactorization
from stretto.workloads.readers.parts import find_tables
from stretto.workloads.result import combine
from stretto.workloads.train import train

WHOLE = b"196\t242\t3\t881250949\n186\t302\t3\t891717742\n196\t377\t1\t878887116\n"


def test_users_and_items_are_numbered_in_their_order() -> None:
    found = parse_ratings(WHOLE, "u.data")
    assert found.pairs.tolist() == [[1, 0], [0, 1], [1, 2]] and found.pairs.dtype == torch.int64
    assert found.stars.tolist() == [3.0, 3.0, 1.0] and found.stars.dtype == torch.float32
    assert (found.users, found.items) == (2, 3)


@pytest.mark.parametrize("end", [b"", b"\n", b"\r\n"])
def test_the_last_line_needs_no_newline(end: bytes) -> None:
    assert parse_ratings(WHOLE.replace(b"\n", end or b"\n").removesuffix(b"\n"), "x").users == 2


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (b"196 242 3 881250949", r"line 2: expected a number for the rating, found ''"),
        (b"196\t242", r"line 2: expected a number for the rating, found ''"),
        (b"x\t242\t3\t1", r"line 2: expected a whole number for the user, found 'x'"),
        (b"1\t-2\t3\t1", r"line 2: expected a whole number for the item, found '-2'"),
        (b"1\t2\tmany\t1", r"line 2: expected a number for the rating, found 'many'"),
        (b"1\t2\tnan\t1", r"line 2: expected a number for the rating, found 'nan'"),
        (b"1\t2\t1e99\t1", r"line 2: expected a number for the rating, found '1e99'"),
        (b"1\t2\t3\t4\t5", r"line 2: expected 4 fields separated by tabs, found 5"),
        (b"\xff" * 99, r"line 2: this is not UTF-8"),
    ],
)
def test_the_error_for_a_damaged_line_names_it(line: bytes, words: str) -> None:
    lines = WHOLE.split(b"\n")
    lines[1] = line
    with pytest.raises(DataError, match="u.data, " + words):
        parse_ratings(b"\n".join(lines), "u.data")


@given(st.binary(max_size=64) | st.text("0123456789\t\n.-e", max_size=64).map(str.encode))
def test_fuzz_ratings_are_parsed_or_raise_an_error(content: bytes) -> None:
    try:
        found = parse_ratings(content, "x")
    except DataError:
        return
    assert len(found.stars) == len(found.pairs)
    assert bool(found.stars.isfinite().all()) and int(found.pairs.min()) == 0
    assert (found.pairs.max(0).values + 1).tolist() == [found.users, found.items]


def test_an_empty_large_or_missing_file_raises_an_error(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="x is empty"):
        parse_ratings(b"", "x")
    with pytest.raises(DataError, match=r"too few for training and testing; give 10 or more"):
        recommender.split(parse_ratings(WHOLE, "x"))
    path = tmp_path / "u.data"
    path.write_bytes(WHOLE)
    with pytest.raises(DataError, match="has more than 10 bytes"):
        find_tables(path, most=10)
    with pytest.raises(DataError, match=r"none does not exist"):
        recommender.load(tmp_path / "none")


@pytest.mark.parametrize("inside", ["", "recommender", "ml-100k"])
def test_the_file_is_found_in_the_directory_or_its_subfolder(tmp_path: Path, inside: str) -> None:
    (tmp_path / inside).mkdir(exist_ok=True)
    path = tmp_path / inside / "u.data"
    path.write_bytes(WHOLE * 10)
    assert recommender.find(tmp_path) == recommender.find(path) == path
    data = recommender.load(tmp_path)
    assert (len(data.train[1]), len(data.test[1]), data.floor) == (27, 3, None)
    assert (data.metadata["users"], data.metadata["items"]) == (["186", "196"], ["242", "302", "377"])
    assert data.model_arguments == {
        "users": 2,
        "items": 3,
        "mean": pytest.approx(float(data.train[1].mean())),
        "scale": [1, 3],
        "penalty": pytest.approx(3 * 5 / (2 * 27)),
    }


@pytest.mark.slow
def test_only_an_explicit_directory_must_contain_ratings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from click.testing import CliRunner

    from stretto.cli.train import train as command

    found: list[str | None] = []
    monkeypatch.setattr(
        "stretto.cli.train.run_and_summarize", lambda console, job, *_: found.append(job.data) or asked()
    )
    run = CliRunner(env={"STRETTO_DATA": str(tmp_path)}).invoke
    assert run(command, ["recommender"]).exit_code == 0
    assert isinstance(run(command, ["recommender", "--data", str(tmp_path)]).exception, DataError)
    (tmp_path / "recommender").mkdir()
    assert isinstance(run(command, ["recommender"]).exception, DataError)  # it was meant, and is not there
    (tmp_path / "recommender" / "u.data").write_bytes(WHOLE * 10)
    assert run(command, ["recommender"]).exit_code == 0
    assert found == [None, str(tmp_path / "recommender" / "u.data")]


def asked() -> object:
    return combine(job(), [train(SingleAgent(), workloads.get("digits"), "mlp", epochs=1)])


def test_outside_of_a_command_the_directory_counts_as_explicit(tmp_path: Path) -> None:
    settings = {"strategy": "allreduce", "model": None, "link": "auto", "batch_size": None, "seed": 0}
    limits = {"epochs": None, "seconds": None, "target": None}
    with pytest.raises(DataError, match=r"expected one file that ends with .* found none"):
        _options.build_job("recommender", 2, data=str(tmp_path), **settings, **limits)


def test_generated_ratings_are_reproducible_and_have_different_pairs() -> None:
    (made, truth), again = (
        recommender.make_synthetic(40, 30, 2, 600, 0.5),
        recommender.make_synthetic(40, 30, 2, 600, 0.5)[0],
    )
    assert torch.equal(made.pairs, again.pairs) and torch.equal(made.stars, again.stars)
    assert len({tuple(p) for p in made.pairs.tolist()}) == 600
    assert (made.pairs.max(0).values < torch.tensor([40, 30])).all()
    assert float((made.stars - truth).std()) == pytest.approx(0.5, rel=0.1)
    assert not torch.equal(made.stars, recommender.make_synthetic(40, 30, 2, 600, 0.5, seed=1)[0].stars)


def test_generated_ratings_have_the_given_rank() -> None:
    made, truth = recommender.make_synthetic(12, 9, 2, 12 * 9, 0.0)
    whole = torch.empty(12, 9).index_put_((made.pairs[:, 0], made.pairs[:, 1]), truth)
    without = whole - whole.mean(0) - whole.mean(1, keepdim=True) + whole.mean()  # the biases' part is taken out
    assert torch.linalg.matrix_rank(without, atol=1e-4) == 2 and torch.equal(made.stars, truth)


def test_the_floor_is_the_rmse_of_the_noise_free_ratings() -> None:
    made, truth = recommender.make_synthetic(40, 30, 2, 600, 0.5)
    data = recommender.split(made, truth)
    assert (len(data.train[1]), len(data.test[1])) == (540, 60)
    known = {tuple(p): t for p, t in zip(made.pairs.tolist(), truth.tolist(), strict=True)}
    said = torch.tensor([known[tuple(p)] for p in data.test[0].tolist()])
    assert data.floor == pytest.approx(float((said - data.test[1]).square().mean().sqrt()))


def test_a_rating_is_the_sum_of_mean_biases_and_product() -> None:
    model = MatrixFactorization(users=3, items=2, rank=2, mean=3.5)
    with torch.no_grad():
        model.users.weight.copy_(torch.tensor([[0.0, 0, 0], [0, 0, 0], [0.25, 1, 2]]))
        model.items.weight.copy_(torch.tensor([[-0.5, 3, 4], [0, 0, 0]]))
    assert model(torch.tensor([[2, 0], [0, 1]])).tolist() == [3.5 + 0.25 - 0.5 + 3 + 8, 3.5]


@pytest.mark.parametrize("sparse", [False, True])
def test_the_penalty_affects_only_rows_of_the_batch(sparse: bool) -> None:
    torch.manual_seed(0)
    model = MatrixFactorization(users=5, items=4, rank=2, sparse=sparse)
    pairs, stars = torch.tensor([[1, 0], [1, 3], [4, 0]]), torch.tensor([1.0, 2.0, 3.0])
    loss = torch.nn.functional.mse_loss(model(pairs), stars)
    loss.backward()
    got = [t.weight.grad.to_dense() if sparse else t.weight.grad for t in (model.users, model.items)]
    rows = [t.weight.detach().clone().requires_grad_() for t in (model.users, model.items)]
    users, items = rows[0][pairs[:, 0]], rows[1][pairs[:, 1]]
    said = users[:, 0] + items[:, 0] + (users[:, 1:] * items[:, 1:]).sum(1)
    charged = (said - stars).square() + models.PENALTY * (users.square().sum(1) + items.square().sum(1))
    charged.mean().backward()
    for mine, theirs in zip(got, rows, strict=True):
        torch.testing.assert_close(mine, theirs.grad)


@pytest.mark.proof
@pytest.mark.slow
def test_training_comes_within_two_percent_of_the_floor() -> None:
    outcome = train(SingleAgent(), workloads.get("recommender"), "factors", epochs=3)
    result = combine(job(workload="recommender"), [outcome])
    assert result.floor is not None and result.rmse is not None
    assert result.rmse == pytest.approx(result.loss**0.5) and result.ratio == result.rmse / result.floor
    assert 1.0 < result.ratio < 1.02
    assert result.proof.startswith("360,000 samples, each exactly once in each of 3 epochs")


def test_sparse_and_dense_gradients_give_the_same_weights() -> None:
    """Adagrad without weight decay does not change unused rows, so sparse and dense gradients are equivalent."""
    data = recommender.split(*recommender.make_synthetic(50, 40, 3, 1500))
    trained = []
    for sparse in (False, True):
        torch.manual_seed(0)
        model = workloads.get("recommender").model("factors", **data.model_arguments, sparse=sparse)
        optimizer = workloads.get("recommender").optimizer(model)
        for pairs, stars in zip(data.train[0].split(50), data.train[1].split(50), strict=True):
            torch.nn.functional.mse_loss(model(pairs), stars).backward()
            optimizer.step()
            optimizer.zero_grad()
        trained.append(model.state_dict())
    for name, dense in trained[0].items():
        torch.testing.assert_close(trained[1][name], dense)


def test_embeddings_are_sparse_only_with_parameter_servers() -> None:
    served = replace(allreduce(), exchange=ServerOptions())
    assert training._sparse_argument(workloads.get("recommender"), served) == {"sparse": True}
    assert training._sparse_argument(workloads.get("recommender"), "allreduce") == {}
    assert training._sparse_argument(workloads.get("digits"), served) == {}


def test_a_rating_within_half_a_star_is_correct() -> None:
    assert recommender.within_half_star(torch.tensor([3.5, 3.4, 5.0]), torch.tensor([4.0, 4.0, 5.0])).tolist() == [
        True,
        False,
        True,
    ]


def test_ratio_and_rmse_are_null_if_they_do_not_apply() -> None:
    digits = combine(job(), [train(SingleAgent(), workloads.get("digits"), "mlp", epochs=1)])
    assert digits.rmse is digits.floor is digits.ratio is None
