"""Slices give the gradients of whole batches, or are not cut. Two machines are imitated one after the other."""

import itertools
import random
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from support.divided_data import patches_are_undone
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, default_collate

from stretto.hooks.data.rank_data import RankData
from stretto.hooks.intercept import points
from stretto.hooks.loss.check import LossCheck
from stretto.hooks.loss.labels import MIXED, StorageLabels
from stretto.hooks.loss.rules import Operation, label_result
from stretto.hooks.messages.rounds import Resume
from stretto.hooks.settings import Options, Settings
from stretto.hooks.shared.errors import UsageError
from stretto.hooks.shared.features import Feature
from stretto.hooks.shared.reasons import Cause
from stretto.hooks.shared.torch_internals import innermost_dispatch_mode
from stretto.hooks.step.optimizer_calls import ParameterSet
from stretto.hooks.step.values import EpochProgress

BATCH = 7


@pytest.fixture(autouse=True)
def nothing_compiled(monkeypatch):
    """A process that has compiled anything, as in another test, keeps one more batch whole."""
    monkeypatch.setattr("torch._dynamo.eval_frame.cached_backends", {})


def make_sample():
    length = int(torch.randint(1, 6, ()))
    ids = torch.randint(1, 6, (5,))
    mask = torch.arange(5) < length
    return {"x": torch.randn(5, 6), "y": ids[0], "ids": ids, "tokens": ids.masked_fill(~mask, -100), "mask": mask}


class Script:
    """``loss`` gets the model and a batch, whose ``step`` is its number. It may yield several losses."""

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

    def __init__(self, script, number):
        seat = {"machine": number, "machines": 2, "fractions": (0.5, 0.5), "division": "slices", "all_reduces": True}
        self.said = []
        self.data = RankData(Settings(options=Options(divide="auto"), address="", **seat), print)
        self.controller = self.data.controller
        self.check = LossCheck(self.data, self.said.append, is_forced=False)
        self.offers = []
        self.slices = []
        with patches_are_undone():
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
            self.data.on_backward()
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


def assert_sliced_exactly(script, *, has_claim=True):
    first, second = (Machine(script, number) for number in (0, 1))
    assert first.recipe.loss_obstacle == ""
    assert (first.deviation is None) == (second.deviation is None) == has_claim
    assert first.recipe.is_mean and any(first.slices)
    steps = zip(script.losses(), first.offers, second.offers, first.slices, second.slices, strict=True)
    for loss, (one, x), (other, y), own_slice, other_slice in steps:
        assert (one.tokens is None) == (other.tokens is None)
        total = 1 if one.tokens is None else one.tokens + other.tokens
        joined = (x + y) / total
        if own_slice is None and other_slice is not None:  # Then the run takes only the whole batch.
            joined = x / (one.tokens or one.fraction)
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


@pytest.mark.slow
@pytest.mark.parametrize("name", KEPT)
def test_slices_keep_a_loss_that_adds_up_over_samples(name):
    assert_sliced_exactly(Script(KEPT[name]))


@pytest.mark.slow
@pytest.mark.parametrize("name", CHANGED)
def test_any_other_loss_gets_whole_batches(name):
    machine = Machine(Script(CHANGED[name]), 0)
    assert not machine.recipe.is_mean and set(machine.slices) == {None}
    assert machine.recipe.loss_obstacle and "followed through" not in machine.recipe.loss_obstacle


@pytest.mark.slow
@pytest.mark.parametrize("factor", [2, 0.5])
def test_a_schedule_is_not_taken_for_the_size_of_a_slice(factor):
    def loss(m, b):
        weight = factor ** (b.step // 4)
        return weight * classify(m, b) + errors(m, b).sum() * (weight / len(b.x))

    assert_sliced_exactly(Script(loss, batch=8))


@pytest.mark.parametrize(
    "loss",
    [
        lambda m, b: (errors(m, b) / len(b.x)).sum(),
        lambda m, b: m(b.x / (b.x.max().item() + 1)).square().mean(),
        lambda m, b: classify(m, b, reduction="mean" if b.step < 4 else "sum"),
    ],
    ids=["length beneath the sum", "statistic in Python", "a mean becomes a sum"],
)
def test_a_slice_that_may_have_had_a_wrong_gradient_withdraws_the_claim(loss):
    assert Machine(Script(loss), 1).deviation.cause == Cause.INEXACT_SLICES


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


@pytest.mark.slow
@pytest.mark.parametrize("name", LAYERS)
def test_samples_are_followed_through_the_layers_of_pytorch(name):
    model, call = LAYERS[name]
    assert_sliced_exactly(Script(lambda m, b: call(m, b).exp().mean(), model))


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    ["BertForMaskedLM", "RobertaForTokenClassification", "LlamaForCausalLM", "GPT2ForSequenceClassification"],
)
def test_slices_keep_the_loss_inside_a_model_of_transformers(name):
    kind = getattr(pytest.importorskip("transformers"), name)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = kind.config_class(vocab_size=6, num_labels=6, pad_token_id=0, **sizes)

    def loss(m, b):
        return m(b.ids, attention_mask=b.mask, labels=b.y if "Sequence" in name else b.tokens).loss

    assert_sliced_exactly(Script(loss, lambda: kind(config).eval()))


