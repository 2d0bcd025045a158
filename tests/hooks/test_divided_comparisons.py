"""The machines have the same dataset, and different batches."""

from dataclasses import dataclass, make_dataclass
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from support.divided_data import DATA, LOADERS, assert_each_sample_once_per_epoch, draw, run, run_all
from torch.utils.data import (
    DataLoader,
    get_worker_info,
)

from stretto.errors import Disagreement
from stretto.joined.protocol import equal_inputs
from stretto.joined.protocol.data_checks import check_data
from stretto.joined.protocol.run_state import RunState


def compare(ranks):
    reports = [SimpleNamespace(data=rank.division.describe()) for rank in ranks]
    check_data([SimpleNamespace(machine=m, global_step=2, report=one) for m, one in enumerate(reports)], RunState())


@dataclass
class Computed:
    read: Any

    def __len__(self):
        return 48

    def __getitem__(self, index):
        return self.read(index)


def reading(read, workers=0):
    def script(rank):
        for _ in DataLoader(Computed(read), 8, shuffle=True, num_workers=workers, collate_fn=len):
            rank.step()
        return draw()

    return script


IMAGES = np.random.default_rng(0).integers(1, 255, (48, 8, 8), dtype=np.uint8)
SAMPLES = {
    "pixels": lambda index: IMAGES[index],
    "augmented": lambda index: torch.tensor(IMAGES[index]).bfloat16() * sum(draw()),
    "label beside noise": lambda index, own=np.random.default_rng(0): (own.random(4), index // 5),  # noqa: B008
    "tokens": lambda index: {"input_ids": [50_000 + index] * 20},
    "dataclass with slots": make_dataclass("Sample", ["label"], slots=True),
    "text": lambda index: f"sentence {index}",
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", SAMPLES)
def test_only_a_dataset_in_another_order_stops_the_run(kind):
    first, backward = run(reading(SAMPLES[kind])), reading(lambda index: SAMPLES[kind](47 - index))
    compare([first, run(reading(SAMPLES[kind], workers=int(kind == "augmented")), 1)])
    compare([first, run(backward, 1, is_trusted=True)])
    with pytest.raises(Disagreement, match=r"At index 2, sample.*sorted\(\).*--trust-data"):
        compare([first, run(backward, 1)])


def test_rounding_and_other_folders_are_no_difference():
    compare([run(reading(lambda index, m=m: (IMAGES[index] + m, f"/disk{m}/{index}.jpg")), m) for m in (0, 1)])


def test_reading_the_samples_changes_no_random_number():
    script = reading(SAMPLES["augmented"])
    assert run(script).result == run(script, is_trusted=True).result


def test_a_dataset_with_workers_is_never_read_in_the_training_process():
    read = []
    assert run(reading(lambda index: read.append(index) or index, workers=1)).division.comparisons.probes
    assert not read


def test_a_dataset_with_other_keys_trains_and_a_note_says_that_it_is_not_compared():
    data = {f"key {index}": index for index in DATA}
    assert "raises KeyError" in run(lambda rank: rank.train(DataLoader(data, 4, sampler=list(data)))).said[0]


@pytest.fixture
def warned(monkeypatch):
    lines = []
    monkeypatch.setattr("stretto.core.logging.logger.handle", lambda record: lines.append(record.getMessage()))
    return lines


def test_rollouts_of_each_machine_get_one_warning_and_a_split_of_different_data_stops(warned):
    def ranks(select):
        def script(rank):
            rank.division.on_optimizer()
            for _ in range(2):
                rank.train(DataLoader(select(own.permutation(50)), 4, shuffle=True))

        return run_all(script)

    own = np.random.default_rng(0)
    compare(rollouts := ranks(list))
    for rank in rollouts:
        rank.division.on_sync(None)
    compare(rollouts)
    assert ["--data own" in line for line in warned] == [True]
    with pytest.raises(Disagreement, match="training dataset 1"):
        compare(ranks(lambda data: torch.utils.data.Subset(data, range(40))))


def test_a_dataset_that_reads_from_an_iterator_loses_no_sample():
    def script(rank):
        data = Computed(lambda _: next(data.lines))
        data.lines = iter(range(48))
        return rank.train(DataLoader(torch.utils.data.Subset(data, range(48)), 4, shuffle=True))

    rank = run(script)
    assert rank.result == list(range(24)) and "holds an iterator" in rank.said[0]


@pytest.mark.parametrize("kind", [dict, list])
def test_a_dataset_that_pops_its_samples_loses_none(kind):
    def script(rank):
        data = Computed(lambda index: data.left.pop(index if kind is dict else 0))
        data.left = dict(enumerate(range(48))) if kind is dict else list(range(48))
        return rank.train(DataLoader(torch.utils.data.Subset(data, range(48)), 4, shuffle=True))

    assert run(script).result == run(script, is_trusted=True).result


@pytest.mark.slow
def test_each_worker_opens_its_own_file_if_the_dataset_opens_it_lazily(tmp_path):
    def read(index):
        if not files:
            files.append((get_worker_info().id, (tmp_path / "data").open("rb")))
        ((opener, file),) = files
        assert opener == get_worker_info().id
        file.seek(index)
        return file.read(1)[0]

    files = []
    (tmp_path / "data").write_bytes(bytes(range(48)))
    ranks = run_all(lambda rank: [rank.train(DataLoader(Computed(read), 4, shuffle=True, num_workers=2))])
    assert_each_sample_once_per_epoch(ranks, range(48))
    assert ranks[0].division.comparisons.probes


def test_a_later_dataset_is_compared_only_if_it_begins_a_new_training(warned):
    def ranks(is_new):
        def script(rank):
            rank.train(LOADERS["shuffle"]())
            loader = DataLoader(own.permutation(50), 4, shuffle=True)
            is_new and rank.division.on_optimizer()
            rank.train(loader)

        return run_all(script)

    own = np.random.default_rng(0)
    compare(ranks(is_new=False))
    assert not warned
    compare(ranks(is_new=True))
    assert "training dataset 2" in warned[0]


@pytest.mark.slow
def test_equal_slices_stop_the_run_despite_dropout_but_random_and_constant_inputs_do_not(monkeypatch):
    monkeypatch.setattr("torch._dynamo.convert_frame.FRAME_COUNTER", 0)  # other tests compile

    def ranks(rows, **options):
        def script(rank):
            data, model = torch.randn(40, 4), torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(4, 1))
            for step in range(40):
                batch = data[rows(step)]
                model(input=batch) if torch.__version__ >= "2.6" else model(batch)  # (older hooks see no keywords)
                model(torch.randn(4))
                rank.step()
            assert not any(x for name, x in vars(torch.nn.modules.module).items() if name.startswith("_global_forward"))

        return run_all(script, **options)

    def compare(ranks):
        return equal_inputs.compare(equal_inputs.Comparison(), dict(enumerate(r.division.describe() for r in ranks)))

    unfinished = compare(ranks(lambda step: step))
    with pytest.raises(Disagreement, match="get the same batches"):
        equal_inputs.check(unfinished)
    monkeypatch.setattr("stretto.hooks.data.checks.inputs._SECONDS", 0)
    compare(ranks(lambda step: step if step < 30 else torch.randint(40, (4,))))
    compare(ranks(lambda step: torch.randint(40, (4,))))
    compare(ranks(lambda step: slice(None)))
    compare(ranks(lambda step: step, is_trusted=True))
    with pytest.raises(Disagreement, match="get the same batches"):
        compare(ranks(lambda step: step))
    torch.compile(lambda x: x + 1, backend="eager", fullgraph=True)(torch.ones(1))
    compare(ranks(lambda step: step))


def selecting(rows, indices):
    return lambda rank: rank.train(DataLoader(torch.utils.data.Subset(rows, indices), 4, shuffle=True))


def test_other_indices_are_accepted_only_if_they_select_the_same_samples():
    shuffled = run(selecting(DATA, DATA[:9:-1]))
    compare([shuffled, run(selecting(DATA[::-1], range(40)), 1)])
    with pytest.raises(Disagreement, match="training dataset 1"):
        compare([shuffled, run(selecting(DATA, range(40)), 1)])


def test_the_indices_count_if_the_samples_look_alike_unless_the_data_is_trusted():
    def ranks(**options):
        return [run(selecting([1] * 50, range(m, 40 + m)), m, **options) for m in (0, 1)]

    with pytest.raises(Disagreement, match=r"the split.*--trust-data"):
        compare(ranks())
    compare(ranks(is_trusted=True))
    compare(ranks(choice="own"))


def test_equal_batches_of_repeated_samples_stop_only_a_loader_that_is_not_divided_or_trusted():
    def script(rank):
        for _ in DataLoader(torch.arange(20.0).repeat_interleave(2), sampler=list(range(40))):
            rank.step()

    def undivided(rank):
        for _ in DataLoader(torch.arange(20.0)):
            rank.step()

    compare(run_all(script))
    with pytest.raises(Disagreement, match=r"same batches.*--trust-data"):
        compare(run_all(undivided, choice="own"))
    compare(run_all(undivided, choice="own", is_trusted=True))
