"""Workloads: reading and verifying their data, their models, and the training loop."""

from __future__ import annotations

import gzip
import hashlib
import math
import os
import socket
import struct
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from support.jobs import Counts, SingleAgent, job
from torch.nn import functional

from stretto import workloads
from stretto.data import Shard
from stretto.errors import DataError, UnknownName
from stretto.workloads import digits, download, mnist, shakespeare
from stretto.workloads import train as training
from stretto.workloads.base import Data, Split
from stretto.workloads.download import Remote, Source, locate
from stretto.workloads.result import (
    PROGRESS_FIFO,
    Progress,
    ProgressPipe,
    combine,
    read_outcomes,
    write_outcome,
)
from stretto.workloads.train import train


def idx_bytes(array: np.ndarray[Any, np.dtype[np.uint8]]) -> bytes:
    return bytes([0, 0, 8, array.ndim]) + struct.pack(f">{array.ndim}I", *array.shape) + array.tobytes()


@given(st.lists(st.integers(0, 5), min_size=1, max_size=4), st.randoms(use_true_random=False))
def test_idx_arrays_are_read_as_they_were_written(shape: list[int], random: Any) -> None:
    array = np.frombuffer(random.randbytes(int(np.prod(shape))), np.uint8).reshape(shape)
    assert np.array_equal(mnist.parse_idx(idx_bytes(array), "x"), array)


@given(st.binary(max_size=64))
def test_fuzz_idx_bytes_are_parsed_or_raise_an_error(content: bytes) -> None:
    try:
        array = mnist.parse_idx(content, "x")
    except DataError:
        return
    assert idx_bytes(array) == content


@given(st.integers(0, 39), st.integers(0, 255))
def test_fuzz_a_damaged_idx_header_raises_an_error_or_gives_another_array(at: int, byte: int) -> None:
    whole = bytearray(idx_bytes(np.arange(24, dtype=np.uint8).reshape(2, 3, 4)))
    whole[at] = byte
    try:
        array = mnist.parse_idx(bytes(whole), "x")
    except DataError:
        return
    assert array.size == 24


@given(st.integers(0, 200))
def test_fuzz_a_truncated_gzip_file_raises_an_error(tmp_path_factory: pytest.TempPathFactory, at: int) -> None:
    whole = gzip.compress(idx_bytes(np.random.default_rng(0).integers(0, 256, (4, 50), np.uint8)))
    path = tmp_path_factory.getbasetemp() / "cut.gz"
    path.write_bytes(whole[:at])
    with pytest.raises(DataError, match=r"cut.gz is (truncated|not an IDX)"):
        mnist.read_idx(path)


def test_a_file_larger_than_allowed_is_not_read_into_memory(tmp_path: Path) -> None:
    path = tmp_path / "big.gz"
    path.write_bytes(gzip.compress(bytes(1 << 20)))
    with pytest.raises(DataError, match="more than 1,000 bytes"):
        mnist.read_idx(path, most=1000)


SMALL = (b"some images", b"some labels")


@pytest.fixture
def source(tmp_path: Path) -> Source:
    """Returns a data set of two small files, whose mirror is a folder."""
    mirror = tmp_path / "mirror"
    mirror.mkdir()
    files = tuple(
        Remote(name, len(content), hashlib.sha256(content).hexdigest())
        for name, content in zip(("images.gz", "labels.gz"), SMALL, strict=True)
    )
    for file, content in zip(files, SMALL, strict=True):
        (mirror / file.name).write_bytes(content)
    return Source("toys", files, (f"file://{tmp_path}/nowhere/", f"file://{mirror}/"))


def test_missing_and_damaged_files_are_downloaded_from_the_first_working_mirror(source: Source, tmp_path: Path) -> None:
    folder = locate(source, tmp_path / "cache")
    assert [(folder / f.name).read_bytes() for f in source.files] == list(SMALL)
    assert sorted(p.name for p in folder.iterdir()) == ["images.gz", "labels.gz"]
    offline = Source(source.name, source.files, ("file:///nowhere/",))
    assert locate(offline, tmp_path / "cache") == folder
    (folder / "images.gz").write_bytes(b"some imagez")
    assert (locate(source, tmp_path / "cache") / "images.gz").read_bytes() == SMALL[0]


