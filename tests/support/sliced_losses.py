"""Losses and collators, and two machines that slice their batches, imitated one after the other."""

import random
from types import SimpleNamespace
from unittest.mock import patch

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, default_collate

from stretto.hooks.data.rank_data import RankData
from stretto.hooks.intercept import points
from stretto.hooks.loss.check import LossCheck
from stretto.hooks.loss.plain_loop import PlainLoop
from stretto.hooks.messages.rounds import Resume
from stretto.hooks.settings import Options, Settings
from stretto.hooks.shared.features import Feature
from stretto.hooks.shared.torch_internals import innermost_dispatch_mode
from stretto.hooks.step.optimizer_calls import ParameterSet
from stretto.hooks.step.values import EpochProgress
from support.divided_data import patches_are_undone

BATCH = 7


def make_sample():
    length = int(torch.randint(1, 6, ()))
    ids = torch.randint(1, 6, (5,))
    mask = torch.arange(5) < length
    return {"x": torch.randn(5, 6), "y": ids[0], "ids": ids, "tokens": ids.masked_fill(~mask, -100), "mask": mask}


class Script:
    """``loss`` gets the model and a batch, whose ``step`` is its number. It may yield several losses."""

    compiles = False

    def __init__(self, loss, model=lambda: nn.Linear(6, 6), *, batch=BATCH, steps=5, unreadable=(), **loader):
        torch.manual_seed(0)
        self.loss = loss
        self.model = model()
        self.samples = [None if index in unreadable else make_sample() for index in range(steps * batch + 3)]
        self.loader = {"batch_size": batch, **loader}

    def losses(self, on_step=lambda _: None):
        for step, batch in enumerate(DataLoader(self.samples, **self.loader), 1):
            found = self.loss(self.model, SimpleNamespace(step=step, **batch))
            yield from [found] if isinstance(found, torch.Tensor) else found
            on_step(step)

    def differentiate(self, loss):
        self.model.zero_grad()
        loss.backward()
        return torch.cat([p.grad.flatten() for p in self.model.parameters() if p.grad is not None])


class Machine:
    """Makes the calls of a rank, and keeps what it would give to each all-reduce."""

    def __init__(self, script, number, *, fills=False, allows_short=False):
        seat = {"machine": number, "machines": 2, "fractions": (0.5, 0.5), "division": "slices", "all_reduces": True}
        self.said = []
        self.data = RankData(Settings(options=Options(divide="auto"), address="", **seat), print)
        self.controller = self.data.controller
        loop = PlainLoop(self.data, lambda: fills, allows_short=allows_short)
        self.check = LossCheck(self.data, self.said.append, loop, is_forced=allows_short)
        self.offers = []
        self.slices = []
        # A process that has compiled anything, as in another test, keeps one more batch whole.
        with patches_are_undone(), patch("stretto.hooks.loss.check.has_compiled_functions", lambda: script.compiles):
            points.BACKWARD.patch()
            self.data.install()
            points.BATCH.set(Feature.LOSS_WEIGHTS, self.check.on_batch)
            self.data.on_optimizer()
            self.check.on_optimizer(None)
            self.controller.counter.begin_training()
            try:
                for loss in script.losses(self._step):
                    self._backward(script, loss)
            finally:
                self.check.after_fork()
                self.check.on_step()
        self.deviation = self.controller.training.deviation

    def _backward(self, script, loss):
        self.slices.append(self.data.slices.latest)
        with self.check.backward(loss):
            self.data.progress.on_training()
            gradient = script.differentiate(loss * self.controller.work.loss_scale(self.slices[-1]))
            offer = self.controller.work.describe(can_recompute=False)
            self.offers.append((offer, gradient * offer.weight if offer.weight else 0))

    def _step(self, step):
        self.check.on_step()
        self.data.on_step()
        self.controller.end_step(ParameterSet(0, 0), EpochProgress())
        if step == 2:
            assert innermost_dispatch_mode() is None
            self.data.before_sync()
            self.recipe = self.data.recipe
            self.controller.begin_sync()
            self.controller.end_sync(Resume(1000, global_step=2, all_reduces=True))