@pytest.mark.slow
def test_a_compiled_loss_is_tested_eagerly_and_compiled_afterward():
    compiled = torch.compile(lambda m, x: m(x).square().mean(), backend="aot_eager", fullgraph=True)
    names = []

    def loss(m, b):
        names.append((found := compiled(m, b.x)).grad_fn.name())
        return found

    assert_sliced_exactly(Script(loss))
    assert names[1:3] == ["MeanBackward0", "CompiledFunctionBackward"]


def drop_unreadable(samples):
    return default_collate([one for one in samples if one is not None])


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_a_slice_counts_by_the_samples_that_its_collator_returns_even_if_there_are_none(workers):
    unreadable = {1, 15, 28, 29, 30, 31}
    assert_sliced_exactly(Script(classify, unreadable=unreadable, collate_fn=drop_unreadable, num_workers=workers))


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


@pytest.mark.slow
@pytest.mark.parametrize("collate", [mix_up, center, Flipped])
def test_a_collator_that_combines_samples_gets_slices_but_no_claim(collate):
    machine = Machine(Script(classify, collate_fn=collate), 0)
    assert machine.slices[2] and "collate_fn combines" in machine.deviation.details[0]


@pytest.mark.slow
def test_a_collator_that_masks_and_sorts_keeps_the_claim():
    assert_sliced_exactly(Script(classify, collate_fn=hide_and_sort))


def test_only_the_first_machine_gets_one_more_whole_batch():
    first, second = (Machine(Script(classify, batch=6, steps=7), number).slices[2:7] for number in (0, 1))
    assert first == [0.5, 0.5, None, 0.5, 0.5] and second == [0.5] * 5


def test_a_hard_coded_batch_size_that_fits_the_slice_too_gets_whole_batches_and_no_claim():
    machine = Machine(Script(lambda m, b: m(b.x).view(6, -1).logsumexp(1).mean(), batch=6), 0)
    assert machine.slices[2:4] == [0.5, None] and "hard-coded" in machine.deviation.details[0]


def test_a_view_that_has_the_size_of_the_whole_batch_by_chance_keeps_the_claim():
    def loss(m, b):
        outputs = m(b.x)
        return outputs.view(len(b.x), -1).square().mean() + outputs.view(2 * len(b.x), -1).logsumexp(1).mean()

    assert_sliced_exactly(Script(loss, batch=6))


def concatenate(samples):
    words = [one["ids"][one["mask"]] for one in samples]
    offsets = torch.tensor([0, *map(len, words[:-1])]).cumsum(0)
    return {"y": default_collate(samples)["y"], "words": torch.cat(words), "offsets": offsets}


@pytest.mark.slow
@pytest.mark.parametrize("has_offsets", [False, True])
def test_slices_keep_bags_of_embeddings(has_offsets):
    def loss(m, b):
        return F.cross_entropy(m(b.words, b.offsets) if has_offsets else m(b.ids), b.y)

    collate = concatenate if has_offsets else default_collate
    assert_sliced_exactly(Script(loss, lambda: nn.EmbeddingBag(6, 6), collate_fn=collate))


def pad(samples):
    return {"x": nn.utils.rnn.pad_sequence([one["x"][one["mask"]] for one in samples])}


def test_a_mean_that_includes_padding_gets_no_claim():
    machine = Machine(Script(lambda m, b: errors(m, b).mean(), collate_fn=pad), 0)
    assert "includes padding" in (machine.recipe.loss_obstacle or machine.deviation.details[0])


def test_samples_that_pass_through_python_get_slices_but_no_claim():
    machine = Machine(Script(lambda m, b: m(torch.tensor(b.x.tolist())).square().mean()), 0)
    assert machine.recipe.is_mean and "Python or NumPy" in machine.deviation.details[0]


def longest_first(samples):
    return default_collate(sorted(samples, key=lambda one: -one["mask"].sum()))


def pack(b, x):
    return nn.utils.rnn.pack_padded_sequence(x, b.mask.sum(1), batch_first=True)