def test_a_mirror_with_wrong_content_is_skipped(source: Source, tmp_path: Path) -> None:
    (tmp_path / "mirror" / "labels.gz").write_bytes(b"evil labels")
    with pytest.raises(DataError, match=r"cannot download labels.gz.*--data FOLDER.*invalid hash value"):
        locate(source, tmp_path / "cache")
    assert not (tmp_path / "cache" / "toys" / "labels.gz").exists()


FOUR = ("train-images-idx3-ubyte", "train-labels-idx1-ubyte", "t10k-images-idx3-ubyte", "t10k-labels-idx1-ubyte")


def write_images(folder: Path, names: tuple[str, ...] = FOUR, end: str = "", side: int = 12) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name in names:
        count = 20 if "train" in name else 5
        values = np.arange(count * side * side) % 251 if "images" in name else np.arange(count) % 12
        content = idx_bytes(values.astype(np.uint8).reshape((count, side, side) if "images" in name else count))
        (folder / f"{name}{end}").write_bytes(gzip.compress(content) if end == ".gz" else content)


@pytest.mark.parametrize("end", ["", ".gz"])
@pytest.mark.parametrize("inside", ["", "fashion-mnist", "FashionMNIST/raw", "raw"])
def test_idx_files_are_found_in_usual_folders(tmp_path: Path, inside: str, end: str) -> None:
    write_images(tmp_path / inside, end=end)
    workload = workloads.get("fashion-mnist")
    data = workload.load(workload.find(tmp_path))
    assert data.train[0].shape == (20, 1, 12, 12) and data.test[1].tolist() == [0, 1, 2, 3, 4]
    model = workload.model("cnn", **data.model_arguments)
    assert model(data.test[0]).shape == (5, 12)


def test_a_tenth_is_for_testing_if_there_are_no_files_for_it(tmp_path: Path) -> None:
    write_images(tmp_path, FOUR[:2])
    data = workloads.get("mnist").load(tmp_path / FOUR[0])
    assert (len(data.train[1]), len(data.test[1])) == (18, 2)


def test_missing_and_ambiguous_idx_files_are_named(tmp_path: Path) -> None:
    find = workloads.get("mnist").find
    with pytest.raises(DataError, match=r"mnist: .* lacks train-images-idx3-ubyte, train-labels-idx1-ubyte"):
        find(tmp_path)
    write_images(tmp_path, FOUR[:1])
    with pytest.raises(DataError, match=r"lacks train-labels-idx1-ubyte \(or the same with .gz"):
        find(tmp_path)
    with pytest.raises(DataError, match=r"none does not exist; --data takes a folder"):
        find(tmp_path / "none")
    write_images(tmp_path, ("emnist-train-images-idx3-ubyte",))
    with pytest.raises(DataError, match=r"has several data sets: emnist-train-images-idx3-ubyte, train-images"):
        find(tmp_path)


def test_digits_have_a_fixed_split_and_values_from_0_to_1() -> None:
    data = digits.load()
    (x, y), (test_x, test_y) = data.train, data.test
    assert x.shape == (1437, 1, 8, 8) and test_x.shape == (360, 1, 8, 8)
    assert x.min() == 0 and x.max() == 1 and x.dtype == torch.float32
    assert y.shape == (1437,) and y.dtype == torch.int64 and set(test_y.tolist()) == set(range(10))
    assert torch.equal(x, digits.load().train[0])


def test_the_digits_are_the_test_set_as_it_was_published() -> None:
    data = digits.load()
    images, labels = (torch.cat([ours, others]) for ours, others in zip(data.train, data.test, strict=True))
    assert labels.bincount().tolist() == [178, 182, 177, 183, 181, 182, 181, 179, 174, 180]
    assert (images * 16).sum() == 561718


@pytest.mark.parametrize(("name", "side"), [("digits", 8), ("mnist", 28), ("fashion-mnist", 28)])
def test_every_model_of_images_maps_them_to_ten_scores(name: str, side: int) -> None:
    workload = workloads.get(name)
    for model in workload.models:
        assert workload.model(model)(torch.rand(3, 1, side, side)).shape == (3, 10)


def test_the_default_model_is_one_of_the_models() -> None:
    assert all(workload.default_model in workload.models for workload in workloads.WORKLOADS.values())


def test_model_sizes_match_the_documentation() -> None:
    named = {"cnn": "mnist", "mlp-10m": "mnist", "gpt": "shakespeare"}
    sizes = {m: sum(p.numel() for p in workloads.get(w).model(m).parameters()) for m, w in named.items()}
    assert sizes == {"cnn": 421_642, "mlp-10m": 10_020_874, "gpt": 809_856}