def assert_sliced_exactly(script, *, has_claim=True, **options):
    first, second = (Machine(script, number, **options) for number in (0, 1))
    assert first.recipe.loss_obstacle == "", first.recipe.loss_obstacle
    assert (first.deviation is None) == (second.deviation is None) == has_claim, (first.deviation, second.deviation)
    assert first.recipe.is_mean and any(first.slices)
    steps = zip(script.losses(), first.offers, second.offers, first.slices, second.slices, strict=True)
    for loss, (one, x), (other, y), own_slice, other_slice in steps:
        assert (one.tokens is None) == (other.tokens is None)
        total = 1 if one.tokens is None else one.tokens + other.tokens
        joined = (x + y) / total
        if own_slice is None and other_slice is not None:  # Then the run takes only the whole batch.
            joined = x / (one.tokens or one.fraction)
        elif own_slice is not None and other_slice is None:
            joined = y / (other.tokens or other.fraction)
        whole = script.differentiate(loss)
        assert (joined - whole).norm() <= 1e-4 * whole.norm()


def classify(m, b, **options):
    return F.cross_entropy(m(b.x).mean(1), b.y, **options)


def tag(m, b, **options):
    return F.cross_entropy(m(b.x).flatten(0, 1), b.tokens.flatten(), **options)


def errors(m, b):
    return (m(b.x) - b.x).square().sum(2)


def dice(m, b, dims):
    p = m(b.x).sigmoid()
    return 1 - (2 * (p * (b.x > 0)).sum(dims) / (p + (b.x > 0)).sum(dims)).mean()


def contrast(a, b):
    return F.cross_entropy(a.flatten(1) @ b.flatten(1).T, torch.arange(len(a)))


def in_place(m, b):
    rows = torch.zeros(len(b.x), 6)
    for index, x in enumerate(b.x):
        rows[index] = m(x).amax(0)
    loss = F.cross_entropy(rows, b.y)
    loss += rows.abs().sum()
    loss /= 3
    return loss


def gradient_penalty(m, b):
    [gradient] = torch.autograd.grad(m(b.x.requires_grad_()).tanh().sum(), b.x, create_graph=True)
    return (gradient.flatten(1).norm(dim=1) - 1).square().mean()


def pool_graphs(m, b):
    graph = torch.arange(len(b.x)).repeat_interleave(5)
    return F.cross_entropy(torch.zeros(len(b.x), 6).index_add(0, graph, m(b.x.flatten(0, 1))), b.y)


def carry_state(m, b):
    hidden = m(b.x + (m.hidden[: len(b.x)] if b.step > 1 else 0))
    m.hidden = hidden.detach()
    return hidden.square().mean()


