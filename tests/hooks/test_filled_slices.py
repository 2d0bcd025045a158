"""A plain loop sees batches of its own size, and its slices are cut only if their gradients add up."""

from itertools import islice
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from support.sliced_losses import (
    BATCH,
    CHANGED,
    KEPT,
    LAYERS,
    Machine,
    Script,
    assert_sliced_exactly,
    classify,
    concatenate,
    drop_unreadable,
    errors,
    hide_and_sort,
    longest_first,
    pack,
    pad,
    tag,
)
from torch import nn
from torch.utils.data import DataLoader, default_collate

from stretto.hooks.filling.rows import Fill, Rows

UNFILLED = {
    "tokens counted in Python": "tokens cannot be found",
    "in place": "cannot be found",
    "checkpoint": "checkpoints activations",
    "reentrant checkpoint": "checkpoints activations",
}


@pytest.fixture(autouse=True)
def each_test_compares(monkeypatch):
    monkeypatch.setattr("stretto.hooks.loss.loop_test._FREE_SECONDS", torch.inf)


class Model(nn.Linear):
    """``inner`` gets its output and its further arguments."""

    def __init__(self, inner):
        super().__init__(6, 6)
        self.inner = inner

    def forward(self, x, *more):
        return self.inner(super().forward(x), *more)


def with_model(inner, loss=classify, **options):
    return Script(loss, lambda: Model(inner), **options)


def assert_whole(script, reason):
    machine = Machine(script, 0, fills=True)
    assert reason in machine.recipe.loss_obstacle
    assert set(machine.slices) == {None} and machine.deviation is None


def test_the_loop_gets_whole_batches_and_its_model_only_the_slice():
    outside, inside = [], []
    script = with_model(
        lambda x: inside.append(len(x)) or x, lambda m, b: outside.append(len(b.x)) or classify(m, b), batch=8
    )
    Machine(script, 0, fills=True)
    assert outside[:5] == [8] * 5 and inside[-4:-1] == [4] * 3


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in KEPT if name not in UNFILLED])
def test_filled_slices_keep_a_loss_that_adds_up_over_samples(name):
    assert_sliced_exactly(Script(KEPT[name]), fills=True)


@pytest.mark.slow
@pytest.mark.parametrize("name", UNFILLED)
def test_a_loop_whose_rows_are_not_found_gets_slices_only_on_request(name):
    assert_whole(Script(KEPT[name]), UNFILLED[name])
    machine = Machine(Script(KEPT[name]), 1, fills=True, allows_short=True)
    assert machine.slices[2] and not machine.recipe.is_filled


@pytest.mark.slow
@pytest.mark.parametrize("name", CHANGED)
def test_any_other_loss_gets_whole_batches(name):
    assert set(Machine(Script(CHANGED[name]), 0, fills=True).slices) == {None}


@pytest.mark.slow
@pytest.mark.parametrize("name", LAYERS)
def test_rows_are_found_in_any_dimension(name):
    model, call = LAYERS[name]
    assert_sliced_exactly(Script(lambda m, b: call(m, b).exp().mean(), model), fills=True)


def tag_inside(x, tokens):
    return {"loss": F.cross_entropy(x.mT, tokens), "logits": x}


def evaluate_with_mask(m, b):
    with torch.no_grad():
        m(torch.linspace(0, 1, b.x.numel()).view(b.x.shape), torch.ones(len(b.x), 1, 1))
    return m(b.x, torch.ones(len(b.x), 1, 1)).square().mean()


