"""A plain loop that shares its steps reads the metrics that it reads alone. This file is also the script."""

import ast
import csv
import os
import signal
import sys
from pathlib import Path

import pytest
import torch
from support import forked, scripted_policy
from test_joined_runs import join as join
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, TensorDataset

from stretto.hooks.install import install

pytestmark = [pytest.mark.network, pytest.mark.slow]
SAMPLES = 330
CLASSES = 5
UNEVEN = "--share=3,2"


class Classifier(nn.Sequential):
    """Its inputs are too large to travel. With labels, it returns its loss too, as models of Transformers do."""

    def __init__(self, outputs=CLASSES):
        super().__init__(nn.Linear(1024, 8), nn.Tanh(), nn.Linear(8, outputs))

    def forward(self, x, labels=None):
        scores = super().forward(x)
        return scores if labels is None else {"loss": F.cross_entropy(scores, labels), "logits": scores}


def set_up(batch=32, outputs=CLASSES, **options):
    torch.manual_seed(0)
    x = torch.randn(SAMPLES, 1024)
    loader = DataLoader(TensorDataset(x, x[:, :CLASSES].argmax(1)), batch, shuffle=True, **options)
    model = Classifier(outputs)
    return model, torch.optim.SGD(model.parameters(), 0.05), loader


