"""The loaders of Accelerate, torchdata and Transformers."""

import copy
from collections import Counter

import pytest
import torch
from support.divided_data import (
    DATA,
    LOADERS,
    SizedStream,
    StatefulStream,
    assert_each_sample_once_per_epoch,
    disagreements,
    flat,
    run,
    run_all,
)
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
)


@pytest.mark.parametrize("seedable", [False, True])
def test_the_division_lies_beneath_accelerates_ranks(accelerate, seedable):
    def as_rank(index, count):
        def script(rank):
            loader = DataLoader(range(48), 4, shuffle=True)
            loader = accelerate.prepare_data_loader(loader, None, count, index, use_seedable_sampler=seedable)
            assert len(loader) == 6 // count
            epochs = [rank.train(loader) for _ in range(2)]
            assert rank.ends == [len(loader), 2 * len(loader)]
            return epochs

        return script

    ranks = [run(as_rank(0, 1), 0), run(as_rank(0, 2), 1), run(as_rank(1, 2), 1)]
    assert_each_sample_once_per_epoch(ranks, range(48))
    assert disagreements(ranks[0], ranks[1]) == []


@pytest.mark.parametrize("kind", ["shuffle", "stream"])
def test_the_division_lies_beneath_skip_first_batches(accelerate, kind):
    def skipping(count):
        def script(rank):
            loader = accelerate.prepare_data_loader(LOADERS[kind](), torch.device("cpu"), put_on_device=True)
            rank.train(accelerate.skip_first_batches(loader, count))

        return script

    whole, resumed = run(skipping(0)), run(skipping(3))
    assert resumed.batches == whole.batches[3:]
    assert (whole.ends, resumed.ends) == ([7], [4])
    assert resumed.place == (0, 7, 7, 4, True)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize("kind", ["shuffle", "distributed", "stateful sampler", "stream"])
@pytest.mark.parametrize("shares", [(), (6, 5)], ids=str)
def test_a_stateful_loader_resumes_inside_its_share(kind, workers, shares):
    stateful = pytest.importorskip("torchdata.stateful_dataloader")

    def make():
        torch.manual_seed(0)
        options = {
            "shuffle": {"shuffle": True},
            "distributed": {"sampler": DistributedSampler(DATA, 1, 0)},
            "stateful sampler": {"sampler": stateful.sampler.StatefulDistributedSampler(DATA, 1, 0)},
        }.get(kind, {})
        return stateful.StatefulDataLoader(
            StatefulStream() if kind == "stream" else DATA, 4, num_workers=workers, **options
        )

    states = []

    def uninterrupted(rank):
        for batch in (loader := make()):
            rank.step(batch)
            states.append(copy.deepcopy(loader.state_dict()))
        return [flat(rank.batches)]

    def resumed(rank):
        loader = make()
        loader.load_state_dict(states[2])
        rank.train(loader)

    ranks = run_all(uninterrupted, shares=shares)
    assert_each_sample_once_per_epoch(ranks, DATA)
    rank = run(resumed, shares=shares)
    assert rank.batches == ranks[0].batches[3:]
    assert (rank.ends, rank.place) == ([4], (0, 7, 7, 4, True))


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("stream", [False, True])
def test_trainer_trains_its_share_and_evaluates_everything(accelerate, stream, tmp_path):
    transformers = pytest.importorskip("transformers")

    class Model(torch.nn.Linear):
        def forward(self, labels):
            seen[self.training].update(labels.tolist())
            return {"loss": self.weight.sum()}

    class Steps(transformers.TrainerCallback):
        def on_optimizer_step(self, *_, **__):
            current.step()

    def script(rank):
        nonlocal current
        current = rank
        arguments = transformers.TrainingArguments(
            tmp_path, 2, num_train_epochs=2, gradient_accumulation_steps=4, eval_strategy="epoch", eval_on_start=True,
            save_strategy="no", use_cpu=True, disable_tqdm=True, remove_unused_columns=False,
        )  # fmt: skip
        training, validation = (SizedStream(50), SizedStream(30)) if stream else (DATA, list(range(30)))
        collate = lambda samples: {"labels": torch.tensor(samples)}  # noqa: E731
        transformers.Trainer(Model(1, 1), arguments, collate, training, validation, callbacks=[Steps()]).train()

    seen, current = {True: Counter(), False: Counter()}, None
    ranks = run_all(script)
    assert seen == {True: dict.fromkeys(DATA, 2), False: dict.fromkeys(range(30), 6)}
    assert ranks[0].ends[-1] == len(ranks[0].batches) == 8
    assert disagreements(*ranks) == []


@pytest.mark.proof
@pytest.mark.parametrize("step", [3, 7, 10])
def test_trainer_resumes_with_the_batches_of_an_uninterrupted_run(accelerate, step, tmp_path):
    transformers = pytest.importorskip("transformers")

    def train(rank, folder, checkpoint=None):
        class Model(torch.nn.Linear):
            def forward(self, labels):
                self.batch = labels
                return {"loss": self.weight.sum()}

        class Steps(transformers.TrainerCallback):
            def on_optimizer_step(self, *_, model, **__):
                rank.step(model.batch)

        arguments = transformers.TrainingArguments(
            folder, 4, num_train_epochs=3, save_steps=step, use_cpu=True, disable_tqdm=True, remove_unused_columns=False
        )
        collate = lambda samples: {"labels": torch.tensor(samples)}  # noqa: E731
        transformers.Trainer(Model(1, 1), arguments, collate, DATA, callbacks=[Steps()]).train(checkpoint)

    whole = [run(lambda rank, m=m: train(rank, tmp_path / str(m)), m) for m in (0, 1)]
    resumed = run_all(lambda rank: train(rank, tmp_path / "next", f"{tmp_path}/0/checkpoint-{step}"), seed=8)
    assert Counter(flat(whole[0].batches + whole[1].batches)) == dict.fromkeys(DATA, 3)
    assert [rank.batches for rank in resumed] == [rank.batches[step:] for rank in whole]
