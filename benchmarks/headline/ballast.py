"""A small classifier with many further weights that cost the CPU little, as weights on a GPU do."""

from __future__ import annotations

from typing import Any, Final

import torch
from torch import Tensor, nn
from transformers import Trainer, TrainingArguments

RECIPE: Final = {
    "per_device_train_batch_size": 8,
    "gradient_accumulation_steps": 8,
    "per_device_eval_batch_size": 500,
    "warmup_steps": 10,
    "max_grad_norm": 0,
    "save_strategy": "no",
    "report_to": [],
    "use_cpu": True,
}
_SAMPLES, _HELD_OUT, _WIDTH = 40_000, 4000, 1000


class _WithGradient(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, loss: Tensor, weights: Tensor, gradient: Tensor) -> Tensor:
        context.gradient = gradient
        return loss.clone()

    @staticmethod
    def backward(context: Any, outer: Tensor) -> tuple[Tensor, Tensor, None]:
        return outer, context.gradient, None


class _Classifier(nn.Module):
    """The ballast gets noise as its gradient."""

    def __init__(self, millions: int) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(24, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 10))
        self.ballast = nn.ParameterList(torch.randn(_WIDTH, _WIDTH) for _ in range(millions))
        self.noise = torch.randn(2 * _WIDTH, _WIDTH)

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        loss = nn.functional.cross_entropy(self.layers(x), labels)
        for weights in self.ballast if self.training else ():
            loss = _WithGradient.apply(loss, weights, self.noise[int(1e4 * x[0, 0]) % _WIDTH :][:_WIDTH])  # type: ignore[no-untyped-call]
        return {"loss": loss}


class _Optimizer(torch.optim.AdamW):
    """The ballast takes a plain gradient step. Adam's would take the CPU a tenth of the step."""

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        for p in self.param_groups[1]["params"]:
            p.sub_(p.grad, alpha=self.param_groups[1]["lr"])
            p.grad = None
        super().step()


def make_trainer(millions: int, arguments: TrainingArguments) -> Trainer:
    torch.manual_seed(0)
    x = torch.randn(_SAMPLES + _HELD_OUT, 24)
    labels = ((x @ torch.randn(24, 48) / 3).relu().sub(0.65) @ torch.randn(48, 10)).argmax(1)
    samples = [{"x": inputs, "labels": label} for inputs, label in zip(x, labels, strict=True)]
    model = _Classifier(millions)
    optimizer = _Optimizer([{"params": model.layers.parameters()}, {"params": model.ballast.parameters()}], 3e-3)
    return Trainer(model, arguments, None, samples[:_SAMPLES], samples[_SAMPLES:], optimizers=(optimizer, None))
