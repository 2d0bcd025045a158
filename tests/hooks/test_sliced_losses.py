"""The short slices of frameworks give the gradients of whole batches, or are not cut."""

import itertools
import random
import weakref

import pytest
import torch
import torch.nn.functional as F
from support.sliced_losses import (
    BATCH,
    CHANGED,
    KEPT,
    LAYERS,
    PACKED,
    Flipped,
    Machine,
    Script,
    assert_sliced_exactly,
    center,
    classify,
    concatenate,
    contrast,
    drop_unreadable,
    errors,
    hide_and_sort,
    longest_first,
    mix_up,
    pack,
    pad,
    tag,
)
from torch import nn
from torch.utils.data import DataLoader, default_collate

from stretto.hooks.loss.labels import MIXED, StorageLabels
from stretto.hooks.loss.rules import Operation, label_result
from stretto.hooks.shared.errors import UsageError
from stretto.hooks.shared.reasons import Cause
from stretto.hooks.shared.torch_internals import innermost_dispatch_mode

UNCOMPARED = ("CTC", "in place", "reentrant checkpoint", "tokens counted in Python")
"""A recording of these cannot be repeated with fewer samples."""


def assert_sliced_only_on_request(script):
    """Then the gradients are right, but nothing has shown that."""
    machine = Machine(script, 0)
    assert machine.recipe.loss_obstacle and set(machine.slices) == {None} and machine.deviation is None
    assert_sliced_exactly(script, has_claim=False, allows_short=True)


@pytest.mark.slow
@pytest.mark.parametrize("name", KEPT)
def test_slices_keep_a_loss_that_adds_up_over_samples(name):
    (assert_sliced_only_on_request if name in UNCOMPARED else assert_sliced_exactly)(Script(KEPT[name]))


@pytest.mark.slow
def test_a_model_that_combines_samples_where_no_trace_sees_it_gets_whole_batches():
    class Centered(nn.Linear):
        def forward(self, x):
            return super().forward(torch.from_numpy(x.numpy() - x.numpy().mean(0)) + 0 * x)

    machine = Machine(Script(classify, lambda: Centered(6, 6)), 0)
    assert "do not add up" in machine.recipe.loss_obstacle and set(machine.slices) == {None}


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
        lambda m, b: classify(m, b, reduction="mean" if b.step < 4 else "sum"),
    ],
    ids=["length beneath the sum", "a mean becomes a sum"],
)
def test_a_slice_that_may_have_had_a_wrong_gradient_withdraws_the_claim(loss):
    assert Machine(Script(loss), 1).deviation.cause == Cause.INEXACT_SLICES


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


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_a_slice_counts_by_the_samples_that_its_collator_returns_even_if_there_are_none(workers):
    unreadable = {1, 15, 28, 29, 30, 31}
    assert_sliced_exactly(Script(classify, unreadable=unreadable, collate_fn=drop_unreadable, num_workers=workers))


@pytest.mark.slow
@pytest.mark.parametrize("collate", [mix_up, center, Flipped])
def test_a_collator_that_combines_samples_gets_slices_only_on_request_and_no_claim(collate):
    machine = Machine(Script(classify, collate_fn=collate), 0)
    assert machine.recipe.loss_obstacle and set(machine.slices) == {None}
    machine = Machine(Script(classify, collate_fn=collate), 0, allows_short=True)
    assert machine.slices[2] and "collate_fn combines" in machine.deviation.details[0]


@pytest.mark.slow
def test_a_collator_that_masks_and_sorts_keeps_the_claim():
    def collate(samples):
        return {name: x for name, x in hide_and_sort(samples).items() if name != "boxes"}

    assert_sliced_exactly(Script(classify, collate_fn=collate))


@pytest.mark.slow
def test_a_batch_with_a_tensor_for_each_sample_cannot_be_compared():
    assert_sliced_only_on_request(Script(classify, collate_fn=hide_and_sort))


@pytest.mark.slow
@pytest.mark.parametrize("batch", [6, 12], ids=["that of the batch", "that of a slice"])
def test_a_further_size_in_a_view_may_equal_the_number_of_samples(batch):
    script = Script(lambda m, b: m(b.x).view(b.x.size(0), 5, 6).square().mean(), batch=batch, steps=67)
    assert_sliced_exactly(script)


@pytest.mark.parametrize("fills", [False, True])
def test_a_pass_that_only_reads_the_loader_keeps_no_batches(fills):
    class CountsFirst(Script):
        def losses(self, on_step):
            loader = DataLoader(self.samples, **self.loader)
            batches = [weakref.ref(batch["x"]) for batch in loader]
            self.kept = sum(batch() is not None for batch in batches)
            return super().losses(on_step)

    Machine(script := CountsFirst(classify, steps=12), 0, fills=fills)
    assert script.kept <= 2


def test_only_the_first_machine_gets_one_more_whole_batch():
    torch.compiler.reset()  # (a script that has compiled anything is tested in other steps)
    first, second = (Machine(Script(classify, batch=6, steps=7), number).slices[2:7] for number in (0, 1))
    assert first == [0.5, 0.5, None, 0.5, 0.5] and second == [0.5] * 5


def test_a_hard_coded_batch_size_that_fits_the_slice_too_gets_whole_batches_and_no_claim():
    machine = Machine(Script(lambda m, b: m(b.x).view(6, -1).logsumexp(1).mean(), batch=6), 0)
    assert machine.slices[2:4] == [0.5, None] and "hard-coded" in machine.deviation.details[0]