PACKED = {
    "last states": lambda m, b: m(pack(b, b.x))[1][0].square().mean(),
    "unpacked": lambda m, b: nn.utils.rnn.pad_packed_sequence(m(pack(b, b.x))[0])[0].sum(0).square().mean(),
    "score of a CRF": lambda m, b: m(pack(b, b.x))[0].data.sum() + m.bias_hh_l0[b.y.tolist()].sum(),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", PACKED)
def test_packed_sequences_get_slices_but_no_claim(name):
    script = Script(PACKED[name], lambda: nn.LSTM(6, 4, bidirectional=True), collate_fn=longest_first)
    assert_sliced_exactly(script, has_claim=False)


def test_the_rule_for_cudnn_combines_only_the_steps_of_one_packed_sequence():
    x, state = torch.tensor([[1], [2], [3], [1], [4], [0]]), torch.zeros(1, 3, 1)
    arguments = {"input": x, "hx": state, "cx": None, "batch_sizes": [3, 2, 1]}
    call = Operation("cudnn_rnn", torch.ops.aten._cudnn_rnn.default, arguments, [x, state], torch.Tensor.byte)
    assert label_result(call, x).flatten().tolist() == [1, MIXED, 3, 1, MIXED, 1]
    assert label_result(call, state).flatten().tolist() == [1, MIXED, 3]


def test_packing_does_not_hide_that_samples_are_combined():
    script = Script(lambda m, b: m(pack(b, b.x).data).cumsum(0).square().mean(), collate_fn=longest_first)
    assert "cumsum" in Machine(script, 0).recipe.loss_obstacle


def test_a_loop_that_skips_small_batches_is_stopped():
    with pytest.raises(UsageError, match="has skipped its first 5 slices"):
        Machine(Script(lambda m, b: classify(m, b) if len(b.x) == BATCH else [], steps=9), 0)


def test_padding_that_follows_the_slice_gets_no_claim():
    machine = Machine(Script(lambda m, b: errors(m, b)[-1].mean(), collate_fn=pad), 0)
    assert machine.recipe.is_mean and "less padding" in machine.deviation.details[0]


@pytest.mark.parametrize(("batch", "slices"), [(31, 1), (50, 3)])
def test_batch_norm_needs_large_slices_and_gets_no_claim(batch, slices):
    machine = Machine(Script(classify, lambda: nn.BatchNorm1d(5), batch=batch), 0)
    assert (machine.recipe.slices, machine.deviation.cause) == (slices, Cause.SLICED_BATCH_NORM)


@pytest.mark.slow
@pytest.mark.parametrize("later", ["root", "in-batch negatives"], ids=["another formula", "the same formula"])
def test_a_loss_that_begins_to_combine_samples_gets_whole_batches_and_no_claim(later):
    machine = Machine(Script(lambda m, b: (CHANGED[later] if b.step > 4 else classify)(m, b), steps=67), 0)
    assert machine.slices[3] and machine.slices[-1] is None
    assert machine.deviation.cause == Cause.INEXACT_SLICES and "whole batches" in machine.said[-1]


def test_the_test_changes_no_gradient_and_no_random_number():
    states = []

    def loss(m, b):
        torch.manual_seed(b.step)
        with torch.autocast("cpu"):
            found = F.dropout(m(b.x + torch.randn(b.x.shape))).float().square().sum()
        states.append(torch.get_rng_state())
        return found

    script = Script(loss)
    alone = [script.differentiate(one) for one in itertools.islice(script.losses(), 2)]
    machine = Machine(script, 0)
    assert machine.recipe.is_mean and torch.equal(states[1], states[3])
    assert torch.equal(alone[1], 2 * machine.offers[1][1])


def test_labels_follow_any_view_of_their_storage():
    rng = random.Random(0)

    def draw_view(x):
        x = x.view(rng.choice([(4, 6, 5), (24, 5), (2, 60), (3, 5, 8)]))
        x = x.permute(rng.sample(range(x.dim()), x.dim()))
        return x[tuple(rng.choice([slice(None), slice(rng.randrange(n), None, rng.randint(1, 2))]) for n in x.shape)]

    for _ in range(100):
        truth = torch.zeros(120)
        labels = StorageLabels(truth.nbytes)
        for _ in range(3):
            x = draw_view(truth)
            x.copy_(written := torch.randint(9, [rng.choice([1, 1, n]) for n in x.shape], dtype=torch.uint8))
            labels.write(x, written)
            x = draw_view(truth)
            assert (labels.read(x) == x).all()


@pytest.mark.parametrize("factor", [torch.inf, torch.nan])
def test_a_factor_that_is_not_finite_reaches_the_sum_even_if_it_divides_by_the_size(factor):
    def loss(m, b):
        return classify(m, b, reduction="sum") * ((factor if b.step == 5 else 1.0) / len(b.y))

    offer, gradient = Machine(Script(loss), 0).offers[4]
    assert offer.weight > 0 and not gradient.isfinite().all()


def test_a_slice_without_labels_has_no_weight_although_its_factor_is_infinite():
    def loss(m, b):
        if b.step == 5:
            b.tokens.fill_(-100)
        count = int((b.tokens.numpy() != -100).sum())
        return tag(m, b, reduction="sum") * (1 / count if count else torch.inf)

    offers = [offer for offer, _ in Machine(Script(loss), 0).offers]
    assert offers[3].tokens > 0 and offers[4].tokens == 0