EXACT = {
    "a sum that warms up": lambda: Script(lambda m, b: classify(m, b) + b.step // 3 * b.step * errors(m, b).sum()),
    "an evaluation with a constant mask": lambda: with_model(torch.mul, evaluate_with_mask),
    "a list of lengths": lambda: with_model(
        lambda x, lengths: x.sum(1) / torch.tensor(lengths)[:, None],
        lambda m, b: F.cross_entropy(m(b.x, b.lengths), b.y),
        collate_fn=lambda some: default_collate(some) | {"lengths": [int(one["mask"].sum()) for one in some]},
    ),
    "a condition that is dropped": lambda: with_model(
        lambda x, y: x if y is None else x * y[:, None, None],
        lambda m, b: m(b.x, None if b.step == 4 else b.y).square().mean(),
    ),
    "a fixed batch size": lambda: Script(lambda m, b: m(b.x).view(BATCH, -1).logsumexp(1).mean(), drop_last=True),
    "a check of the size": lambda: Script(lambda m, b: classify(m, b) if len(b.x) == BATCH else []),
    "the length beneath the sum": lambda: Script(lambda m, b: (errors(m, b) / len(b.x)).sum()),
    "two calls in a row": lambda: Script(lambda m, b: m(m(b.x).relu_()).square().mean()),
    "flat outputs": lambda: with_model(
        lambda x: x.flatten(0, 1), lambda m, b: F.cross_entropy(m(b.x), b.tokens.flatten())
    ),
    "tokens in the model": lambda: with_model(tag_inside, lambda m, b: m(b.x, b.tokens)["loss"]),
    "a first hidden state": lambda: Script(
        lambda m, b: m(b.x, torch.zeros(1, len(b.x), 4))[0].square().mean(), lambda: nn.GRU(6, 4, batch_first=True)
    ),
    "packing in the model": lambda: with_model(
        lambda x, mask: nn.utils.rnn.pad_packed_sequence(pack(SimpleNamespace(mask=mask), x))[0].sum(0),
        lambda m, b: F.cross_entropy(m(b.x, b.mask), b.y),
        collate_fn=longest_first,
    ),
    "ignored padding": lambda: Script(
        lambda m, b: m(b.x).sum(0).square().mean(), lambda: nn.Linear(6, 6, False), collate_fn=pad, batch=4
    ),
    "a random collator": lambda: Script(classify, collate_fn=hide_and_sort),
    "bags": lambda: Script(
        lambda m, b: F.cross_entropy(m(b.words, b.offsets), b.y), lambda: nn.EmbeddingBag(6, 6), collate_fn=concatenate
    ),
    "dropped samples": lambda: Script(classify, unreadable={1, 15, 28, 29, 30, 31}, collate_fn=drop_unreadable),
    "workers": lambda: Script(tag, num_workers=1, steps=8),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", EXACT)
def test_these_loops_keep_their_gradients_and_the_claim(name):
    assert_sliced_exactly(EXACT[name](), fills=True)


def pad_tokens(samples):
    tokens = [one["tokens"][one["mask"]] for one in samples]
    return {"x": pad(samples)["x"].transpose(0, 1), "tokens": nn.utils.rnn.pad_sequence(tokens, True, -100)}


def trim(x, tokens):
    """As ``pad_packed_sequence()`` does."""
    return x[:, : (tokens >= 0).sum(1).max()]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sorts", "inner", "keeps_padding"),
    [(False, lambda x, _: x, True), (True, lambda x, _: x, False), (False, trim, False)],
)
def test_a_slice_keeps_the_padding_of_its_batch_unless_that_would_break_it(sorts, inner, keeps_padding):
    def loss(m, b):
        widths.append(b.x.shape[1])
        return F.cross_entropy(m(b.x, b.tokens).mT, b.tokens)

    def collate(samples):
        return pad_tokens(sorted(samples, key=lambda one: -one["mask"].sum()) if sorts else samples)

    widths = []
    script = with_model(inner, loss, collate_fn=collate, batch=4, steps=12)
    assert any(Machine(script, 1, fills=True).slices)
    assert (widths == [b["x"].shape[1] for b in DataLoader(script.samples, **script.loader)]) == keeps_padding
    assert_sliced_exactly(script, fills=True)


@pytest.mark.slow
def test_a_slice_has_its_own_padding_if_the_comparison_cannot_show_that_a_second_tensor_is_not_trimmed():
    """In the tested batches, only the last sample has a short target."""

    def collate(samples):
        targets = [one["ids"][: one["length"]] for one in samples]
        return pad_tokens(samples) | {"tokens": nn.utils.rnn.pad_sequence(targets, True, -100)}

    def predict(x, tokens):
        return trim(x.sum(1, keepdim=True).expand(-1, 5, -1), tokens)

    script = Script(
        lambda m, b: F.cross_entropy(predict(m(b.x), b.tokens).mT, b.tokens),
        lambda: nn.Linear(6, 6, False),
        collate_fn=collate,
        batch=4,
        steps=8,
    )
    for index, sample in enumerate(script.samples):
        sample["length"] = 2 if index % 4 > (2 if index < 16 else 1) else 5
    assert_sliced_exactly(script, fills=True)


def make_clipped(limit=5):
    model = nn.Linear(6, 6)
    model.bias.register_hook(lambda gradient: gradient.clamp(-limit, limit))
    return model


def with_table():
    table = torch.zeros(100, 6)

    def loss(m, b):
        table[b.y] = m(b.x).mean(1).detach()
        return classify(m, b)

    return Script(loss)


def with_kept_activation():
    kept = []
    return with_model(lambda x: kept.append(x) or x.tanh(), lambda m, b: classify(m, b) + kept.pop().square().mean())


class DrawingAhead(Script):
    """Draws its next batch before the forward pass, the backward pass or the step."""

    def __init__(self, before):
        super().__init__(classify)
        self.before = before

    def losses(self, on_step):
        batches = iter(DataLoader(self.samples, **self.loader))
        queue = [next(batches)]

        def reach(place):
            if place == self.before:
                queue.extend(islice(batches, 1))

        for step, batch in enumerate(queue, 1):
            reach("forward")
            loss = classify(self.model, SimpleNamespace(**batch))
            reach("backward")
            yield loss
            reach("step")
            on_step(step)


WHOLE = {
    "a hook that always clips": (lambda: Script(classify, lambda: make_clipped(0.01)), "do not add up"),
    "a count in the batch": (
        lambda: Script(
            lambda m, b: classify(m, b) * b.n, collate_fn=lambda some: default_collate(some) | {"n": len(some)}
        ),
        "returns a number",
    ),
    "a hook that rarely clips": (lambda: Script(classify, make_clipped), "do not add up"),
    "a model that uses its size": (lambda: with_model(lambda x: F.dropout(x) * len(x)), "do not add up"),
    "a fixed size in the model": (lambda: with_model(lambda x: x.view(BATCH, 5, 6), drop_last=True), "raises"),
    "padding that counts": (
        lambda: Script(lambda m, b: errors(m, b)[-1].mean(), collate_fn=pad, batch=4),
        "do not add up",
    ),
    "a sum in the model": (lambda: with_model(torch.sum, lambda m, b: m(b.x) / len(b.x)), "returns a sum"),
    "forward()": (lambda: Script(lambda m, b: m.forward(b.x).square().mean()), "weights outside"),
    "a table": (with_table, "keeps a table"),
    "a kept activation": (with_kept_activation, "does not return"),
}


@pytest.mark.parametrize("name", WHOLE)
def test_these_loops_get_no_slice_and_so_keep_their_model(name):
    make, reason = WHOLE[name]
    assert_whole(make(), reason)


@pytest.mark.parametrize("before", ["forward", "backward", "step"])
def test_a_loop_that_draws_its_next_batch_inside_a_step_gets_no_slice(before):
    machine = Machine(DrawingAhead(before), 0, fills=True)
    assert "draws batches ahead" in machine.recipe.loss_obstacle and set(machine.slices) == {None}


def test_slices_on_request_that_fail_the_comparison_get_no_claim():
    machine = Machine(Script(classify, make_clipped), 1, fills=True, allows_short=True)
    assert machine.slices[2] and "do not add up" in machine.deviation.details[0]


def test_a_later_comparison_ends_the_slices():
    def loss(m, b):
        if b.step == 10:
            m.weight.register_hook(torch.sign)
        return classify(m, b)

    machine = Machine(Script(loss, steps=69), 0, fills=True)
    assert machine.slices[63] and set(machine.slices[64:]) == {None} and machine.deviation.is_doubt


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        (lambda: with_model(lambda x: x + torch.poisson(torch.ones_like(x))), "random numbers in poisson"),
        (lambda: Script(lambda m, b: m(b.x / (b.x.numpy().std() + 1)).square().mean()), "Python or NumPy"),
        (lambda: Script(lambda m, b: m(torch.tensor(b.x.tolist())).square().mean()), "Python or NumPy"),
    ],
)
def test_what_cannot_be_compared_gets_slices_only_on_request_and_then_no_claim(script, reason):
    assert_whole(script(), reason)
    machine = Machine(script(), 0, fills=True, allows_short=True)
    assert machine.slices[2] and reason in machine.deviation.details[0]