def test_a_view_that_has_the_size_of_the_whole_batch_by_chance_keeps_the_claim():
    class Views(nn.Linear):
        def forward(self, x):
            outputs = super().forward(x)
            return outputs.view(len(x), -1).square().mean() + outputs.view(2 * len(x), -1).logsumexp(1).mean()

    assert_sliced_exactly(Script(lambda m, b: m(b.x), lambda: Views(6, 6), batch=6))


@pytest.mark.slow
@pytest.mark.parametrize("has_offsets", [False, True])
def test_slices_keep_bags_of_embeddings(has_offsets):
    def loss(m, b):
        return F.cross_entropy(m(b.words, b.offsets) if has_offsets else m(b.ids), b.y)

    collate = concatenate if has_offsets else default_collate
    assert_sliced_exactly(Script(loss, lambda: nn.EmbeddingBag(6, 6), collate_fn=collate))


def test_a_mean_that_includes_padding_gets_no_claim():
    machine = Machine(Script(lambda m, b: errors(m, b).mean(), collate_fn=pad), 0)
    assert "includes padding" in (machine.recipe.loss_obstacle or machine.deviation.details[0])


@pytest.mark.parametrize(
    "inputs", [lambda x: torch.tensor(x.tolist()), lambda x: x / (x.max().item() + 1)], ids=["samples", "a statistic"]
)
def test_values_that_the_loop_passes_through_python_get_whole_batches(inputs):
    machine = Machine(Script(lambda m, b: m(inputs(b.x)).square().mean()), 0)
    assert machine.recipe.loss_obstacle and set(machine.slices) == {None}


@pytest.mark.slow
@pytest.mark.parametrize("name", PACKED)
def test_slices_keep_packed_sequences(name):
    script = Script(PACKED[name], lambda: nn.LSTM(6, 4, bidirectional=True), collate_fn=longest_first)
    (assert_sliced_only_on_request if "CRF" in name else assert_sliced_exactly)(script)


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


def test_padding_that_follows_the_slice_and_changes_the_gradient_gets_whole_batches():
    machine = Machine(Script(lambda m, b: errors(m, b)[-1].mean(), collate_fn=pad, batch=4), 0)
    assert "do not add up" in machine.recipe.loss_obstacle and set(machine.slices) == {None}


def test_padding_that_the_model_ignores_keeps_the_claim():
    script = Script(lambda m, b: m(b.x).sum(0).square().mean(), lambda: nn.Linear(6, 6, False), collate_fn=pad, batch=4)
    assert_sliced_exactly(script)


@pytest.mark.parametrize(("batch", "slices"), [(31, 1), (50, 3)])
def test_batch_norm_needs_large_slices_and_gets_no_claim(batch, slices):
    machine = Machine(Script(classify, lambda: nn.BatchNorm1d(5), batch=batch), 0)
    assert (machine.recipe.slices, machine.deviation.cause) == (slices, Cause.SLICED_BATCH_NORM)


@pytest.mark.slow
@pytest.mark.parametrize("later", ["root", "in-batch negatives"], ids=["another formula", "the same formula"])
def test_a_loss_that_begins_to_combine_samples_gets_whole_batches_and_no_claim(later):
    machine = Machine(Script(lambda m, b: (CHANGED[later] if b.step > 4 else classify)(m, b), steps=67), 0)
    assert machine.slices[3] and machine.slices[-1] is None
    assert machine.deviation.cause == Cause.INEXACT_SLICES and "batches stay whole" in machine.said[-1]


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


def test_memory_that_a_custom_kernel_has_filled_is_no_constant():
    def loss(m, b):
        keys = torch.empty_like(b.x)
        keys.numpy()[:] = b.x.numpy()
        return contrast(m(b.x), keys)

    assert "a custom kernel" in Machine(Script(loss), 0).recipe.loss_obstacle


def test_the_lengths_of_unpacked_sequences_are_not_taken_for_the_output_of_a_custom_kernel():
    def loss(m, b):
        x, lengths = nn.utils.rnn.pad_packed_sequence(pack(b, b.x), batch_first=True)
        return m(x.sum(1) / lengths[:, None]).square().mean()

    assert "a custom kernel" not in Machine(Script(loss, collate_fn=longest_first), 0).recipe.loss_obstacle


def test_the_further_results_of_cudnn_mix_no_samples():
    x = torch.tensor([1, 2, 3]).view(1, 3, 1)
    rnn = Operation("cudnn_rnn", torch.ops.aten._cudnn_rnn.default, {"input": x}, [x], torch.Tensor.byte)
    ctc = Operation("cudnn_ctc_loss", torch.ops.aten._cudnn_ctc_loss.default, {}, [x], torch.Tensor.byte)
    assert not label_result(rnn, torch.zeros(99)).any()
    assert (label_result(ctc, torch.zeros(5, 3, 4)) == x).all()


def test_no_trace_slows_down_the_operations_of_a_dataset():
    modes = []

    class Samples(list):
        def __getitem__(self, index):
            modes.append(innermost_dispatch_mode())
            return super().__getitem__(index)

    script = Script(classify)
    script.samples = Samples(script.samples)
    assert any(Machine(script, 0).slices) and set(modes) == {None}
