"""The run owns the position in the data. Real loaders report to the ledger, and the tests count beside it."""

import contextlib
import itertools
import random
from collections import Counter
from types import SimpleNamespace

import msgspec
import pytest
import torch
from support.divided_data import (
    SizedStream,
    flat,
    run,
)
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
)

from stretto.errors import UsageError
from stretto.hooks.settings import Options
from stretto.joined.protocol import ledger
from stretto.joined.protocol.data_checks import check_resume
from stretto.joined.protocol.divisions import tally
from stretto.joined.protocol.reporting.outcome import describe_tally
from stretto.joined.protocol.run_state import RunConfig, RunState

SAMPLES = range(407)
KINDS = {
    "shuffle": lambda: DataLoader(SAMPLES, 4, shuffle=True),
    "generator": lambda: DataLoader(SAMPLES, 4, shuffle=True, generator=torch.Generator().manual_seed(1)),
    "workers": lambda: DataLoader(SAMPLES, 4, shuffle=True, num_workers=1, persistent_workers=True),
    "in order": lambda: DataLoader(SAMPLES, 4),
    "batch sampler": lambda: DataLoader(SAMPLES, batch_sampler=[x.tolist() for x in torch.randperm(407).split(4)]),
    "stream": lambda: DataLoader(SizedStream(407), 4),
}


class Lost(Exception):
    pass


class Run:
    """Has a round after every second step. ``seen``: how often each sample of each epoch was in a counted round."""

    def __init__(self, shares=(1, 1)):
        self.shares, self.ledger, self.seen, self.finished = shares, ledger.Ledger(), Counter(), set()

    def start(self, script, machine, lost_at=None, loaded=0, uncounted=()):
        """Call ``script(step)``. ``loaded``: the steps of its checkpoint. Return the rank."""
        unsent = []

        def step(rank, epoch, batch):
            if len(rank.batches) == lost_at:
                raise Lost
            rank.step(batch)
            unsent.extend((epoch, sample) for sample in batch.tolist())
            if (steps := len(rank.batches)) <= 2 and loaded:
                rank.division.on_resume(loaded + steps)
            if steps % 2 == 0 or rank.division.progress.ends_epoch:
                reading, started = rank.division.describe().reading, {machine: [loaded]} if steps == 2 else {}
                after = ledger.commit(self.ledger, {machine: reading}, started, [] if steps in uncounted else [machine])
                self.ledger = msgspec.msgpack.decode(msgspec.msgpack.encode(after), type=ledger.Ledger)
                self.seen.update([] if steps in uncounted else unsent)
                unsent.clear()
                shortfall = ledger.shortfall_for(self.ledger, machine)
                rank.division.on_sync(ledger.order_for(self.ledger, machine), shortfall)

        def command(rank):
            rank.division.on_optimizer()
            with contextlib.suppress(Lost):
                script(lambda epoch, batch: step(rank, epoch, batch))
                self.finished.add(machine)

        return run(command, machine, len(self.shares), shares=self.shares)

    def vacate(self, *machines):
        self.ledger = msgspec.structs.replace(self.ledger, vacant=frozenset(machines))

    def untrained(self, epoch, size=407):
        return {sample for sample in range(size) if not self.seen[epoch, sample]}

    @property
    def tally(self):
        return tally.count(self.ledger, self.shares, self.finished)

    @property
    def line(self):
        counted = tally.EpochTally(
            self.ledger.first, self.tally, tally.is_exact(self.ledger, len(self.shares), self.tally)
        )
        config = RunConfig(options=Options(), machines=len(self.shares), shares=self.shares)
        return describe_tally(counted, None, RunState(), config)

    def counted(self, due=3 * 407):
        return len(self.seen), self.seen.total() - len(self.seen), due - len(self.seen)


def training(make=KINDS["shuffle"], first=0, done=0):
    """Three epochs. It resumes by drawing the batches that are done."""

    def script(step):
        loader = make()
        for epoch in range(first, 3):
            getattr(loader.sampler, "set_epoch", int)(epoch)
            for batch in itertools.islice(loader, done * (epoch == first), None):
                step(epoch, batch)

    return script