def test_occasional_mixup_gets_no_claim_and_ends_the_slices():
    script = Script(lambda m, b: m(b.x if b.step % 5 else b.x + b.x.roll(1, 0)).square().mean(), batch=8, steps=13)
    machine = Machine(script, 0, fills=True)
    assert machine.deviation.is_doubt and machine.slices[9] and set(machine.slices[10:]) == {None}


def test_a_model_that_counts_in_an_object_is_not_called_again():
    class Schedule:
        calls = 0

        def __call__(self, x):
            self.calls += 1
            return x

    assert_whole(with_model(schedule := Schedule()), "changes Model.inner")
    assert schedule.calls == 6


def test_noise_between_two_passes_is_repeated_too():
    def losses(m, b):
        yield classify(m, b)
        yield m(torch.randn(len(b.x), 6)).square().mean()

    machine = Machine(Script(losses), 0, fills=True)
    assert all(machine.slices[4:]) and machine.deviation is None


def test_the_noise_of_a_loop_fits_the_repeated_outputs():
    errors = []

    def loss(m, b):
        noise = torch.randn_like(b.x)
        errors.append(((found := m(b.x, noise)) - noise).detach().abs().max())
        return F.mse_loss(found, noise + 1)

    machine = Machine(with_model(lambda x, noise: 1e-3 * x + noise, loss), 0, fills=True)
    assert machine.slices[2] and machine.deviation is None and max(errors) < 0.01


