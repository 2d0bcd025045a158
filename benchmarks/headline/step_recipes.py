"""The trainings whose steps ``step_times.py`` times. They know nothing of Stretto."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache, partial
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy
import torch
from torch import Tensor, nn
from torch.optim import SGD, AdamW, Optimizer

from benchmarks.headline import train_paced
from benchmarks.learning.recipes import Split, read_fashion_mnist

_CLASSES: Final = 10
_PIXELS: Final = 28 * 28
_PATCH: Final = 4
_BYTES: Final = 128
_CONTEXT: Final = 64
_WORDS: Final = 26_000
"""The plays have a few less."""


def _read_images(folder: Path) -> Split:
    images = read_fashion_mnist(folder, "train-images-idx3", 16).view(-1, 1, 28, 28)
    return images / 127.5 - 1, read_fashion_mnist(folder, "train-labels-idx1", 8).long()


def _read_characters(folder: Path) -> Split:
    return _cut(torch.tensor(list((folder / "shakespeare" / "input.txt").read_bytes())), _CONTEXT)


def _read_words(folder: Path) -> Split:
    words = (folder / "shakespeare" / "input.txt").read_bytes().split()
    return _cut(torch.from_numpy(numpy.unique(words, return_inverse=True)[1]), _CONTEXT // 2)


def _cut(tokens: Tensor, length: int) -> Split:
    rows = tokens.unfold(0, length + 1, length + 1)
    return rows[:, :-1], rows[:, 1:]


def _make_noise(_: Path) -> Split:
    x = torch.randn(8192, train_paced.WIDTH)
    return x, x.argmax(1)


def _make_mlp(*widths: int) -> nn.Module:
    model = nn.Sequential(nn.Flatten())
    for inputs, outputs in pairwise((_PIXELS, *widths)):
        model.extend([nn.Linear(inputs, outputs), nn.ReLU()])
    return model.append(nn.Linear(widths[-1], _CLASSES))


def _make_convolution(inputs: int, outputs: int, size: int, stride: int) -> list[nn.Module]:
    return [nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False), nn.BatchNorm2d(outputs)]


class _BasicBlock(nn.Module):
    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.body = nn.Sequential(
            *_make_convolution(inputs, outputs, 3, stride), nn.ReLU(), *_make_convolution(outputs, outputs, 3, 1)
        )
        self.skip = nn.Identity() if stride == 1 else nn.Sequential(*_make_convolution(inputs, outputs, 1, stride))

    def forward(self, x: Tensor) -> Tensor:
        return torch.relu(self.body(x) + self.skip(x))


def _make_resnet18() -> nn.Module:
    model = nn.Sequential(*_make_convolution(1, 64, 3, 2), nn.ReLU())
    model.extend(_BasicBlock(*widths) for widths in pairwise((64, 64, 64, 128, 128, 256, 256, 512, 512)))
    return model.extend([nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, _CLASSES)])


def _make_transformer_layers(width: int) -> list[nn.Module]:
    heads = width // 64
    return [
        nn.TransformerEncoderLayer(width, heads, 4 * width, 0.0, batch_first=True, norm_first=True) for _ in range(6)
    ]


class _Gpt(nn.Module):
    def __init__(self, width: int = 384) -> None:
        super().__init__()
        self.tokens = nn.Embedding(_BYTES, width)
        self.positions = nn.Embedding(_CONTEXT, width)
        self.layers = nn.ModuleList(_make_transformer_layers(width))
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, _BYTES))

    def forward(self, tokens: Tensor) -> Any:
        x = self.tokens(tokens) + self.positions.weight
        mask = nn.Transformer.generate_square_subsequent_mask(_CONTEXT)
        for layer in self.layers:
            x = layer(x, mask, is_causal=True)
        return self.head(x)


class _Vit(nn.Module):
    def __init__(self, width: int = 256) -> None:
        super().__init__()
        self.patches = nn.Conv2d(1, width, _PATCH, _PATCH)
        self.positions = nn.Parameter(0.02 * torch.randn(_PIXELS // _PATCH**2, width))
        self.layers = nn.Sequential(*_make_transformer_layers(width), nn.LayerNorm(width))
        self.head = nn.Linear(width, _CLASSES)

    def forward(self, images: Tensor) -> Any:
        x = self.patches(images).flatten(2).mT + self.positions
        return self.head(self.layers(x).mean(1))


class _Lstm(nn.Module):
    def __init__(self, width: int = 256) -> None:
        super().__init__()
        self.words = nn.Embedding(_WORDS, width)
        self.lstm = nn.LSTM(width, width, batch_first=True)
        self.head = nn.Linear(width, _WORDS)

    def forward(self, words: Tensor) -> Any:
        return self.head(self.lstm(self.words(words))[0])


class _DeepMlp(nn.Module):
    def __init__(self, width: int = 32, layers: int = 1000) -> None:
        super().__init__()
        self.first = nn.Linear(_PIXELS, width)
        self.layers = nn.ModuleList(nn.Linear(width, width) for _ in range(layers - 2))
        self.head = nn.Linear(width, _CLASSES)

    def forward(self, images: Tensor) -> Any:
        x = self.first(images.flatten(1))
        for layer in self.layers:
            x = x.add(layer(x).tanh(), alpha=len(self.layers) ** -0.5)
        return self.head(x)


def _cross_entropy(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    return nn.functional.cross_entropy(model(x).flatten(0, -2), y.flatten())


class Recipe(NamedTuple):
    """A training. With a ``pace``, it sleeps for the published times of a GPU instead of computing."""

    title: str
    make_model: Callable[[], nn.Module]
    make_optimizer: Callable[[Iterable[Tensor]], Optimizer]
    read_samples: Callable[[Path], Split]
    batch_size: int
    loss: Callable[[nn.Module, Tensor, Tensor], Tensor] = _cross_entropy
    pace: train_paced.Recipe | None = None


def _make_paced(pace: train_paced.Recipe) -> Recipe:
    return Recipe(
        pace.title,
        partial(train_paced.Model, pace),
        lambda weights: train_paced.LightOptimizer(weights, {"lr": 1e-3}),
        _make_noise,
        pace.batch,
        lambda model, x, y: model(x, y)["loss"],
        pace,
    )


_SGD: Final = partial(SGD, lr=0.02, momentum=0.9, fused=True)
_ADAMW: Final = partial(AdamW, lr=5e-4, fused=True)
RECIPES: Final = {
    "toy": Recipe("Toy", partial(_make_mlp, 128), _SGD, _read_images, 32),
    "mlp": Recipe("MLP", partial(_make_mlp, 512, 512), partial(_SGD, lr=0.05), _read_images, 512),
    "gpt": Recipe("GPT", _Gpt, _ADAMW, _read_characters, 8),
    "resnet18": Recipe("ResNet-18", _make_resnet18, _SGD, _read_images, 64),
    "lstm": Recipe("LSTM with large embeddings", _Lstm, _ADAMW, _read_words, 16),
    "vit": Recipe("ViT", _Vit, _ADAMW, _read_images, 16),
    "tensors": Recipe("MLP with 2,000 small tensors", _DeepMlp, _SGD, _read_images, 256),
    **{f"paced-{name}": _make_paced(train_paced.RECIPES[name]) for name in ("resnet18", "resnet50", "bert")},
}


@cache
def count_weights(name: str) -> int:
    recipe = RECIPES[name]
    return recipe.pace.weights if recipe.pace else sum(weight.numel() for weight in recipe.make_model().parameters())
