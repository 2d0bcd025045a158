"""An ordinary training for one machine, which knows nothing of Stretto: ``train.py TEXT OUT EPOCHS STEPS SECONDS``.

The size of the GPT, its optimizer and its schedule are those of nanoGPT's recipe for a CPU. The batches are smaller.
"""

from __future__ import annotations

import math
import sys
import time
from itertools import chain
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import AdamW, Optimizer
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, TensorDataset

BATCH_SIZE, CONTEXT = 8, 32
_CHARACTERS, _WIDTH, _LAYERS, _HEADS = 65, 128, 4, 4
_WARM_UP: Final = 0.05


class Arguments(NamedTuple):
    """``steps``: of an epoch on one machine. ``seconds``: of a forward and a backward pass together."""

    text: Path
    output: Path
    epochs: int
    steps: int
    seconds: float

    @classmethod
    def parse(cls) -> Self:
        text, output, epochs, steps, seconds = sys.argv[1:]
        return cls(Path(text), Path(output), int(epochs), int(steps), float(seconds))


class Gpt(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(_CHARACTERS, _WIDTH)
        self.positions = nn.Parameter(torch.empty(CONTEXT, _WIDTH))
        options: dict[str, Any] = {"batch_first": True, "norm_first": True, "bias": False}
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(_WIDTH, _HEADS, 4 * _WIDTH, 0.0, "gelu", **options) for _ in range(_LAYERS)
        )
        self.head = nn.Sequential(nn.LayerNorm(_WIDTH, bias=False), nn.Linear(_WIDTH, _CHARACTERS, bias=False))
        self.mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        for p in self.parameters():
            if p.ndim > 1:
                nn.init.normal_(p, std=0.02)

    def forward(self, windows: Tensor) -> Tensor:
        """Return the mean cross entropy of the next character."""
        x = self.embed(windows[:, :-1]) + self.positions
        for block in self.blocks:
            x = block(x, self.mask, is_causal=True)
        return functional.cross_entropy(self.head(x).flatten(0, 1), windows[:, 1:].flatten())


def read_windows(text: Path) -> tuple[Tensor, Tensor]:
    """Return the windows for the training, and the last tenth, which is held out."""
    tokens = torch.frombuffer(bytearray(text.read_bytes()), dtype=torch.uint8).unique(return_inverse=True)[1]
    windows = tokens.unfold(0, CONTEXT + 1, CONTEXT + 1)
    return windows[: -len(windows) // 10], windows[-len(windows) // 10 :]


def set_up(arguments: Arguments, lr_factor: float = 1.0) -> tuple[Gpt, AdamW, TensorDataset]:
    torch.manual_seed(0)
    model, (windows, _) = Gpt(), read_windows(arguments.text)
    groups = [
        {"params": [p for p in model.parameters() if p.ndim > 1], "weight_decay": 0.1},
        {"params": [p for p in model.parameters() if p.ndim <= 1], "weight_decay": 0.0},
    ]
    dataset = TensorDataset(windows[torch.randperm(len(windows))[: arguments.steps * BATCH_SIZE]])
    return model, AdamW(groups, 1e-3 * lr_factor, (0.9, 0.99), fused=True), dataset


def _schedule(done: float) -> float:
    if done < _WARM_UP:
        return done / _WARM_UP
    return 0.55 + 0.45 * math.cos(math.pi * (done - _WARM_UP) / (1 - _WARM_UP))


def _sleep_until(moment: float) -> None:
    """Wait as a CPU waits for its GPU."""
    time.sleep(max(0.0, moment - time.time()))


def train(arguments: Arguments, model: nn.Module, optimizer: Optimizer, loader: DataLoader[Any]) -> None:
    """Train, and save the model. The file ``steps`` gets the time at which each step begins."""
    steps = arguments.epochs * len(loader)
    scheduler = LambdaLR(optimizer, lambda step: _schedule((step + 1) / steps))
    arguments.output.mkdir()
    with (arguments.output / "steps").open("w", buffering=1) as log:
        for (windows,) in chain.from_iterable([loader] * arguments.epochs):
            print(begun := time.time(), file=log)
            loss = model(windows)
            _sleep_until(begun + arguments.seconds / 3)
            loss.backward()
            _sleep_until(begun + arguments.seconds)
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
    torch.save(getattr(model, "module", model).state_dict(), arguments.output / "model.pt")


def main() -> None:
    arguments = Arguments.parse()
    model, optimizer, dataset = set_up(arguments)
    train(arguments, model, optimizer, DataLoader(dataset, BATCH_SIZE, shuffle=True))


if __name__ == "__main__":
    main()