def with_epochs(ranks=1, index=0):
    return DataLoader(range(400), 4, sampler=DistributedSampler(range(400), ranks, index))


def test_the_last_line_counts_a_calm_run():
    calm = Run((3, 1))
    assert "no loader was divided" in calm.line
    calm.start(training(), 0)
    assert calm.tally == pytest.approx(calm.counted(), abs=3)  # the size of the other share is not known yet
    calm.start(training(), 1)
    assert "divided 3:1; up to the last exchange, 1,221 samples were trained, 0 repeated and 0 missed" in calm.line


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_empty_replacements_train_the_rest_of_the_share_and_reach_their_end_with_it(kind):
    spot, script = Run(), training(KINDS[kind])
    spot.start(script, 0), spot.start(script, 1, lost_at=31), spot.start(script, 1, lost_at=55)
    last = spot.start(script, 1)
    _, repeated, missed = spot.counted()
    assert missed == spot.tally.missed == 0 and repeated <= (48 if kind in ("workers", "stream") else 24)
    assert len(last.ends) == 3 and last.ends[-1] == len(last.batches) and spot.ledger.is_exact
    in_batches = kind in ("batch sampler", "stream")
    assert spot.tally == ((306, -(-repeated // 4), 0) if in_batches else spot.counted())


def test_a_restart_without_a_checkpoint_says_once_what_short_epochs_do_to_a_schedule():
    spot = Run()
    starts = spot.start(training(), 0, lost_at=70), spot.start(training(), 0)
    assert [sum("does not reach its end" in line for line in rank.said) for rank in starts] == [0, 1]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_the_tally_of_drawn_failures_agrees_with_an_outside_one(seed):
    chance = random.Random(seed)
    spot = Run(tuple(chance.randint(2, 5) for _ in range(3)))
    spot.start(training(), 0)
    for machine in 1, 2:
        for _ in range(chance.randint(1, 3)):
            size = chance.choice([2, 4, 5])
            script = training(lambda size=size: DataLoader(SAMPLES, size, shuffle=True))
            spot.start(script, machine, lost_at=chance.randint(3, 40), uncounted=[chance.choice([0, 8, 10])])
    # A last batch of one gets a second sample. An estimate may be off by the samples of one dropped update.
    assert spot.tally == pytest.approx(spot.counted(), abs=10 if "estimate" in spot.line else 1)


@pytest.mark.slow
@pytest.mark.parametrize(("first", "done", "missed"), [(0, 20, 0), (1, 0, 0), (1, 10, 0), (1, 40, 40)])
def test_a_script_continues_with_untrained_samples_wherever_its_checkpoint_is(first, done, missed):
    spot = Run()
    spot.start(training(with_epochs), 0), spot.start(training(with_epochs), 1, lost_at=80)
    spot.start(training(with_epochs, first, done), 1, loaded=50 * first + done)
    assert spot.tally == spot.counted(1200) and spot.tally.missed == missed and spot.tally.repeated <= 16


def test_the_ranks_of_a_larger_replacement_leave_out_the_same_steps():
    spot = Run()
    spot.start(training(with_epochs), 0), spot.start(training(with_epochs), 1, lost_at=80)
    before, ends = spot.ledger, []
    for index in 0, 1:
        spot.ledger = before
        ends.append(spot.start(training(lambda index=index: with_epochs(2, index)), 1).ends)
    assert ends == [[3, 14, 39]] * 2 and spot.tally == spot.counted(1200) == (1200, 32, 0)


def test_a_resume_that_begins_the_orders_anew_loses_no_epoch_and_gets_the_later_orders_of_the_run():
    spot = Run()
    spot.start(training(), 0), spot.start(training(), 1, lost_at=70)
    assert spot.start(training(first=1), 1, loaded=51).ends == [51, 102]
    assert all(spot.seen[2, sample] == 1 for sample in SAMPLES) and "estimate" in spot.line


def test_a_script_that_fails_at_a_shortened_pass_gets_whole_passes_in_its_next_start():
    def script(step):
        batches = iter(loader := KINDS["shuffle"]())
        for _ in range(len(loader)):
            step(0, next(batches))

    spot = Run()
    spot.start(script, 0, lost_at=30)
    with pytest.raises(StopIteration):
        spot.start(script, 0)
    assert len(spot.start(script, 0).batches) == 51


@pytest.mark.parametrize(
    "batches",
    [
        lambda: itertools.cycle(KINDS["shuffle"]()),
        lambda: map(torch.cat, zip(KINDS["shuffle"](), DataLoader(range(402), 4, shuffle=True), strict=True)),
        lambda: (x for loader in [KINDS["shuffle"]()] * 3 for x in itertools.islice(loader, 20)),
    ],
    ids=["cycle", "zip", "left early"],
)
def test_other_loops_than_whole_passes_are_not_shortened(batches):
    def script(step):
        for batch in batches():
            step(0, batch)

    spot = Run()
    assert spot.start(script, 0, lost_at=58).batches == spot.start(script, 0, lost_at=58).batches


@pytest.mark.slow
@pytest.mark.parametrize("resumes", [False, True])
def test_trainer_ends_and_saves_when_its_share_is_trained(accelerate, resumes, tmp_path):
    transformers = pytest.importorskip("transformers")

    def script(step, folder="first", checkpoint=None):
        class Model(torch.nn.Linear):
            def forward(self, labels):
                drawn.append(labels)
                return {"loss": self.weight.sum()}

        class Steps(transformers.TrainerCallback):
            def on_optimizer_step(self, *_, train_dataloader, **__):
                step(len(epochs), torch.cat(drawn))
                drawn.clear()

            def on_epoch_end(self, *_, **__):
                epochs.append(None)

        drawn, epochs, collate = [], [], lambda samples: {"labels": torch.tensor(samples)}
        arguments = transformers.TrainingArguments(
            tmp_path / folder, 4, num_train_epochs=2, gradient_accumulation_steps=2, save_steps=10, use_cpu=True,
            disable_tqdm=True, remove_unused_columns=False,
        )  # fmt: skip
        trainer = transformers.Trainer(Model(1, 1), arguments, collate, list(range(400)), callbacks=[Steps()])
        trainer.train(checkpoint)
        trainer.save_model()

    spot, checkpoint = Run(), f"{tmp_path}/first/checkpoint-10" if resumes else None
    spot.start(script, 0), spot.start(script, 1, lost_at=40)
    last = spot.start(lambda step: script(step, "last", checkpoint), 1, loaded=10 * resumes)
    assert spot.tally == spot.counted(800) and not spot.tally.missed
    assert last.ends[-1] == len(last.batches) <= 16 and (tmp_path / "last/model.safetensors").exists()


@pytest.mark.slow
def test_lightning_ends_and_saves_when_its_share_is_trained(tmp_path):
    lightning = pytest.importorskip("lightning")

    def script(step, folder="first"):
        class Model(lightning.LightningModule):
            def configure_optimizers(self):
                return torch.optim.SGD([weight])

            def training_step(self, batch):
                step(self.current_epoch, batch)
                return weight.sum()

        weight, quiet = torch.ones(1, requires_grad=True), {"logger": False, "enable_progress_bar": False}
        lightning.Trainer(max_epochs=3, default_root_dir=tmp_path / folder, **quiet).fit(Model(), KINDS["shuffle"]())

    spot = Run()
    spot.start(script, 0), spot.start(script, 1, lost_at=140)
    last = spot.start(lambda step: script(step, "last"), 1)
    assert spot.tally == spot.counted() and not spot.tally.missed and len(last.batches) <= 20
    assert list(tmp_path.glob("last/checkpoints/epoch=2-*"))


# Samples that stay untrained


@pytest.mark.slow
@pytest.mark.parametrize("shares", [(1, 1, 1), (3, 2, 2)], ids=str)
@pytest.mark.parametrize("kind", ["shuffle", "generator", "workers", "in order"])
def test_the_untrained_samples_of_a_lost_machine_come_first_in_the_next_epoch(kind, shares):
    spot, script = Run(shares), training(KINDS[kind])
    spot.start(script, 2, lost_at=10), spot.vacate(2)
    ranks = [spot.start(script, machine) for machine in (0, 1)]
    for epoch in 0, 1:
        missed = spot.untrained(epoch)
        assert missed and not missed & spot.untrained(epoch + 1)
        for rank in ranks:
            is_missed = [sample in missed for sample in flat(rank.batches[rank.ends[epoch] : rank.ends[epoch + 1]])]
            assert is_missed == sorted(is_missed, reverse=True)
    assert spot.tally == spot.counted() and not spot.tally.repeated


def test_the_last_of_three_machines_trains_each_sample_of_a_loader_in_order_once_in_three_epochs():
    spot = Run((1, 1, 1))
    spot.vacate(1, 2)
    assert sorted(flat(spot.start(training(lambda: DataLoader(range(300), 4)), 0).batches)) == list(range(300))


@pytest.mark.parametrize("kind", ["shuffle", "in order"])
def test_a_machine_that_returns_leaves_out_what_the_others_have_made_up_for(kind):
    spot, script = Run(), training(KINDS[kind])
    spot.start(script, 1, lost_at=70), spot.vacate(1), spot.start(script, 0), spot.vacate(), spot.start(script, 1)
    trainings = Counter(sample for _, sample in spot.seen.elements())
    due = Counter(dict.fromkeys(SAMPLES, 3))
    assert (trainings - due).total() <= spot.tally.repeated <= 20  # the first and last steps of the short epochs
    assert 0 <= spot.tally.missed - (due - trainings).total() <= spot.tally.repeated


def test_the_ranks_of_a_machine_divide_the_untrained_samples_among_them():
    spot = Run()
    spot.start(training(with_epochs), 1, lost_at=30), spot.vacate(1)
    before = spot.ledger
    for index in 0, 1:
        spot.ledger = before
        spot.start(training(lambda index=index: with_epochs(2, index)), 0)
    assert not spot.untrained(0, 400) & spot.untrained(1, 400) and spot.tally == spot.counted(1200) == (720, 0, 480)


def test_the_samples_of_a_dropped_update_come_first_in_an_epoch_that_is_still_complete():
    spot = Run()
    ranks = spot.start(training(), 0, uncounted=[8, 10]), spot.start(training(), 1)
    first = flat(flat(rank.batches[51:55]) for rank in ranks)
    assert len(spot.untrained(0)) == 16 and spot.untrained(0) <= set(first)
    assert spot.tally == spot.counted() == (1205, 0, 16)


def test_the_tally_is_an_estimate_if_a_script_restarts_in_an_epoch_that_began_with_untrained_samples():
    spot = Run()
    spot.start(training(), 0, lost_at=70, uncounted=[8]), spot.start(training(), 1), spot.start(training(), 0)
    assert "estimate" in spot.line and spot.tally == pytest.approx(spot.counted(), abs=8)


# A resume of the whole run


def check(script, loaded, former=2):
    data = Run().start(script, 0, lost_at=2, loaded=loaded).division.describe()
    report = SimpleNamespace(data=data, has_loaded_state=loaded > 0, former_machines=former)
    return check_resume([SimpleNamespace(machine=0, report=report)], 2)


def test_another_number_of_machines_is_refused_inside_an_epoch_and_named_between_epochs():
    assert check(training(done=20), 20) is None
    with pytest.raises(UsageError, match="Use 3 machines"):
        check(training(done=20), 20, former=3)
    assert "schedule" in check(training(first=1), 34, former=3)


def test_a_resume_with_another_number_of_machines_is_named_without_an_optimizer_state_or_a_record():
    assert "had 3 machines" in check(training(done=20), 0, former=3)
    assert "did not divide its epochs" in check(training(done=20), 0, former=1)
    assert "not of a run with 2 machines" in check(training(first=1), 34, former=0)
    assert check(training(), 0, former=0) is None


def test_a_batch_sampler_that_skips_only_the_batches_of_its_machine_is_refused():
    def skipping(count):
        return training(lambda: DataLoader(range(400), batch_sampler=torch.arange(400).view(-1, 4).tolist()[count:]))

    for loaded in 30, 80:
        with pytest.raises(UsageError, match="2 times as many"):
            check(skipping(30), loaded)
    assert check(skipping(60), 30) is check(skipping(0), 50) is None
    with pytest.raises(UsageError, match="Use 3 machines"):
        check(skipping(60), 20, former=3)