def test_an_evaluation_inside_the_step_gets_all_its_rows():
    def loss(m, b):
        x = torch.linspace(0, 1, b.x.numel()).view(b.x.shape)
        with torch.no_grad():
            assert m(x).equal(F.linear(x, m.weight, m.bias))
        return classify(m, b)

    assert_sliced_exactly(Script(loss), fills=True)


def test_a_comparison_changes_no_buffer_and_no_gradient():
    def train(run):
        script = Script(classify, lambda: nn.Sequential(nn.BatchNorm1d(5), nn.Dropout(), nn.Linear(6, 6)), steps=1)
        own = script.loss
        script.loss = lambda m, b: torch.manual_seed(b.step) and own(m, b)
        script.differentiate = lambda loss, plain=script.differentiate: gradients.append(plain(loss)) or gradients[-1]
        gradients = []
        run(script)
        return [*script.model.buffers(), *gradients, *(p.grad for p in script.model.parameters())]

    alone = train(lambda script: [*map(script.differentiate, script.losses())])
    assert all(map(torch.equal, alone, train(lambda script: Machine(script, 0, fills=True)), strict=True))


def test_small_slices_on_request_warn_of_batch_norm():
    machine = Machine(Script(classify, lambda: nn.BatchNorm1d(5)), 0, fills=True, allows_short=True)
    assert any("fewer than 16 samples" in line for line in machine.said)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["BertForMaskedLM", "LlamaForCausalLM", "GPT2ForSequenceClassification"])
def test_the_models_of_transformers_are_compared_despite_their_dropout(name):
    kind = getattr(pytest.importorskip("transformers"), name)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = kind.config_class(vocab_size=6, num_labels=6, pad_token_id=0, **sizes)

    def loss(m, b):
        return m(b.ids, attention_mask=b.mask, labels=b.y if "Sequence" in name else b.tokens).loss

    assert_sliced_exactly(Script(loss, lambda: kind(config).eval()), fills=True)
    machine = Machine(Script(loss, lambda: kind(config)), 0, fills=True)
    assert machine.slices[2] and machine.deviation is None


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float8_e4m3fn, torch.int64])
def test_rows_of_any_dtype_show_whether_they_repeat_each_other(dtype):
    repeated, distinct = torch.tensor([[1, 1, 2, 2], [1, 1, 2, 3]]).to(dtype)
    assert Rows(1).are_repeated(repeated, Fill(2, 4))
    assert not Rows(1).are_repeated(distinct, Fill(2, 4))