KEPT = {
    "cross entropy": classify,
    "label smoothing": lambda m, b: classify(m, b, label_smoothing=0.1),
    "class weights": lambda m, b: classify(m, b, weight=torch.arange(1.0, 7)),
    "smoothed class weights": lambda m, b: classify(m, b, weight=torch.arange(1.0, 7), label_smoothing=0.1),
    "sum": lambda m, b: classify(m, b, reduction="sum"),
    "sum by a constant": lambda m, b: errors(m, b).sum() / BATCH,
    "sum by the length": lambda m, b: errors(m, b).sum() / len(b.x),
    "guarded division": lambda m, b: torch.where((n := torch.tensor(len(b.x))) == 0, 0, errors(m, b).sum() / n),
    "mean times the length": lambda m, b: classify(m, b) * len(b.x),
    "mean by the length": lambda m, b: classify(m, b) / len(b.x),
    "sum and mean": lambda m, b: F.mse_loss(m(b.x), b.x) - 0.5 * m(b.x).exp().sum(),
    "sum and penalty": lambda m, b: errors(m, b).sum() + sum(p.square().sum() for p in m.parameters()),
    "penalty by the length": lambda m, b: classify(m, b) + 2 * m.weight.square().sum() / len(b.x),
    "sum and penalty by the length": lambda m, b: (errors(m, b).sum() + m.weight.norm()) / len(b.x),
    "each sample by a constant": lambda m, b: (errors(m, b) / BATCH).sum(),
    "schedule": lambda m, b: classify(m, b) + 0.1 * b.step * errors(m, b).mean(),
    "stacked": lambda m, b: torch.stack([classify(m, b), errors(m, b).mean(0).sum()]).mean(),
    "tokens": tag,
    "smoothed tokens": lambda m, b: tag(m, b, label_smoothing=0.1),
    "pixels": lambda m, b: F.cross_entropy(m(b.x).mT, b.tokens),
    "tokens and penalty": lambda m, b: tag(m, b) + m.weight.norm(),
    "tokens counted in Python": lambda m, b: tag(m, b, reduction="sum") / sum(b.mask.sum(1).tolist()),
    "mask": lambda m, b: (errors(m, b) * b.mask).sum() / b.mask.sum().clamp(min=1),
    "mask and item": lambda m, b: (errors(m, b) * b.mask).sum() / b.mask.sum().item(),
    "selection": lambda m, b: errors(m, b)[b.mask].mean(),
    "last token": lambda m, b: errors(m, b)[torch.arange(len(b.x)), b.mask.sum(1) - 1].mean(),
    "L1": lambda m, b: F.l1_loss(m(b.x), b.x),
    "binary": lambda m, b: F.binary_cross_entropy_with_logits(m(b.x), b.x.sigmoid()),
    "KL": lambda m, b: F.kl_div(m(b.x).log_softmax(2), b.x.softmax(2), reduction="batchmean"),
    "Dice of each sample": lambda m, b: dice(m, b, (1, 2)),
    "top k of each sample": lambda m, b: errors(m, b).topk(2).values.mean(),
    "pairs": lambda m, b: -F.logsigmoid(torch.sub(*m(torch.cat([b.x, -b.x])).chunk(2))).mean(),
    "CTC": lambda m, b: F.ctc_loss(m(b.x).transpose(0, 1).log_softmax(2), b.y[:, None], [5] * len(b.y), [1] * len(b.y)),
    "in place": in_place,
    "graphs": pool_graphs,
    "gradient penalty": gradient_penalty,
    "two backward passes": lambda m, b: (errors(m, b).sum() / divisor for divisor in (len(b.x), 2)),
    "checkpoint": lambda m, b: checkpoint(m, b.x, use_reentrant=False).square().mean(),
    "reentrant checkpoint": lambda m, b: checkpoint(m, m(b.x), use_reentrant=True).square().mean(),
    "a further mean later": lambda m, b: classify(m, b) + errors(m, b).mean() if b.step > 3 else classify(m, b),
}
CHANGED = {
    "Dice of the batch": lambda m, b: dice(m, b, (0, 1, 2)),
    "in-batch negatives": lambda m, b: contrast(m(b.x), m(-b.x)),
    "detached negatives": lambda m, b: contrast(m(b.x), m(-b.x).detach()),
    "distances": lambda m, b: torch.cdist(m(b.x)[:, 0], b.x[:, 0]).amax(1).mean(),
    "root": lambda m, b: errors(m, b).mean().sqrt(),
    "norm": lambda m, b: m(b.x).norm(),
    "product": lambda m, b: errors(m, b).mean() * classify(m, b),
    "Cox": lambda m, b: errors(m, b).logcumsumexp(0).mean(),
    "top k": lambda m, b: errors(m, b).flatten().topk(4).values.mean(),
    "above the median": lambda m, b: (e := errors(m, b))[e > e.median()].mean(),
    "normalized input": lambda m, b: m(b.x - b.x.mean(0)).square().mean(),
    "normalized in Python": lambda m, b: m(b.x / b.x.max().item()).square().mean(),
    "balanced classes": lambda m, b: classify(m, b, weight=1 / (1 + b.y.bincount(minlength=6))),
    "weight from the loss": lambda m, b: (loss := classify(m, b)) * loss.detach(),
    "threshold on the loss": lambda m, b: torch.where((loss := classify(m, b)) > 1, loss, 0),
    "divided by itself": lambda m, b: (loss := classify(m, b)) / loss.item(),
    "mixup": lambda m, b: m(0.3 * b.x + 0.7 * b.x.flip(0)).square().mean(),
    "shifted targets": lambda m, b: F.mse_loss(m(b.x), b.x.roll(1, 0)),
    "first samples": lambda m, b: errors(m, b)[:2].mean(),
    "positions along the batch": lambda m, b: m(b.x + torch.arange(9.0)[: len(b.x), None, None]).square().mean(),
    "attention along the batch": lambda m, b: F.scaled_dot_product_attention(*[m(b.x).transpose(0, 1)] * 3).mean(),
    "two counts": lambda m, b: tag(m, b) + classify(m, b),
    "sum with an unknown factor": lambda m, b: errors(m, b).sum() * (b.step / len(b.x)),
    "carried state": carry_state,
    "second backward pass": lambda m, b: (loss() for loss in (lambda: tag(m, b), lambda: m(b.x).std())),
    "no samples": lambda m, b: m.weight.sum(),
}


