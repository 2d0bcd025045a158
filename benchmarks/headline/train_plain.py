"""A small GPT in a plain loop like nanoGPT's: no loader, its own accumulation, clipping, and a rate set by hand."""

from __future__ import annotations

import time
from contextlib import nullcontext
from pathlib import Path
from typing import Final

import torch
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

from benchmarks.headline.settings import DDP, Setting, Task

_MICRO_BATCHES: Final = 8
_WIDTH: Final = 200
_LENGTH: Final = 16
_BYTES: Final = 256


class _GPT(nn.Module):
    """Its forward pass sleeps until it has taken a third of a batch's seconds, and its backward pass the rest."""

    def __init__(self, task: Task) -> None:
        super().__init__()
        self.seconds = task.batch_seconds
        self.embed = nn.Embedding(_BYTES, _WIDTH)
        self.positions = nn.Parameter(torch.zeros(_LENGTH, _WIDTH))
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(_WIDTH, 4, 4 * _WIDTH, 0.0, "gelu", batch_first=True, norm_first=True)
            for _ in range(2 * task.millions)
        )
        self.head = nn.Linear(_WIDTH, _BYTES)

    def forward(self, text: Tensor) -> tuple[Tensor, Tensor]:
        begun = time.monotonic()
        x = first = self.embed(text[:, :-1]) + self.positions
        for block in self.blocks:
            x = block(x, nn.Transformer.generate_square_subsequent_mask(_LENGTH), is_causal=True)
        logits = self.head(x)
        if first.requires_grad:
            _sleep_until(begun + self.seconds / 3)
            first.register_hook(lambda _: _sleep_until(begun + self.seconds))
        return logits, nn.functional.cross_entropy(logits.flatten(0, 1), text[:, 1:].flatten())


def _sleep_until(moment: float) -> None:
    time.sleep(max(0.0, moment - time.monotonic()))


def _accumulate(model: nn.Module, batches: list[Tensor]) -> None:
    for batch in batches:
        (model(batch)[1] / len(batches)).backward()


class _Ddp:
    """The port to DDP. Each rank computes its part of the same micro-batches, and sends float16."""

    def __init__(self, model: nn.Module, rank: int, ranks: int) -> None:
        torch.distributed.init_process_group("gloo")
        self._model = DistributedDataParallel(model)
        self._model.register_comm_hook(None, fp16_compress_hook)
        self._part = slice(rank, None, ranks)

    def accumulate(self, batches: list[Tensor]) -> None:
        own = batches[self._part]
        for batch in own:
            with nullcontext() if batch is own[-1] else self._model.no_sync():
                (self._model(batch)[1] / len(own)).backward()


def train(setting: Setting, folder: Path) -> None:
    task = setting.task
    torch.manual_seed(0)
    text = torch.tensor([*(Path(__file__).parents[2] / "LICENSE").read_bytes()])
    windows, held_out = (part.unfold(0, _LENGTH + 1, 1) for part in (text[500:], text[:500]))
    model = _GPT(task)
    ddp = _Ddp(model, int(folder.name), setting.machines) if setting.system == DDP else None
    optimizer = torch.optim.AdamW(model.parameters())
    with (folder / "steps").open("a", buffering=1) as notes:
        for step in range(task.steps):
            print(time.time(), file=notes)
            optimizer.param_groups[0]["lr"] = 2e-3 * min((step + 1) / 10, 1 - step / task.steps)
            batches = [windows[torch.randint(len(windows), (2,))] for _ in range(_MICRO_BATCHES)]
            if ddp is None:
                _accumulate(model, batches)
            else:
                ddp.accumulate(batches)
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
    torch.save([p.detach() for p in model.parameters()], folder / "model.pt")
    with torch.no_grad():
        (folder / "loss").write_text(str(model(held_out)[1].item()))
