"""The models that are compared, as sequences of layers that all layouts can divide, and random data for them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

import torch
from torch import Tensor, nn
from torch.nn import functional

from stretto.workloads.models import Block, cnn, mlp

VOCABULARY, CONTEXT = 65, 64


class LastState(nn.Module):
    """An LSTM that returns its last state."""

    def __init__(self, side: int, width: int) -> None:
        super().__init__()
        self.lstm = nn.LSTM(side, width, batch_first=True)

    def forward(self, images: Tensor) -> Tensor:
        states: Tensor = self.lstm(images.squeeze(1))[0]
        return states[:, -1]


class TokenEmbedding(nn.Module):
    """The sum of token and position embeddings."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.tokens, self.places = nn.Embedding(VOCABULARY, width), nn.Embedding(CONTEXT, width)

    def forward(self, tokens: Tensor) -> Tensor:
        found: Tensor = self.tokens(tokens) + self.places(torch.arange(tokens.shape[1]))
        return found


def gpt(width: int = 128, layers: int = 4) -> nn.Sequential:
    """Returns the character GPT with a separate output layer."""
    blocks = [Block(width, 4) for _ in range(layers)]
    return nn.Sequential(TokenEmbedding(width), *blocks, nn.LayerNorm(width), nn.Linear(width, VOCABULARY))


def lstm() -> nn.Sequential:
    return nn.Sequential(LastState(28, 128), nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 10))


MODELS: Final[Mapping[str, Callable[[], nn.Module]]] = {
    "mlp": lambda: mlp(28),
    "cnn": lambda: cnn(28),
    "lstm": lstm,
    "gpt": gpt,
}
PLANS: Final[Mapping[str, Mapping[str, str]]] = {
    "gpt": {"*.attend": "split", "*.attended": "split", "*.widen": "column", "*.narrow": "row", "6": "split"}
}


def data(name: str, samples: int) -> tuple[Tensor, Tensor]:
    draw = torch.Generator().manual_seed(1)
    if name == "gpt":
        text = torch.randint(0, VOCABULARY, (samples, CONTEXT + 1), generator=draw)
        return text[:, :-1].contiguous(), text[:, 1:].contiguous()
    return torch.rand(samples, 1, 28, 28, generator=draw), torch.randint(0, 10, (samples,), generator=draw)


def loss(scores: Tensor, targets: Tensor) -> Tensor:
    """Returns the mean cross entropy over all targets."""
    return functional.cross_entropy(scores.flatten(0, -2), targets.flatten())
