"""The models of the workloads: a small GPT, matrix factorization, a bag of words, and an MLP, CNNs and an LSTM for
images.

None has dropout or batch norm, so several agents compute exactly what one process computes with the whole batch.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from itertools import pairwise

import torch
from torch import Tensor, nn
from torch.nn import functional

_INIT_DEVIATION = 0.02
"""Standard deviation of the initial weights of the GPT."""


class Block(nn.Module):
    """A transformer block: causal self-attention and an MLP of four times the width, both with residual connections."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.before_attention = nn.LayerNorm(width)
        self.attend = nn.Linear(width, 3 * width)
        self.attended = nn.Linear(width, width)
        self.before_mlp = nn.LayerNorm(width)
        self.widen = nn.Linear(width, 4 * width)
        self.narrow = nn.Linear(4 * width, width)

    def forward(self, x: Tensor) -> Tensor:
        """Maps ``[batch, context, width]`` to the same shape."""
        x = x + self.attended(self._attention(self.before_attention(x)))
        out: Tensor = x + self.narrow(functional.gelu(self.widen(self.before_mlp(x))))
        return out

    def _attention(self, x: Tensor) -> Tensor:
        batch, context, width = x.shape
        parts = self.attend(x).view(batch, context, 3, self.heads, width // self.heads)
        queries, keys, values = parts.permute(2, 0, 3, 1, 4)
        mixed = functional.scaled_dot_product_attention(queries, keys, values, is_causal=True)
        return mixed.transpose(1, 2).reshape(batch, context, width)


class GPT(nn.Module):
    """A small GPT. Maps tokens, int64 ``[batch, length]``, to scores of the next token, ``[batch, length,
    vocabulary]``.

    Radford et al.: Language models are unsupervised multitask learners, 2019 (GPT-2), sections 2.2 and 2.3. Layer norm
    comes before attention and MLP, positions are learned, and the output layer shares its weights with the token
    embedding. The weights that write to the residual stream are smaller initially, by the square root of their number.

    >>> GPT(vocabulary=65, context=64)(torch.zeros(2, 10, dtype=torch.int64)).shape
    torch.Size([2, 10, 65])
    """

    def __init__(self, vocabulary: int, context: int, *, layers: int = 4, width: int = 128, heads: int = 4) -> None:
        super().__init__()
        self.tokens = nn.Embedding(vocabulary, width)
        self.positions = nn.Embedding(context, width)
        self.blocks = nn.Sequential(*(Block(width, heads) for _ in range(layers)))
        self.norm = nn.LayerNorm(width)
        _init_weights(self, layers)

    def forward(self, tokens: Tensor) -> Tensor:
        positions = torch.arange(tokens.shape[1], device=tokens.device)
        x = self.blocks(self.tokens(tokens) + self.positions(positions))
        return functional.linear(self.norm(x), self.tokens.weight)


def _init_weights(model: nn.Module, layers: int) -> None:
    """Draws the initial weights from torch's global generator."""
    for name, p in model.named_parameters():
        if p.dim() == 1:
            continue  # norms keep their ones and zeros; biases are set below
        writes = name.endswith(("attended.weight", "narrow.weight"))
        nn.init.normal_(p, std=_INIT_DEVIATION / math.sqrt(2 * layers) if writes else _INIT_DEVIATION)
    for module in model.modules():
        if isinstance(module, nn.Linear):
            nn.init.zeros_(module.bias)


PENALTY = 0.02
"""Factor of the squares of the user's and the item's parameters that are added to the squared error of a rating
(lambda in the paper)."""

_FACTOR_DEVIATION = 0.1
"""Standard deviation of the initial factors."""


class MatrixFactorization(nn.Module):
    """Matrix factorization with biases. Maps users and items, int64 ``[batch, 2]``, to ratings ``[batch]``.

        rating = mean + bias of the user + bias of the item + factors of the user · factors of the item

    Koren, Bell, Volinsky: Matrix factorization techniques for recommender systems, IEEE Computer 42 (8), 2009,
    equations 4 and 5. A row of an embedding is a bias and ``rank`` factors, so a rating uses one row of each. The
    penalty is added to the gradients, not to the loss, and only for the rows of the batch, so the gradients stay
    sparse.

    Args:
        mean: initial value of the global mean.
        scale: the lowest and the highest rating. Outside of training, the model predicts none beyond them.
        sparse: use sparse gradients for the embeddings.
        penalty: see :data:`PENALTY`.

    >>> model = MatrixFactorization(users=5, items=3, rank=2, sparse=True)
    >>> model(torch.tensor([[4, 0], [4, 2]])).sum().backward()
    >>> model.users.weight.grad.coalesce().indices()
    tensor([[4]])
    """

    def __init__(
        self,
        users: int,
        items: int,
        rank: int,
        mean: float = 0.0,
        *,
        scale: Sequence[float] = (),
        sparse: bool = False,
        penalty: float = PENALTY,
    ) -> None:
        super().__init__()
        self.scale = tuple(scale)
        self.penalty = penalty
        self.mean = nn.Parameter(torch.tensor([mean]))
        self.users = nn.Embedding(users, 1 + rank, sparse=sparse)
        self.items = nn.Embedding(items, 1 + rank, sparse=sparse)
        for table in (self.users, self.items):
            nn.init.normal_(table.weight, std=_FACTOR_DEVIATION)
            nn.init.zeros_(table.weight[:, 0].detach())

    def forward(self, pairs: Tensor) -> Tensor:
        users, items = self.users(pairs[:, 0]), self.items(pairs[:, 1])
        for rows in (users, items):
            if rows.requires_grad:
                rows.register_hook(partial(_add_penalty, rows.detach(), self.penalty))
        fit = (users[:, 1:] * items[:, 1:]).sum(1)
        rating: Tensor = self.mean + users[:, 0] + items[:, 0] + fit
        return rating.clamp(*self.scale) if self.scale and not self.training else rating


def _add_penalty(rows: Tensor, penalty: float, gradient: Tensor) -> Tensor:
    """Returns the gradient with that of the penalty, as a mean over the batch."""
    return gradient.add(rows, alpha=2 * penalty / len(rows))


def mlp(side: int, classes: int = 10, width: int = 128, depth: int = 2) -> nn.Sequential:
    """Returns an MLP with ``depth`` hidden layers, from images ``[batch, 1, side, side]`` to scores of the classes."""
    widths = [side * side] + [width] * depth
    layers: list[nn.Module] = [nn.Flatten()]
    for before, after in pairwise(widths):
        layers += [nn.Linear(before, after), nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(widths[-1], classes))


def cnn(side: int, classes: int = 10) -> nn.Sequential:
    """Returns a CNN with two 3x3 convolutions, pooling, and a hidden layer; 421,642 parameters for ``side=28``."""
    return nn.Sequential(
        nn.Conv2d(1, 32, 3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(32, 64, 3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(64 * (side // 4) ** 2, 128),
        nn.ReLU(),
        nn.Linear(128, classes),
    )


class RowLSTM(nn.Module):
    """An LSTM that reads an image row by row, with a linear layer on its last state."""

    def __init__(self, side: int, classes: int = 10, width: int = 128) -> None:
        super().__init__()
        self.lstm = nn.LSTM(side, width, batch_first=True)
        self.head = nn.Linear(width, classes)

    def forward(self, images: Tensor) -> Tensor:
        states, _ = self.lstm(images.squeeze(1))
        scores: Tensor = self.head(states[:, -1])
        return scores


class ColourCNN(nn.Module):
    """A CNN for colored images of any size, uint8 ``[batch, 3, height, width]``; returns scores of the classes.

    Four 3x3 convolutions, the first with stride 2, each with group norm and pooling, and the mean over all places.
    Y. Wu, K. He, "Group normalization", arXiv:1803.08494: it does not depend on the batch, so agents compute what one
    process computes.
    """

    def __init__(self, classes: int, width: int = 32) -> None:
        super().__init__()
        channels = [3, width, 2 * width, 4 * width, 4 * width]
        layers: list[nn.Module] = []
        for before, after in pairwise(channels):
            stride = 2 if before == 3 else 1
            layers += [nn.Conv2d(before, after, 3, stride, padding=1), nn.GroupNorm(8, after), nn.ReLU()]
            layers += [nn.MaxPool2d(2)]
        self.convolutions = nn.Sequential(*layers)
        self.head = nn.Linear(channels[-1], classes)

    def forward(self, images: Tensor) -> Tensor:
        features = self.convolutions(images.float() / 127.5 - 1)
        scores: Tensor = self.head(features.mean((2, 3)))
        return scores


class WordBag(nn.Module):
    """The mean of the embeddings of a text's features, a hidden layer, and scores of the classes.

    A. Joulin et al.: Bag of tricks for efficient text classification, arXiv:1607.01759; here with a hidden layer.
    Features are int ``[batch, length]``, from 1; zeros are padding.
    """

    def __init__(self, classes: int, buckets: int, width: int = 128) -> None:
        super().__init__()
        self.embeddings = nn.EmbeddingBag(buckets, width, mode="sum", padding_idx=0)
        self.hidden = nn.Linear(width, width)
        self.head = nn.Linear(width, classes)

    def forward(self, features: Tensor) -> Tensor:
        count = (features != 0).sum(1, keepdim=True).clamp(min=1)
        x = self.embeddings(features[:, : int(count.max())]) / count.sqrt()
        scores: Tensor = self.head(functional.relu(self.hidden(x)))
        return scores