def test_an_untrained_gpt_has_the_loss_of_a_uniform_guess() -> None:
    torch.manual_seed(0)
    tokens = torch.randint(shakespeare.VOCABULARY, (8, shakespeare.CONTEXT + 1))
    scores = workloads.get("shakespeare").model("gpt")(tokens[:, :-1])
    assert scores.shape == (8, shakespeare.CONTEXT, shakespeare.VOCABULARY)
    assert abs(shakespeare.loss(scores, tokens[:, 1:]).item() - math.log(shakespeare.VOCABULARY)) < 0.1


def test_the_attention_of_the_gpt_is_causal() -> None:
    torch.manual_seed(0)
    model = workloads.get("shakespeare").model("gpt")
    one, other = torch.randint(shakespeare.VOCABULARY, (2, 1, shakespeare.CONTEXT))
    mixed = torch.cat([one[:, :20], other[:, 20:]], dim=1)
    torch.testing.assert_close(model(mixed)[:, :20], model(one)[:, :20])
    torch.testing.assert_close(model(one[:, :20]), model(one)[:, :20])


def test_windows_predict_every_character_once() -> None:
    text = torch.arange(100)
    given, wanted = shakespeare.windows(text, context=8)
    assert wanted.flatten().tolist() == list(range(1, 97)) and torch.equal(wanted, given + 1)


def test_accuracy_of_text_counts_characters() -> None:
    workload = workloads.get("shakespeare")
    given, wanted = shakespeare.windows(torch.randint(shakespeare.VOCABULARY, (5 * shakespeare.CONTEXT + 1,)))
    right, loss, count = training.count_correct(workload, PerfectModel(wanted), given, wanted)
    assert (right, count) == (5 * shakespeare.CONTEXT, 5 * shakespeare.CONTEXT)
    assert loss == pytest.approx(0.0, abs=1e-3)


class PerfectModel(torch.nn.Module):
    """A model that knows all targets."""

    def __init__(self, answers: torch.Tensor) -> None:
        super().__init__()
        self.answers = answers

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return 100.0 * functional.one_hot(self.answers, shakespeare.VOCABULARY)


def test_the_error_for_an_unknown_name_suggests_similar_ones() -> None:
    with pytest.raises(UnknownName, match=r"no workload is named 'fashion-mnits'; did you mean fashion-mnist"):
        workloads.get("fashion-mnits")
    with pytest.raises(UnknownName, match=r"no model of digits is named 'mlpp'; did you mean mlp"):
        workloads.get("digits").model("mlpp")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "reach"),
    [
        ("mlp", 0.95),
        pytest.param("cnn", 0.97, marks=pytest.mark.proof),
        pytest.param("lstm", 0.93, marks=pytest.mark.proof),
    ],
)
def test_digits_are_learned_with_the_default_settings(model: str, reach: float) -> None:
    assert train(SingleAgent(), workloads.get("digits"), model).accuracy > reach


def test_every_sample_is_trained_once_in_each_epoch() -> None:
    told: list[Progress] = []
    outcome = train(SingleAgent(), workloads.get("digits"), "mlp", epochs=3, progress=told.append)
    result = combine(job(), [outcome])
    assert result.proof.startswith("1,437 samples, each exactly once in each of 3 epochs; ledger ")
    assert result.samples == 3 * 1437 and result.steps == 36 and result.finished == [0]
    assert (told[0].step, told[-1].step, told[-1].accuracy) == (1, 36, outcome.accuracy)
    assert result.reached is None and result.digests == ["d"]