def make_convnet():
    return nn.Sequential(
        *(nn.Conv2d(1, 4, 3, padding=1, padding_mode="reflect"), nn.InstanceNorm2d(4), nn.ReLU(True), nn.MaxPool2d(2)),
        *(nn.Upsample(scale_factor=2), nn.GroupNorm(2, 4), nn.PReLU(), nn.ConvTranspose2d(4, 4, 2), nn.Hardswish(True)),
        *(nn.ZeroPad2d(1), nn.AdaptiveAvgPool2d(2)),
    ).to(memory_format=torch.channels_last)


LAYERS = {
    "convolutions": (make_convnet, lambda m, b: m(b.x[:, None])),
    "LSTM": (lambda: nn.LSTM(6, 4, 2, batch_first=True, bidirectional=True), lambda m, b: m(b.x)[0]),
    "GRU": (lambda: nn.GRU(6, 4), lambda m, b: m(b.x.transpose(0, 1))[1]),
    "transformer": (
        lambda: nn.TransformerEncoderLayer(6, 2, 8, 0.0),
        lambda m, b: m(b.x.transpose(0, 1), src_key_padding_mask=~b.mask),
    ),
}


def drop_unreadable(samples):
    return default_collate([one for one in samples if one is not None])


def mix_up(samples):
    batch = default_collate(samples)
    return batch | {"x": batch["x"].lerp(batch["x"].roll(1, 0), 0.3) if random.random() < 0.1 else batch["x"]}


def center(samples):
    batch = default_collate(samples)
    return batch | {"x": torch.from_numpy(batch["x"].numpy() - batch["x"].numpy().mean(0))}


class Flipped:
    def __init__(self, samples):
        vars(self).update(default_collate(samples))
        self.x = self.x.lerp(self.x.flip(0), 0.3)

    def keys(self):
        return vars(self)

    def __getitem__(self, name):
        return vars(self)[name]


def hide_and_sort(samples):
    batch = default_collate(sorted(samples, key=lambda one: int(one["y"])))
    hidden = default_collate(samples)["ids"] * (torch.rand(len(samples), 5) < 0.8)
    return batch | {"hidden": hidden, "boxes": [one["x"][:2, :4] for one in samples]}


def concatenate(samples):
    words = [one["ids"][one["mask"]] for one in samples]
    offsets = torch.tensor([0, *map(len, words[:-1])]).cumsum(0)
    return {"y": default_collate(samples)["y"], "words": torch.cat(words), "offsets": offsets}


def pad(samples):
    return {"x": nn.utils.rnn.pad_sequence([one["x"][one["mask"]] for one in samples])}


def longest_first(samples):
    return default_collate(sorted(samples, key=lambda one: -one["mask"].sum()))


def pack(b, x):
    return nn.utils.rnn.pack_padded_sequence(x, b.mask.sum(1), batch_first=True)


PACKED = {
    "last states": lambda m, b: m(pack(b, b.x))[1][0].square().mean(),
    "unpacked": lambda m, b: nn.utils.rnn.pad_packed_sequence(m(pack(b, b.x))[0])[0].sum(0).square().mean(),
    "score of a CRF": lambda m, b: m(pack(b, b.x))[0].data.sum() + m.bias_hh_l0[b.y.tolist()].sum(),
}
