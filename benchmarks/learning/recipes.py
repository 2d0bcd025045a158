"""Ordinary trainings for one machine, which know nothing of Stretto.

The optimizers, their rates and their schedules are those of public recipes; ``tuned.py`` has the best rates. Models,
batches and epochs are cut down so that a training takes about a minute of one core, or less. Those of
``headline/time_to_loss.py`` take up to five, so that turns can repay their start.
"""

from __future__ import annotations

import csv
import gzip
import math
import re
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import SGD, Adadelta, Adam, AdamW, Optimizer
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, TensorDataset

type Split = tuple[Tensor, Tensor]
_BERT: Final = "google/bert_uncased_L-2_H-128_A-2"
_CHARACTERS, _CONTEXT = 65, 32
_HELD_OUT_CHARACTERS: Final = 66_000


def _cross_entropy(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    return functional.cross_entropy(model(x).flatten(0, -2), y.flatten())


@dataclass
class Training:
    """``schedule`` maps the step and the number of all steps to the factor on the learning rates."""

    model: nn.Module
    optimizers: Sequence[Optimizer]
    data: tuple[Split, Split]
    batch_size: int
    epochs: int
    schedule: Callable[[int, int], float] = lambda step, steps: 1.0
    loss: Callable[[Any, Tensor, Tensor], Tensor] = _cross_entropy
    max_norm: float | None = None

    def backward(self, x: Tensor, y: Tensor) -> None:
        self.loss(self.model, x, y).backward()

    def step(self, x: Tensor, y: Tensor) -> None:
        self.backward(x, y)
        if self.max_norm is not None:
            nn.utils.clip_grad_norm_(self.model.parameters(), self.max_norm)
        for optimizer in self.optimizers:
            optimizer.step()
            optimizer.zero_grad()

    @torch.no_grad()
    def held_out_loss(self) -> float:
        x, y = self.data[1]
        self.model.eval()
        batches = zip(x.split(256), y.split(256), strict=True)
        return sum(float(self.loss(self.model, *batch)) * len(batch[0]) for batch in batches) / len(x)

    def run(self) -> None:
        loader = DataLoader(TensorDataset(*self.data[0]), self.batch_size, shuffle=True)
        steps = self.epochs * len(loader)
        schedulers = [LambdaLR(optimizer, lambda step: self.schedule(step, steps)) for optimizer in self.optimizers]
        self.model.train()
        for _ in range(self.epochs):
            for x, y in loader:
                self.step(x, y)
                for scheduler in schedulers:
                    scheduler.step()


# Data


def read_fashion_mnist(folder: Path, name: str, header: int) -> Tensor:
    content = gzip.decompress((folder / "fashion-mnist" / f"{name}-ubyte.gz").read_bytes())
    return torch.frombuffer(bytearray(content[header:]), dtype=torch.uint8)


@cache
def _clothes(folder: Path, count: int, held_out: int = 4000) -> tuple[Split, Split]:
    def split(name: str, count: int) -> Split:
        images = read_fashion_mnist(folder, f"{name}-images-idx3", 16).view(-1, 1, 28, 28)[:count] / 255
        return functional.avg_pool2d(images, 2), read_fashion_mnist(folder, f"{name}-labels-idx1", 8)[:count].long()

    return split("train", count), split("t10k", held_out)


def _read_characters(folder: Path) -> Any:
    return torch.tensor(list((folder / "shakespeare" / "input.txt").read_bytes())).unique(return_inverse=True)[1]


@cache
def _plays(folder: Path) -> tuple[Split, Split]:
    rows = _read_characters(folder).unfold(0, _CONTEXT + 1, _CONTEXT + 1)
    return (rows[:-2000, :-1], rows[:-2000, 1:]), (rows[-2000:, :-1], rows[-2000:, 1:])


def _windows(folder: Path, context: int, stride: int) -> tuple[Split, Split]:
    """The training samples overlap each other, but not the held-out text."""
    text = _read_characters(folder)
    train = text[:-_HELD_OUT_CHARACTERS].unfold(0, context + 1, stride)
    test = text[-_HELD_OUT_CHARACTERS:].unfold(0, context + 1, context + 1)
    return (train[:, :-1], train[:, 1:]), (test[:, :-1], test[:, 1:])


@cache
def _questions(folder: Path) -> tuple[Split, Split]:
    from transformers import BertTokenizer  # noqa: PLC0415

    tokenizer = BertTokenizer.from_pretrained(_BERT)

    def split(name: str) -> Split:
        texts, labels = read_questions(folder, name)
        tokens = tokenizer(texts, padding="max_length", truncation=True, max_length=16, return_tensors="pt")
        return tokens.input_ids, labels

    return split("train"), split("test")


def read_questions(folder: Path, name: str) -> tuple[list[str], Tensor]:
    with (folder / "banking77" / f"{name}.csv").open(encoding="utf-8", newline="") as file:
        texts, labels = zip(*list(csv.reader(file))[1:], strict=True)
    return list(texts), torch.tensor([*map(sorted(set(labels)).index, labels)])


# Models


class _Bert(nn.Module):
    def __init__(self) -> None:
        from transformers import BertForSequenceClassification  # noqa: PLC0415

        super().__init__()
        self.net = BertForSequenceClassification.from_pretrained(_BERT, num_labels=77)
        self.net.bert.embeddings.requires_grad_(False)

    def forward(self, tokens: Tensor) -> Any:
        return self.net(tokens, attention_mask=tokens > 0).logits


class _Lstm(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(_CHARACTERS, 32)
        self.lstm = nn.LSTM(32, 128, batch_first=True)
        self.head = nn.Linear(128, _CHARACTERS)

    def forward(self, tokens: Tensor) -> Any:
        return self.head(self.lstm(self.embed(tokens))[0])


class _Gpt(nn.Module):
    def __init__(self, width: int = 48, context: int = _CONTEXT) -> None:
        super().__init__()
        self.embed = nn.Embedding(_CHARACTERS, width)
        self.positions = nn.Parameter(torch.empty(context, width))
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(width, 2, 4 * width, 0.0, "gelu", batch_first=True, norm_first=True, bias=False)
            for _ in range(2)
        )
        self.head = nn.Sequential(nn.LayerNorm(width, bias=False), nn.Linear(width, _CHARACTERS, bias=False))
        self.mask = nn.Transformer.generate_square_subsequent_mask(context)
        for p in _matrices(self):
            nn.init.normal_(p, std=0.02)

    def forward(self, tokens: Tensor) -> Any:
        x = self.embed(tokens) + self.positions
        for block in self.blocks:
            x = block(x, self.mask, is_causal=True)
        return self.head(x)


class _PostNorm(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.words, self.places, self.head = nn.Embedding(32, 48), nn.Embedding(12, 48), nn.Linear(48, 32)
        self.blocks = nn.ModuleList(nn.TransformerEncoderLayer(48, 4, 128, 0.0, batch_first=True) for _ in range(6))
        self.mask = nn.Transformer.generate_square_subsequent_mask(12)

    def forward(self, tokens: Tensor) -> Any:
        x = self.words(tokens) + self.places.weight
        for block in self.blocks:
            x = block(x, self.mask, is_causal=True)
        return self.head(x)


class _Muon(Optimizer):
    """Computes in float32. ``torch.optim.Muon`` uses bfloat16, in which many CPUs are very slow."""

    def __init__(self, parameters: Iterable[Tensor], lr: float, weight_decay: float) -> None:
        super().__init__(parameters, {"lr": lr, "weight_decay": weight_decay, "momentum": 0.95})

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        (group,) = self.param_groups
        for p in group["params"]:
            momentum = self.state[p].setdefault("momentum", torch.zeros_like(p)).lerp_(p.grad, 1 - group["momentum"])
            update, aspect = p.grad.lerp(momentum, group["momentum"]), p.shape[0] / p.shape[1]
            x = (update.T if aspect > 1 else update) / (update.norm() + 1e-7)
            for _ in range(5):
                gram = x @ x.T
                x = x.addmm(gram.addmm(gram, gram, beta=-4.775, alpha=2.0315), x, beta=3.4445)
            p.mul_(1 - group["lr"] * group["weight_decay"])
            p.sub_(x.T * aspect**0.5 if aspect > 1 else x, alpha=group["lr"])


def _matrices(model: nn.Module) -> list[Tensor]:
    return [p for p in model.parameters() if p.ndim > 1]


def _trained(model: nn.Module, without: Sequence[Tensor] = ()) -> list[Tensor]:
    return [p for p in model.parameters() if p.requires_grad and all(p is not other for other in without)]


# Recipes


def bert(folder: Path) -> Training:
    """Fine-tuning BERT-Tiny: AdamW at 3e-4, falling linearly"""
    model = _Bert()
    optimizer = AdamW(_trained(model), 3e-4, fused=True)
    return Training(model, [optimizer], _questions(folder), 16, 3, lambda step, steps: 1 - step / steps)


def lstm(folder: Path) -> Training:
    """Character LSTM: Adam at its default rate"""
    model = _Lstm()
    return Training(model, [Adam(model.parameters(), 1e-3, fused=True)], _plays(folder), 16, 1)


def batch_norm(folder: Path) -> Training:
    """CNN with batch norm: SGD at 0.01 with momentum"""
    model = nn.Sequential()
    for inputs, outputs, stride in (1, 16, 1), (16, 32, 2), (32, 32, 1), (32, 64, 2):
        model.extend([nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU()])
    model.extend([nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10)])
    return Training(model, [SGD(model.parameters(), 0.01, 0.9, weight_decay=5e-4)], _clothes(folder, 20000), 64, 4)


def muon(folder: Path) -> Training:
    """GPT with Muon at 0.02 and AdamW at 3e-4, as in Muon's usage example"""
    model = _Gpt()
    hidden = _matrices(model.blocks)
    optimizers = [_Muon(hidden, 0.02, 0.01), AdamW(_trained(model, hidden), 3e-4, (0.9, 0.95), fused=True)]
    return Training(model, optimizers, _plays(folder), 16, 1, lambda step, steps: min(1, (1 - step / steps) / 0.4))


def lora(folder: Path) -> Training:
    """BERT-Tiny with LoRA, as in PEFT's example for classification"""
    from peft import LoraConfig, get_peft_model  # noqa: PLC0415

    def schedule(step: int, steps: int) -> float:
        return min(step / steps / 0.06, (1 - step / steps) / 0.94)

    model = _Bert()
    model.net = get_peft_model(model.net, LoraConfig(task_type="SEQ_CLS", r=8, lora_alpha=16, lora_dropout=0.1))
    return Training(model, [AdamW(_trained(model), 3e-4, fused=True)], _questions(folder), 32, 4, schedule)


def gpt(folder: Path) -> Training:
    """GPT with AdamW at 1e-3 and 100 steps of warm-up, as in nanoGPT's character model"""

    def schedule(step: int, steps: int) -> float:
        return (step + 1) / 101 if step < 100 else 0.55 + 0.45 * math.cos(math.pi * (step - 100) / (steps - 100))

    model = _Gpt()
    groups: list[dict[str, Any]] = [{"params": _matrices(model), "weight_decay": 0.1}]
    groups.append({"params": _trained(model, _matrices(model)), "weight_decay": 0.0})
    return Training(model, [AdamW(groups, 1e-3, (0.9, 0.99), fused=True)], _plays(folder), 12, 1, schedule, max_norm=1)


def adadelta(folder: Path) -> Training:
    """CNN with dropout and Adadelta at 1.0, as in PyTorch's MNIST example"""
    model = nn.Sequential(nn.Conv2d(1, 8, 3), nn.ReLU(), nn.Conv2d(8, 16, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten())
    model.extend([nn.Dropout(0.25), nn.Linear(400, 128), nn.ReLU(), nn.Dropout(0.5), nn.Linear(128, 10)])
    optimizer = Adadelta(model.parameters(), 1.0)
    return Training(model, [optimizer], _clothes(folder, 60000), 64, 3, lambda step, steps: 0.7 ** (3 * step // steps))


def vae(folder: Path) -> Training:
    """Variational autoencoder with Adam at 1e-3, as in PyTorch's example"""

    def loss(model: nn.ModuleList, x: Tensor, _: Tensor) -> Tensor:
        mean, log_variance = model[0](x.flatten(1)).chunk(2, 1)
        decoded = model[1](mean + torch.randn_like(mean) * (log_variance / 2).exp())
        error = functional.binary_cross_entropy_with_logits(decoded, x.flatten(1), reduction="sum")
        return (error + torch.sum(mean.square() + log_variance.exp() - log_variance - 1) / 2) / len(x)

    model = nn.ModuleList(
        nn.Sequential(nn.Linear(a, 400), nn.ReLU(), nn.Linear(400, b)) for a, b in [(196, 40), (20, 196)]
    )
    return Training(model, [Adam(model.parameters(), 1e-3, fused=True)], _clothes(folder, 60000), 128, 4, loss=loss)


def policy(folder: Path) -> Training:
    """Policy gradient with GRPO's advantages, and the network and rate of Stable-Baselines3's PPO

    The policy is rewarded for naming the class of an image. The held-out loss is 1 minus the expected reward.
    """

    def loss(model: nn.Module, x: Tensor, y: Tensor) -> Any:
        choice = torch.distributions.Categorical(logits=model(x))
        if not model.training:
            return 1 - choice.log_prob(y).exp().mean()
        actions = choice.sample((8,))
        rewards = (actions == y).float()
        return -((rewards - rewards.mean(0)) / (rewards.std(0) + 1e-4) * choice.log_prob(actions)).mean()

    model = nn.Sequential(nn.Flatten(), nn.Linear(196, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 10))
    optimizer = Adam(model.parameters(), 3e-4, eps=1e-5, fused=True)
    return Training(model, [optimizer], _clothes(folder, 60000), 64, 2, loss=loss, max_norm=0.5)


def post_norm(_: Path) -> Training:
    """A post-norm transformer at its best rate, on sentences in which the last two tokens make the next one likely"""
    generator = torch.Generator().manual_seed(99)
    rule, tokens = 2 * torch.randn(2, 32, 32, generator=generator), torch.randint(32, (5632, 13), generator=generator)
    for at in range(2, 13):
        chances = (rule[0, tokens[:, at - 1]] + rule[1, tokens[:, at - 2]]).softmax(1)
        tokens[:, at] = torch.multinomial(chances, 1, generator=generator)[:, 0]
    data = (tokens[512:, :-1], tokens[512:, 1:]), (tokens[:512, :-1], tokens[:512, 1:])

    def schedule(step: int, steps: int) -> float:
        return min(step / steps / 0.1, (1 - step / steps) / 0.9)

    model = _PostNorm()
    return Training(model, [AdamW(model.parameters(), 6e-3, fused=True)], data, 8, 1, schedule, max_norm=1)


def _squared_error(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    return functional.mse_loss(model(x)[:, 0], y)


def _cosine(step: int, steps: int) -> float:
    return (1 + math.cos(math.pi * step / steps)) / 2


def long_cnn(folder: Path) -> Training:
    """CNN with batch norm: SGD with momentum and a cosine schedule, for 20,625 steps"""
    model = nn.Sequential()
    for inputs, outputs in (1, 16), (16, 32):
        model.extend([nn.Conv2d(inputs, outputs, 3, 2, 1), nn.BatchNorm2d(outputs), nn.ReLU()])
    model.extend([nn.Flatten(), nn.Linear(512, 10)])
    optimizer = SGD(model.parameters(), 0.03, 0.9, weight_decay=5e-4)
    return Training(model, [optimizer], _clothes(folder, 60000, 10000), 32, 11, _cosine)


def plain_sgd(folder: Path) -> Training:
    """MLP without normalization: SGD without momentum, near the highest rate that it bears, for 9,380 steps"""
    model = nn.Sequential(nn.Flatten(), nn.Linear(196, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    optimizer = SGD(model.parameters(), 0.4, weight_decay=1e-4)
    return Training(model, [optimizer], _clothes(folder, 60000, 10000), 64, 10, _cosine)


def muon_regression(_: Path) -> Training:
    """A smooth function, fitted with Muon. The targets have no noise that could hide rounding errors"""
    x = 2 * torch.rand(10240, 3, generator=torch.Generator().manual_seed(0)) - 1
    y = (3 * x[:, 0]).sin() * (2 * x[:, 1]).cos() + (3 * x[:, 0] * x[:, 2]).tanh()
    model = nn.Sequential(nn.Linear(3, 64))
    for outputs in 64, 64, 1:
        model.extend([nn.SiLU(), nn.Linear(64, outputs)])
    hidden = _matrices(model)[1:-1]
    optimizers = [_Muon(hidden, 0.02, 0), Adam(_trained(model, hidden), 3e-3)]
    return Training(model, optimizers, ((x[:8192], y[:8192]), (x[8192:], y[8192:])), 256, 16, _cosine, _squared_error)


def tabular(_: Path) -> Training:
    """A regression on three embedded categories, with AdamW and only 600 steps. No default was chosen on it"""
    generator = torch.Generator().manual_seed(0)
    x = torch.randint(200, (5840, 3), generator=generator)
    a, b, c = torch.randn(200, generator=generator)[x].T
    y = a * b + c + 0.1 * torch.randn(len(x), generator=generator)
    model = nn.Sequential(nn.Embedding(200, 8), nn.Flatten(), nn.Linear(24, 64), nn.ReLU(), nn.Linear(64, 1))
    data = (x[:3840], y[:3840]), (x[3840:], y[3840:])
    return Training(model, [AdamW(model.parameters(), 0.01)], data, 32, 5, _cosine, _squared_error)


def sparse_tables(_: Path) -> Training:
    """Matrix factorization of synthetic ratings with SparseAdam. Most rows are rarely used"""
    generator, count = torch.Generator().manual_seed(7), 110_000
    tastes, traits = torch.randn(5000, 4, generator=generator).split(4000)
    users = torch.randint(4000, (count,), generator=generator)
    items = torch.multinomial(1 / (10 + torch.arange(1000.0)), count, True, generator=generator)
    ratings = (tastes[users] * traits[items]).sum(1) / 2 + 0.3 * torch.randn(count, generator=generator)
    pairs = torch.stack([users, items], 1)

    def loss(tables: nn.ModuleList, x: Tensor, y: Tensor) -> Tensor:
        return functional.mse_loss((tables[0](x[:, 0]) * tables[1](x[:, 1])).sum(1), y)

    model = nn.ModuleList(nn.Embedding(rows, 16, sparse=True) for rows in (4000, 1000))
    for p in model.parameters():
        nn.init.normal_(p, std=0.05)
    data = (pairs[:100_000], ratings[:100_000]), (pairs[100_000:], ratings[100_000:])
    return Training(model, [torch.optim.SparseAdam(model.parameters(), 0.02)], data, 256, 5, loss=loss)


def dense_tables(folder: Path) -> Training:
    """The same with dense gradients and Adam, as most recommenders are written"""
    training = sparse_tables(folder)
    for table in training.model.children():
        table.sparse = False  # type: ignore[assignment]
    training.optimizers = [Adam(training.model.parameters(), 0.01, fused=True)]
    return training


def word2vec(folder: Path) -> Training:
    """Word vectors with three negative samples, and SparseAdam"""
    words = re.findall(r"[a-z']+", (folder / "shakespeare" / "input.txt").read_text().lower())
    known = {word: number for number, (word, _) in enumerate(Counter(words).most_common(5999), 1)}
    text, generator = torch.tensor([known.get(word, 0) for word in words]), torch.Generator().manual_seed(0)
    pairs = text.unfold(0, 2, 1)[torch.randperm(len(text) - 1, generator=generator)]
    rows = torch.cat([pairs, text[torch.randint(len(text), (len(pairs), 3), generator=generator)]], 1)
    follows = torch.tensor([1.0, 0, 0, 0]).expand(len(rows), 4)

    def loss(tables: nn.ModuleList, x: Tensor, y: Tensor) -> Tensor:
        return functional.binary_cross_entropy_with_logits((tables[0](x[:, :1]) * tables[1](x[:, 1:])).sum(2), y)

    model = nn.ModuleList(nn.Embedding(6000, 16, sparse=True) for _ in range(2))
    for p in model.parameters():
        nn.init.normal_(p, std=0.05)
    data = (rows[10_000:], follows[10_000:]), (rows[:10_000], follows[:10_000])
    return Training(model, [torch.optim.SparseAdam(model.parameters(), 0.01)], data, 256, 2, loss=loss)


def bag(folder: Path) -> Training:
    """A classifier of hashed words and pairs of words, as in fastText, with Adam"""

    def encode(text: str) -> list[int]:
        words = re.findall(r"\w+", text.lower())[:16]
        numbers = [
            1 + zlib.crc32(x.encode()) % 8191 for x in (*words, *map(str.__add__, words, words[1:], strict=False))
        ]
        return numbers + [0] * (32 - len(numbers))

    def split(name: str) -> Split:
        texts, labels = read_questions(folder, name)
        return torch.tensor([*map(encode, texts)]), labels

    table = nn.EmbeddingBag(8192, 32, padding_idx=0)
    model = nn.Sequential(table, nn.Linear(32, 77))
    nn.init.normal_(table.weight, std=0.05)
    return Training(model, [Adam(model.parameters(), 0.01, fused=True)], (split("train"), split("test")), 32, 4)


def wide_cnn(folder: Path, width: int = 64) -> Training:
    """CNN with batch norm and steps as long as a GPU's: SGD with momentum and a cosine schedule"""
    model = nn.Sequential()
    widths = 1, width, 2 * width, 2 * width, 3 * width
    for (inputs, outputs), stride in zip(pairwise(widths), (1, 2, 1, 2), strict=True):
        model.extend([nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU()])
    model.extend([nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(widths[-1], 10)])
    optimizer = SGD(model.parameters(), 0.03, 0.9, weight_decay=5e-4)
    return Training(model, [optimizer], _clothes(folder, 60000, 10000), 64, 3, _cosine)


def high_momentum(folder: Path) -> Training:
    """A narrower one with a momentum of 0.99, and a tenth of the rate"""
    training = wide_cnn(folder, 48)
    training.optimizers = [SGD(training.model.parameters(), 0.003, 0.99, weight_decay=5e-4)]
    return training


def wide_gpt(folder: Path) -> Training:
    """GPT with steps as long as a GPU's: AdamW with warm-up, a cosine schedule and clipping, for one long epoch"""

    def schedule(step: int, steps: int) -> float:
        return min((step + 1) / 50, _cosine(step, steps))

    model = _Gpt(192, context=64)
    optimizer = AdamW(model.parameters(), 0.002, (0.9, 0.99), fused=True)
    return Training(model, [optimizer], _windows(folder, 64, stride=21), 16, 1, schedule, max_norm=1)


def large_batch(folder: Path) -> Training:
    """A narrow GPT whose batches are so large that their gradients have little noise"""
    model = _Gpt(24)
    optimizer = AdamW(model.parameters(), 0.006, (0.9, 0.99), fused=True)
    return replace(
        wide_gpt(folder), model=model, optimizers=[optimizer], data=_plays(folder), batch_size=256, epochs=24
    )


_NETWORKS: Final = (bert, lstm, batch_norm, muon, lora, gpt, adadelta, vae, policy, post_norm, muon_regression)
_TABLES: Final = (sparse_tables, dense_tables, word2vec, bag, tabular)
_TIMED: Final = (wide_cnn, high_momentum, wide_gpt, large_batch)
RECIPES: Final[dict[str, Callable[[Path], Training]]] = {
    make.__name__: make for make in (*_NETWORKS, long_cnn, plain_sgd, *_TABLES, *_TIMED)
}