@pytest.mark.parametrize("tests", [True, False])
def test_the_end_of_an_epoch_runs_a_test_only_if_requested(tests: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    steps: list[int] = []
    agent = SingleAgent()

    def evaluate(*_: object) -> training.Score:
        steps.append(agent.steps)
        return training.Score(0.5, 1.0)

    monkeypatch.setattr(training, "evaluate", evaluate)
    outcome = train(agent, workloads.get("digits"), "mlp", epochs=3, tests=tests)
    assert steps == ([12, 24, 36] if tests else [36])
    assert outcome.accuracy == 0.5


class LocalAgent(SingleAgent):
    """An agent with local steps, whose last exchange comes after the third epoch.

    It has the weights of the others only at the steps at which it synchronizes.
    """

    def __init__(self) -> None:
        self.synchronized_at = set[int]()

    def synchronize(self) -> None:
        self.synchronized_at.add(self.steps)

    def shard(self, *args: Any, **options: Any) -> Any:
        shard = super().shard(*args, **options)

        class Loader:
            lockstep, proof = True, shard.proof

            def __iter__(self) -> Iterator[Any]:
                return iter(shard)

            @property
            def sample_progress(self) -> tuple[int, ...]:
                return tuple(min(samples, 2 * 1437) for samples in shard.sample_progress)

        return Loader()


@pytest.mark.parametrize("best", [1, 2])
def test_the_result_is_that_of_the_best_epoch_on_the_development_data(
    best: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All agents keep the same weights of that epoch."""
    agent = LocalAgent()
    data = replace(digits.load(), development=(torch.zeros(1), torch.zeros(1)))
    scores, weights = iter([0.2, 0.5 + 0.1 * (best == 1), 0.55]), list[float]()

    def evaluate(_agent: object, _workload: object, model: torch.nn.Module, split: Split, _: Data) -> training.Score:
        weight = float(next(model.parameters()).detach().sum())
        if split is data.test:
            return training.Score(weight, 1.0)
        assert agent.steps in agent.synchronized_at
        weights.append(weight)
        return training.Score(next(scores), 1.0)

    monkeypatch.setattr(training, "evaluate", evaluate)
    outcome = train(agent, replace(workloads.get("digits"), load=lambda _: data), "mlp", epochs=3)
    assert outcome.accuracy == weights[best] and len(set(weights)) == 3


def test_training_ends_when_the_target_is_reached() -> None:
    outcome = train(SingleAgent(), workloads.get("digits"), "mlp", target=0.8)
    assert outcome.accuracy >= 0.8 and outcome.steps < 60
    assert combine(job(target=0.8), [outcome]).reached is True
    assert combine(job(target=1.0), [outcome]).reached is False


def test_training_ends_at_the_time_limit() -> None:
    outcome = train(SingleAgent(), workloads.get("digits"), "mlp", seconds=0.05)
    assert outcome.steps % 10 == 0 and outcome.seconds >= 0.05


class InfrequentAgent(SingleAgent):
    """An agent that exchanges every 21 steps. It records after how many samples the agents compared a value."""

    def __init__(self) -> None:
        self.drawn, self.looks = 0, list[int]()

    def shard(self, dataset: Any, batch_size: int, epochs: int = 1, seed: int = 0, **meeting: Any) -> Any:
        agent, batches = self, Shard(dataset, batch_size, epochs=epochs, seed=seed)

        class FakeLoader:
            lockstep = True
            sample_progress = 0, 0

            def __iter__(self) -> Iterator[Any]:
                for batch in batches:
                    agent.drawn += 1
                    exchanged = agent.drawn // 21 * 21
                    self.sample_progress = self.sample_progress[1], exchanged * batch_size
                    agent.steps = exchanged
                    yield batch

            def proof(self) -> str:
                return ""

        return FakeLoader()

    def mean(self, value: float, /) -> float:
        self.looks.append(self.drawn)
        return value


def test_the_time_limit_is_checked_at_each_infrequent_exchange() -> None:
    agent = InfrequentAgent()
    train(agent, workloads.get("digits"), "mlp", epochs=6, seconds=1000.0, tests=False)
    assert agent.looks[:4] == [0, 21, 42, 63]


def test_waiting_during_tests_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    agent, counts = SingleAgent(), Counts()

    def evaluate(*_: object) -> training.Score:
        counts.waiting += 1.0
        return training.Score(0.5, 1.0)

    monkeypatch.setattr(training, "evaluate", evaluate)
    monkeypatch.setattr(agent, "report", lambda: counts)
    assert train(agent, workloads.get("digits"), "mlp", epochs=2).waiting == 0


def test_the_same_seed_gives_the_same_training() -> None:
    one, two, other = (train(SingleAgent(), workloads.get("digits"), "mlp", epochs=2, seed=s) for s in (1, 1, 2))
    assert one.loss == two.loss != other.loss


def test_outcomes_are_written_completely_and_read_by_rank(tmp_path: Path) -> None:
    outcome = train(SingleAgent(), workloads.get("digits"), "mlp", epochs=1)
    write_outcome(tmp_path, outcome)
    assert list(read_outcomes(tmp_path, 3)) == [outcome]


def test_progress_messages_never_block_training(tmp_path: Path, make_fifo: Callable[[Path], int]) -> None:
    progress = Progress(
        rank=0,
        agents=1,
        step=1,
        epoch=0,
        samples=1,
        seconds=1.0,
        loss=1.0,
        accuracy=None,
        sent_training=0,
        waiting=0,
    )
    without_reader = ProgressPipe(tmp_path)
    without_reader.send(progress)
    make_fifo(tmp_path / PROGRESS_FIFO)
    news = ProgressPipe(tmp_path)
    for _ in range(2000):
        news.send(progress)
    news.close()


@pytest.fixture
def make_fifo() -> Iterator[Callable[[Path], int]]:
    opened: list[int] = []

    def make(path: Path) -> int:
        os.mkfifo(path)
        opened.append(os.open(path, os.O_RDWR))
        return opened[-1]

    yield make
    for pipe in opened:
        os.close(pipe)


@pytest.mark.slow
def test_fashion_mnist_is_read_if_the_data_are_available() -> None:
    data = workloads.get("fashion-mnist").load(given("fashion-mnist"))
    assert data.train[0].shape == (60_000, 1, 28, 28) and data.test[1].bincount().tolist() == [1000] * 10


def test_a_text_of_ones_own_has_its_own_characters(tmp_path: Path) -> None:
    (tmp_path / "été.txt").write_text("Où est l'été ? Ça va.\r\n" * 60, "utf-8")
    workload = workloads.get("shakespeare")
    data = workload.load(workload.find(tmp_path))
    characters = data.metadata["characters"]
    assert characters == "".join(sorted(set("Où est l'été ? Ça va.\n")))
    assert "".join(characters[i] for i in data.train[0][0, :13].tolist()) == "Où est l'été "
    assert workload.model("gpt", **data.model_arguments)(data.test[0]).shape[-1] == len(characters)
    (tmp_path / "été.txt").write_text("short")
    with pytest.raises(DataError, match="has 5 characters; give a text of at least"):
        workload.load(tmp_path / "été.txt")


def test_the_last_tenth_of_shakespeare_is_for_testing() -> None:
    data = workloads.get("shakespeare").load(given("shakespeare"))
    (x, y), (test_x, test_y) = data.train, data.test
    assert x.shape == y.shape == (shakespeare.TRAINING, shakespeare.CONTEXT)
    assert test_x.shape == test_y.shape == (1_742, shakespeare.CONTEXT)
    assert sorted(set(x.flatten().tolist())) == list(range(shakespeare.VOCABULARY))
    assert torch.equal(x[1:, 0], y[:-1, -1]) and x.dtype == torch.int64
    assert x[0, :6].tolist() == [18, 47, 56, 57, 58, 1]  # "First "


@pytest.mark.slow
def test_a_gpt_learns_shakespeare() -> None:
    whole, data = workloads.get("shakespeare"), given("shakespeare")

    def some(folder: Path | None) -> Data:
        loaded = whole.load(folder)
        return Data((loaded.train[0][:960], loaded.train[1][:960]), (loaded.test[0][:100], loaded.test[1][:100]))

    outcome = train(SingleAgent(), replace(whole, load=some), "gpt", epochs=1, batch_size=16, data=data)
    assert outcome.steps == 60 and outcome.loss < 2.8 and outcome.accuracy > 0.2


def given(name: str) -> Path:
    """Returns the directory with the data of a workload; skips the test if there is none."""
    found = os.environ.get("STRETTO_DATA")
    if not found or not (Path(found) / name).is_dir():
        pytest.skip(f"$STRETTO_DATA names no directory with {name}")
    return Path(found)


def test_a_silent_mirror_is_given_up(monkeypatch: pytest.MonkeyPatch, source: Source, tmp_path: Path) -> None:
    monkeypatch.setattr(download, "TIMEOUT", 0.05)
    monkeypatch.setenv("no_proxy", "*")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        mirrors = (f"http://127.0.0.1:{silent.getsockname()[1]}/", *source.mirrors)
        folder = locate(Source(source.name, source.files, mirrors), tmp_path / "cache")
    assert {p.read_bytes() for p in folder.iterdir()} == set(SMALL) and socket.getdefaulttimeout() is None