def update(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def reads_afterward(fails_at=None):
    model, optimizer, loader = set_up()
    criterion = nn.CrossEntropyLoss()
    for epoch in range(3):
        total = correct = top = 0
        mean = torch.zeros(())
        confusions = torch.zeros(CLASSES, CLASSES)
        for number, (x, y) in enumerate(loader):
            if (epoch, number) == fails_at and MACHINE == "1" and not Path("failed").exists():
                Path("failed").touch()
                os.kill(os.getpid(), signal.SIGKILL)
            scores = model(x)
            _, predictions = torch.max(scores, 1)
            mean += (predictions == y).float().mean()
            update(optimizer, loss := criterion(scores, y))
            total += loss.item() * len(x)
            correct += torch.sum(predictions == y.data)
            top += (scores[torch.arange(len(y)), y] >= scores.topk(2).values[:, 1]).sum().item()
            for label, prediction in zip(y, predictions, strict=True):
                confusions[label, prediction] += 1
        yield total, correct.item(), top, mean.item(), confusions.tolist()


def reads_before():
    model, optimizer, loader = set_up()
    for x, y in loader:
        loss = F.cross_entropy(scores := model(x), y) + (size := scores.square().mean())
        yield loss.item(), float(size), (scores.argmax(1) == y).sum().item()
        if loss.isfinite():
            update(optimizer, loss)


def reads_on_one_machine():
    """So does a loop that logs by its clock. Its scores are larger than the buffer of a socket."""
    model, optimizer, loader = set_up(outputs=8000)
    for x, y in loader:
        loss = F.cross_entropy(scores := model(x), y)
        if MACHINE in ("1", "alone"):
            yield scores.square().mean().item()
        update(optimizer, loss)


def collects():
    model, optimizer, loader = set_up()
    for _ in range(2):
        numbers, labels, tensors, joined = [], [], [], torch.zeros(0)
        for x, y in loader:
            update(optimizer, F.cross_entropy(scores := model(x), y))
            numbers += scores.argmax(1).tolist()
            labels.extend(y.numpy().tolist())
            tensors.append((scores.detach(), y))
            joined = torch.cat([joined, scores.detach()[:, 0]])
        yield numbers, labels, [torch.cat(column).tolist() for column in zip(*tensors, strict=True)], joined.tolist()
        yield x[:, :CLASSES].argmax(1).equal(y)


def gets_its_loss():
    model, optimizer, loader = set_up()
    scaler = torch.amp.GradScaler("cpu")
    for x, y in loader:
        outputs = model(x, labels=y)
        optimizer.zero_grad()
        scaler.scale(outputs["loss"]).backward()
        scaler.step(optimizer)
        scaler.update()
        yield outputs["loss"].item(), (outputs["logits"].argmax(1) == y).float().mean().item()


def uses_torchmetrics():
    import torchmetrics

    model, optimizer, loader = set_up()
    metric = torchmetrics.F1Score("multiclass", num_classes=CLASSES, average="macro")
    for x, y in loader:
        update(optimizer, F.cross_entropy(scores := model(x), y))
        yield metric(scores, y).item()
    yield metric.compute().item()


def has_two_passes():
    model, optimizer, loader = set_up()
    critic = nn.Linear(CLASSES, 1)
    of_critic = torch.optim.SGD(critic.parameters(), 0.05)
    for x, y in loader:
        scores = model(x)
        real, fake = critic(F.one_hot(y, CLASSES).float()), critic(scores.detach())
        update(of_critic, first := F.binary_cross_entropy(real.sigmoid(), torch.ones(len(y), 1)) + fake.mean())
        seen = real.sigmoid().mean().item()
        update(optimizer, second := F.softplus(-critic(scores)).mean())
        yield first.item(), seen, second.item()


def accumulates(reads):
    model, optimizer, loader = set_up(8, drop_last=True)
    total, before, kept = 0, torch.zeros(()), []
    for number, (x, y) in zip(range(1, 41), loader, strict=False):
        loss = F.cross_entropy(scores := model(x), y)
        if reads == "before":
            before += loss.detach()
        (loss := loss / 4).backward()
        total += loss.item() if reads == "all" else 0
        kept += [loss] * (reads == "last")
        if not number % 4:
            optimizer.step()
            optimizer.zero_grad()
            yield total, before.item(), loss.item() if reads == "last" else 0
        total += (scores.argmax(1) == y).sum().item() if reads == "accuracy" else 0
    yield [x.item() for x in kept]


def pairs_what_it_cannot_get(cause):
    """The labels follow from the inputs, so a pair of a whole and a repeated row would be found out."""
    model, optimizer, loader = set_up(outputs=10_000 if cause == "large outputs" else CLASSES)
    for x, y in loader:
        update(optimizer, F.cross_entropy(model(x), y))
        truth = x[:, :CLASSES].argmax(1)
        truth = torch.tensor(truth.tolist()) if cause == "list" else truth
        yield (truth == y).float().mean().item(), truth.tolist() == y.tolist()


class Tagger(nn.Sequential):
    """Its logits are too large to travel."""

    def __init__(self):
        super().__init__(nn.Embedding(CLASSES, 8), nn.Linear(8, 2000))

    def forward(self, words, labels=None):
        logits = super().forward(words)
        return logits if labels is None else (F.cross_entropy(logits.flatten(0, 1), labels.flatten()), logits)


def set_up_texts(*, pads=False, sorts=True, **options):
    """About a third of the labels are ignored. With ``pads``, a batch is as long as its longest text.

    If the collator also ``sorts``, each slice is collated on its own, and so has its own padding.
    """

    def collate(samples):
        samples = sorted(samples, key=lambda one: -len(one[0])) if sorts else samples
        words, labels = zip(*samples, strict=True)
        return pad_sequence(words, batch_first=True), pad_sequence(labels, batch_first=True, padding_value=-100)

    torch.manual_seed(0)
    words = torch.randint(CLASSES, (SAMPLES, 24))
    labels = words.where(torch.arange(24) < torch.randint(8, 25, (SAMPLES, 1)), -100)
    model = Tagger()
    samples = [(x[y >= 0], y[y >= 0]) if pads else (x, y) for x, y in zip(words, labels, strict=True)]
    loader = DataLoader(samples, 16, shuffle=True, collate_fn=collate, **options)
    return model, torch.optim.SGD(model.parameters(), 0.5), loader


def predicts_tokens():
    model, optimizer, loader = set_up_texts()
    criterion = nn.CrossEntropyLoss()
    correct = torch.zeros((), dtype=torch.int64)
    for words, labels in loader:
        logits = model(words)
        loss = criterion(logits[:, :-1].reshape(-1, 2000), labels[:, :-1].reshape(-1))
        before = loss.item()
        update(optimizer, loss)
        mask = labels != -100
        correct += ((logits.argmax(-1) == labels) & mask).sum()
        accuracy = (logits[mask].argmax(1) == labels[mask]).float().mean()
        by_position = F.cross_entropy(logits.transpose(1, 2), labels, reduction="none").mean(0)
        yield before, loss.exp().item(), accuracy.item(), mask.sum().item(), by_position.tolist()
    yield correct.item()


def gets_its_masked_loss():
    model, optimizer, loader = set_up_texts(pads=True)
    for words, labels in loader:
        loss, logits = model(words, labels)
        before = loss.item()
        update(optimizer, loss / 2)
        yield (labels >= 0).sum().item(), (labels >= 0).sum(1).sum().item()
        yield F.cross_entropy(logits.detach().flatten(0, 1), labels.flatten()).item()
        yield before, loss.item(), (logits[labels >= 0].argmax(1) == labels[labels >= 0]).sum().item()


def counts_its_padding(workers=0, fails_at=None, *, renews_data=False):
    model, optimizer, loader = set_up_texts(pads=True, sorts=False, num_workers=workers)
    for epoch in range(2):
        if renews_data:
            loader = DataLoader(loader.dataset.copy(), 16, shuffle=True, collate_fn=loader.collate_fn)
        for number, (words, labels) in enumerate(loader):
            if (epoch, number) == fails_at and MACHINE == "1" and not Path("failed").exists():
                Path("failed").touch()
                os.kill(os.getpid(), signal.SIGKILL)
            logits = model(words)
            size = logits.square().sum()
            update(optimizer, loss := F.cross_entropy(logits.flatten(0, 1), labels.flatten()))
            yield loss.item(), labels.numel(), (labels < 0).sum().item(), labels.tolist()
            if fails_at is None:  # (the sums of a lost machine's large outputs are missing)
                hits = logits.argmax(2) == labels
                yield size.item(), hits.float().mean(1).mean().item(), (hits.sum() / (labels >= 0).sum()).item()


class MaskedLoss(nn.Module):
    def forward(self, logits, labels, lengths):
        longest = int(lengths.max())
        losses = F.cross_entropy(logits.mT, labels, reduction="none")
        return losses[:, :longest].sum() / (labels[:, :longest] >= 0).sum()


def trims_to_its_longest_text(how):
    model, optimizer, loader = set_up_texts(pads=True, sorts=False)
    for words, labels in (batch for _ in range(2) for batch in loader):
        logits = model(words)
        lengths = (labels >= 0).sum(1)
        if how == "in a module":
            loss = MaskedLoss()(logits, labels, lengths)
        else:
            loss = F.cross_entropy(logits.flatten(0, 1), labels.flatten())
        tokens = torch.zeros(())
        if how == "by a mask":
            tokens = (torch.arange(lengths.max()) < lengths[:, None]).sum()
        elif how == "by a slice":
            tokens = (labels[:, : lengths.max()] >= 0).sum()
        update(optimizer, loss)
        yield loss.item(), tokens.item()


def reads_only_its_loss():
    model, optimizer, loader = set_up_texts()
    for number, (words, labels) in enumerate(loader):
        if number == 9 and MACHINE == "1" and not Path("failed").exists():
            Path("failed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        update(optimizer, loss := F.cross_entropy(model(words).flatten(0, 1), labels.flatten()))
        yield loss.item()


def reconstructs():
    """Its noise is too faint to change a number."""
    encoder, optimizer, loader = set_up(outputs=6)
    optimizer.add_param_group({"params": (decoder := nn.Linear(3, 1024)).parameters()})
    for x, _ in loader:
        mean, log_variance = encoder(x).chunk(2, 1)
        made = decoder(mean + 1e-9 * torch.randn_like(mean))
        error = F.mse_loss(made, x + 1e-9 * torch.randn(len(x), 1024), reduction="sum") / len(x)
        divergence = (mean.square() + log_variance.exp() - log_variance).sum(1).mean()
        update(optimizer, 0.01 * (error + divergence))
        yield error.item(), divergence.item(), (made - x).abs().mean().item()


def segments():
    model, optimizer, loader = set_up(outputs=10_240)
    for x, _ in loader:
        masks = (x > 0).float()[:, None].expand(-1, 10, -1)
        logits = model(x).view(len(x), 10, 1024)
        update(optimizer, loss := F.binary_cross_entropy_with_logits(logits, masks))
        found = logits.sigmoid().detach()
        dice = 2 * (found * masks).sum((0, 2)) / (found.sum((0, 2)) + masks.sum((0, 2)))
        yield loss.item(), dice.tolist()


def resizes():
    """It also checks its labels, and draws noise that has nothing to do with its batch."""
    model, optimizer, loader = set_up(16, outputs=CLASSES * 4096)
    for x, y in loader:
        logits = F.interpolate(model(x).view(len(x), CLASSES, 64, 64), scale_factor=0.5, mode="bilinear")
        is_inside = torch.arange(32)[None] < 8 + 4 * y[:, None]
        chosen = F.pad(logits, (1, 1)).log_softmax(1)[torch.arange(len(y)), y].mean(2)
        update(optimizer, loss := -(chosen * is_inside).sum() / is_inside.sum())
        labels = y[:, None].expand(-1, 1024).clone()
        found = (F.one_hot(labels, CLASSES).mT * logits.detach().flatten(2)).mean()
        yield loss.item(), found.item(), len(torch.randn(32, 3).tolist())


def penalizes_gradients():
    model, optimizer, loader = set_up()
    for x, y in loader:
        scores = model(x.requires_grad_())
        (gradient,) = torch.autograd.grad(scores[:, 0], x, torch.ones(len(x)), create_graph=True)
        penalty = (gradient.norm(dim=1) - 1).square().mean()
        update(optimizer, loss := F.cross_entropy(scores, y) + penalty)
        yield loss.item(), penalty.item()


def reads_gradients_of_its_masked_loss():
    """The gradient of a plain sum has one element for all samples."""
    model, optimizer, loader = set_up_texts()
    for words, labels in loader:
        loss = F.cross_entropy((logits := model(words)).flatten(0, 1), labels.flatten())
        torch.autograd.grad(logits.sum((1, 2)), logits, torch.ones(()).expand(len(words)))
        (gradient,) = torch.autograd.grad(loss, logits, retain_graph=True)
        update(optimizer, loss)
        yield gradient.flatten(1).norm(dim=1).mean().item()


def has_an_unusual_loss():
    model, optimizer, loader = set_up(30, outputs=10_000)
    for x, y in loader:
        update(optimizer, loss := F.cross_entropy(model(x).roll(1, 1), y))
        yield loss.item()


class MeanByLength(nn.Module):
    def forward(self, x):
        return x.sum() / len(x)


def reads_no_plain_sum(what):
    model, optimizer, loader = set_up_texts(pads=what.startswith("padding"))
    metrics = {
        "spread": lambda x, y: x.std(),
        "neighbors": lambda x, y: (x[1:] * x[:-1]).mean(),
        "centered": lambda x, y: (x - x.mean(0)).square().mean(),
        "ranks": lambda x, y: x.softmax(0).square().sum(),
        "length": lambda x, y: x[y >= 0].sum() / len(x[y >= 0]),
        "length in a module": lambda x, y: MeanByLength()(x[y >= 0]),
        "length in PyTorch": lambda x, y: F.kl_div(x[y >= 0], x[y >= 0].softmax(1), reduction="batchmean"),
        "padding": lambda x, y: (x.argmax(2) == y).float().mean(),
        "padding with a graph": lambda x, y: logits.softmax(2).amax(2).mean(),
        "padding of labels": lambda x, y: (y < 0).sum(),
        "padding by sample": lambda x, y: x.amax(2).mean(1).mean(),
        "padding of labels by sample": lambda x, y: (y < 0).sum(1).float().mean(),
        "padding in a loss": lambda x, y: F.cross_entropy(x.flatten(0, 1), y.clamp(0).flatten()),
        "padding by position": lambda x, y: (y >= 0).sum(0)[0],
    }
    for _ in range(2):
        for words, labels in loader:
            update(optimizer, F.cross_entropy((logits := model(words)).flatten(0, 1), labels.flatten()))
            yield metrics[what](logits.detach(), labels).item()


class Weighted(Classifier):
    def __init__(self):
        super().__init__()
        self.scales = nn.Parameter(torch.full([2], 0.1))

    def forward(self, x):
        return super().forward(x), self.scales[0]


def reads_a_weight():
    *_, loader = set_up(8)
    optimizer = torch.optim.SGD((model := Weighted()).parameters(), 0.05)
    for number, (x, y) in zip(range(1, 41), loader, strict=False):
        scores, scale = model(x)
        size = scores.detach()[:, 0].pow(8).mean()
        (F.cross_entropy(scores, y) * (-scale).exp() + scale).backward()
        assert scale.item() is not None and size.item() >= 0
        if not number % 4:
            optimizer.step()
            optimizer.zero_grad()
    yield model.state_dict()


def selects_rare_samples():
    model, optimizer, loader = set_up(8)
    for x, y in loader:
        update(optimizer, F.cross_entropy(scores := model(x), y))
        if (rare := y == 0).any():
            yield scores[rare].max().item() < torch.inf


def keeps_one_prediction():
    model, optimizer, loader = set_up()
    for _ in range(2):
        for number, (x, y) in enumerate(loader):
            update(optimizer, F.cross_entropy(scores := model(x), y))
            if number == 4:
                shown = scores.argmax(1)
        yield len(shown), x[:, :CLASSES].argmax(1).equal(y)


def lightning(accumulation, fails_at=None):
    import lightning as L
    import torchmetrics

    model, _, loader = set_up(32 // accumulation)

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model
            self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=CLASSES)
            self.mean = torchmetrics.MeanMetric()
            self.area = torchmetrics.AUROC("multiclass", num_classes=CLASSES)

        def training_step(self, batch, _):
            if self.global_step == fails_at and MACHINE == "1" and not Path("failed").exists():
                Path("failed").touch()
                os.kill(os.getpid(), signal.SIGKILL)
            x, y = batch
            loss = F.cross_entropy(scores := self.model(x), y)
            self.log("loss", loss, on_step=True, on_epoch=True)
            self.log("hits", (scores.argmax(1) == y).float().sum(), on_step=False, on_epoch=True, reduce_fx="sum")
            self.log("size", scores.square().mean(), on_step=False, on_epoch=True, batch_size=32)
            self.log("total", loss, on_step=False, on_epoch=True, reduce_fx="sum")
            self.mean(loss)
            self.log("mean", self.mean, on_step=False, on_epoch=True)
            self.accuracy(scores, y)
            self.log("accuracy", self.accuracy, on_step=True, on_epoch=True)
            self.area.update(scores, y)
            self.log("area", self.area, on_step=False, on_epoch=True)
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.05)

    logger = L.pytorch.loggers.CSVLogger(MACHINE, version=0)
    saver = L.pytorch.callbacks.ModelCheckpoint(f"{MACHINE}/best", "{epoch}", monitor="loss_epoch", save_top_k=2)
    options = {"callbacks": [saver], "enable_progress_bar": False, "enable_model_summary": False}
    trainer = L.Trainer(
        max_epochs=3, accumulate_grad_batches=accumulation, logger=logger, log_every_n_steps=1, **options
    )
    trainer.fit(Module(), loader)
    with open(Path(logger.log_dir, "metrics.csv")) as file:
        yield from ({name: float(x) for name, x in row.items() if x} for row in csv.DictReader(file))


def train(join, loop, *options, **arguments):
    """Return what the loop yields alone, and how it has ended under ``stretto join``."""
    ended = join(loop, *options, file=__file__, machines=options[0].count(",") + 1, **arguments)
    words = [sys.executable, __file__, loop, "alone", *(f"{name}={value!r}" for name, value in arguments.items())]
    assert ended.code == 0 and forked.ForkedPopen(words).wait() == 0
    return torch.load("alone.pt"), ended


@pytest.mark.parametrize("loop", ["reads_afterward", "reads_before", "collects", "uses_torchmetrics", "has_two_passes"])
def test_with_uneven_slices_each_machine_reads_what_the_script_reads_alone(join, loop):
    alone, ended = train(join, loop, UNEVEN)
    assert "slice each batch" in ended.said and "estimates" not in ended.said and "unless the loop" not in ended.said
    for machine in (0, 1):
        torch.testing.assert_close(ended.saved(machine), alone, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize(("accumulation", "shares"), [(1, UNEVEN), (4, "--share=1,1")])
def test_the_logs_of_lightning_are_those_of_the_script_alone(join, accumulation, shares):
    pytest.importorskip("lightning")
    alone, ended = train(join, "lightning", shares, accumulation=accumulation)
    assert "all-reduce the gradients" in ended.said and "estimates" not in ended.said
    for machine in (0, 1):
        torch.testing.assert_close(ended.saved(machine), alone, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("fails_at", [8, 17])
def test_the_logs_of_lightning_stay_so_if_the_run_goes_back(join, monkeypatch, fails_at):
    """After step 11, the logger has written its file anew, with the columns of an epoch."""
    pytest.importorskip("lightning")
    scripted_policy.share_if_possible(monkeypatch)
    ended = join("lightning", file=__file__, chooses=True, accumulation=4, fails_at=fails_at)
    assert ended.code == 0 and "goes back to its last copy" in ended.said
    assert forked.ForkedPopen([sys.executable, __file__, "lightning", "alone", "accumulation=4"]).wait() == 0
    torch.testing.assert_close(ended.saved(0), ended.saved("alone"), rtol=1e-4, atol=1e-5)
    assert sorted(os.listdir("0/best")) == sorted(os.listdir("alone/best"))


def test_a_read_before_the_backward_pass_needs_no_other_machine_to_make_it(join):
    alone, ended = train(join, "reads_on_one_machine", "--share=1,1,1")
    assert "slice each batch" in ended.said and len(ended.saved(1)) == len(alone) and not ended.saved(0)
    assert "missed no sample" in ended.said and "restarted" not in ended.said


def test_a_loss_that_the_model_returns_is_the_mean_over_all_slices(join):
    alone, ended = train(join, "gets_its_loss", "--share=1,1,1")
    assert "slice each batch" in ended.said
    torch.testing.assert_close(ended.saved(2), alone, rtol=1e-4, atol=1e-5)


def test_the_metrics_have_the_samples_of_a_lost_machine_also_after_its_replay(join):
    alone, ended = train(join, "reads_afterward", "--share=1,1,1", fails_at=(1, 4))
    assert "restarted" in ended.said and "missed no sample" in ended.said
    for machine in range(3):
        torch.testing.assert_close(ended.saved(machine), alone, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("reads", ["all", "before", "last"])
def test_with_micro_batches_the_sum_of_the_losses_and_the_last_one_are_those_of_the_script_alone(join, reads):
    alone, ended = train(join, "accumulates", "--share=1,1", reads=reads)
    assert "share the micro-batches" in ended.said and "computes all forward passes" not in ended.said
    for machine in (0, 1):
        torch.testing.assert_close(ended.saved(machine), alone, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("cause", ["large inputs", "large outputs", "list"])
def test_whole_labels_never_meet_rows_that_have_not_traveled(join, cause):
    alone, ended = train(join, "pairs_what_it_cannot_get", UNEVEN, cause=cause)
    assert "slice each batch" in ended.said and ended.saved(0) == ended.saved(1) == alone
    assert "Some training metrics are estimates" in ended.said and "unless the loop decides" in ended.said


@pytest.mark.parametrize("shares", [UNEVEN, "--share=2,2,1"])
@pytest.mark.parametrize(
    "loop", ["predicts_tokens", "reconstructs", "segments", "resizes", "penalizes_gradients", "gets_its_masked_loss"]
)
def test_sums_and_means_of_large_outputs_are_those_of_the_script_alone(join, loop, shares):
    alone, ended = train(join, loop, shares)
    assert "slice each batch" in ended.said and "estimates" not in ended.said and "unless the loop" not in ended.said
    for machine in (0, 1):
        torch.testing.assert_close(ended.saved(machine), alone, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize(
    "what",
    [
        *("spread", "neighbors", "centered", "ranks"),
        *("length", "length in a module", "length in PyTorch"),
        "padding of labels",
    ],
)
def test_without_options_one_machine_trains_a_loop_whose_metric_would_be_an_estimate(join, monkeypatch, what):
    scripted_policy.share_if_possible(monkeypatch)
    ended = join("reads_no_plain_sum", file=__file__, chooses=True, what=what)
    assert "begins the training again alone" in ended.said and "metrics are estimates, because" in ended.said
    assert ended.code == 0 and "It matches the script running alone" in ended.said
    assert forked.ForkedPopen([sys.executable, __file__, "reads_no_plain_sum", "alone", f"what={what!r}"]).wait() == 0
    torch.testing.assert_close(ended.saved(0), ended.saved("alone"))


@pytest.mark.parametrize("arguments", [{}, {"workers": 1}, {"renews_data": True}], ids=str)
def test_without_options_a_slice_has_the_padding_of_its_batch(join, monkeypatch, arguments):
    """As with a large model, there is no time for optional comparisons."""
    monkeypatch.setattr("stretto.hooks.loss.loop_test._FREE_SECONDS", 0)
    scripted_policy.share_if_possible(monkeypatch)
    ended = join("counts_its_padding", file=__file__, chooses=True, **arguments)
    assert ended.code == 0 and "slice each batch" in ended.said and "trains alone" not in ended.said
    assert "estimates" not in ended.said and "It matches" in ended.said and "unless the loop" not in ended.said
    assert forked.ForkedPopen([sys.executable, __file__, "counts_its_padding", "alone"]).wait() == 0
    for machine in (0, 1):
        torch.testing.assert_close(ended.saved(machine), ended.saved("alone"), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("how", ["by a mask", "by a slice", "in a module"])
def test_without_options_no_metric_is_cut_off_at_the_longest_text_of_a_slice(join, monkeypatch, how):
    scripted_policy.share_if_possible(monkeypatch)
    ended = join("trims_to_its_longest_text", file=__file__, chooses=True, how=how)
    assert ended.code == 0 and "reads a count before backward()" in ended.said and "Traceback" not in ended.said
    words = [sys.executable, __file__, "trims_to_its_longest_text", "alone", f"how={how!r}"]
    assert forked.ForkedPopen(words).wait() == 0
    torch.testing.assert_close(ended.saved(0), ended.saved("alone"), rtol=1e-4, atol=1e-5)


def test_an_uneven_slice_has_the_padding_of_its_batch_also_after_a_lost_machine(join):
    alone, ended = train(join, "counts_its_padding", "--share=2,2,1", fails_at=(0, 9))
    assert "restarted" in ended.said and "missed no sample" in ended.said
    torch.testing.assert_close(ended.saved(0), alone, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("what", ["padding", "padding with a graph", "padding by position", "padding by sample"])
def test_a_metric_that_may_count_unequal_padding_is_called_an_estimate(join, what):
    _, ended = train(join, "reads_no_plain_sum", "--share=1,1", what=what)
    assert "Some training metrics are estimates" in ended.said and "because they need" in ended.said


@pytest.mark.parametrize("what", ["padding of labels", "padding of labels by sample", "padding in a loss"])
def test_so_is_a_count_of_labels_that_the_loss_does_not_vouch_for(join, what):
    _, ended = train(join, "reads_no_plain_sum", "--share=1,1", what=what)
    assert "they may count padding" in ended.said and "unless the loop decides" in ended.said


def test_so_is_the_norm_of_the_gradients_of_a_masked_loss(join):
    _, ended = train(join, "reads_gradients_of_its_masked_loss", "--share=1,1")
    assert "Some training metrics are estimates" in ended.said and "unless the loop decides" in ended.said


def test_without_options_a_metric_after_the_backward_pass_of_a_micro_batch_is_computed(join, monkeypatch):
    scripted_policy.share_if_possible(monkeypatch)
    ended = join("accumulates", file=__file__, chooses=True, reads="accuracy")
    assert "share the micro-batches" in ended.said and "estimates" not in ended.said
    assert forked.ForkedPopen([sys.executable, __file__, "accumulates", "alone", "reads='accuracy'"]).wait() == 0
    for machine in (0, 1):
        torch.testing.assert_close(ended.saved(machine), ended.saved("alone"), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("shares", ["--share=1,1", UNEVEN])
def test_a_loss_that_cannot_be_followed_is_the_mean_of_the_machines_and_exact_with_even_slices(join, shares):
    alone, ended = train(join, "has_an_unusual_loss", shares)
    assert ("the loss is the mean of the machines' losses" in ended.said) == (shares == UNEVEN)
    torch.testing.assert_close(ended.saved(0), alone, rtol=0.02 if shares == UNEVEN else 1e-4, atol=0)


def test_the_loss_of_large_outputs_has_the_samples_of_a_lost_machine(join):
    alone, ended = train(join, "reads_only_its_loss", "--share=1,1,1")
    assert "restarted" in ended.said and "missed no sample" in ended.said and "estimates" not in ended.said
    torch.testing.assert_close(ended.saved(0), alone, rtol=1e-4, atol=1e-5)


def test_making_up_for_an_estimate_changes_no_weight_and_leaves_a_metric_positive(join):
    alone, ended = train(join, "reads_a_weight", "--share=1,1")
    assert "share the micro-batches" in ended.said
    torch.testing.assert_close(ended.saved(0), alone)


def test_a_loop_that_asks_before_it_selects_samples_finds_them_in_its_slice(join):
    _, ended = train(join, "selects_rare_samples", UNEVEN)
    assert "slice each batch" in ended.said and "Traceback" not in ended.said and all(ended.saved(1))


def test_the_last_batch_keeps_its_labels_in_a_loop_that_collects_nothing(join):
    alone, ended = train(join, "keeps_one_prediction", UNEVEN)
    assert "slice each batch" in ended.said and ended.saved(0) == ended.saved(1) == alone


if __name__ == "__main__":
    MACHINE = sys.argv[2]
    if MACHINE != "alone":
        install()
    pairs = (word.split("=") for word in sys.argv[3:])
    read = list(globals()[sys.argv[1]](**{name: ast.literal_eval(value) for name, value in pairs}))
    torch.save(read, f"{MACHINE}.pt")
