"""Models whose parameters change during training, trained by agents or in one process."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

SAMPLES = 64
CHANGE_STEP = 4
"""The step before which the script changes the model."""


def layer(inputs: int, outputs: int, *, bias: bool = True) -> nn.Linear:
    """Use float64, so that results do not depend on the order of additions."""
    return nn.Linear(inputs, outputs, bias=bias, dtype=torch.float64)


class AdapterLayer(nn.Module):
    """A frozen layer with a small trainable one beside it."""

    def __init__(self, base: nn.Linear) -> None:
        super().__init__()
        self.base = base
        self.down = layer(base.in_features, 2, bias=False)
        self.up = layer(2, base.out_features, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return self.base(x) + self.up(self.down(x))


def data() -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(3)
    x = torch.randn(SAMPLES, 7, generator=generator, dtype=torch.float64)
    return x[:, 1:], x[:, :1]


def model(*frozen: int) -> nn.Sequential:
    torch.manual_seed(1)
    made = nn.Sequential(layer(6, 8), nn.Tanh(), layer(8, 8), nn.Tanh(), layer(8, 1))
    for number in frozen:
        made[number].requires_grad_(False)
    return made


def unfreeze(net: nn.Sequential, optimizer: torch.optim.Optimizer) -> None:
    net[0].requires_grad_(True)


def unfreeze_and_add_group(net: nn.Sequential, optimizer: torch.optim.Optimizer) -> None:
    """Like :func:`unfreeze`, for a script whose optimizer has only the trainable parameters."""
    net[0].requires_grad_(True)
    optimizer.add_param_group({"params": net[0].parameters(), "lr": 0.03})


def add_layer(net: nn.Sequential, optimizer: torch.optim.Optimizer) -> None:
    torch.manual_seed(5)
    net.append(layer(1, 1))
    optimizer.add_param_group({"params": net[-1].parameters(), "lr": 0.02})


def add_adapters(net: nn.Sequential, optimizer: torch.optim.Optimizer) -> None:
    """Freeze everything and train adapters."""
    torch.manual_seed(5)
    net.requires_grad_(False)
    for number in (0, 2):
        net[number] = AdapterLayer(net[number])
        optimizer.add_param_group({"params": [p for p in net[number].parameters() if p.requires_grad]})


def replace_layer(net: nn.Sequential, optimizer: torch.optim.Optimizer) -> None:
    torch.manual_seed(5)
    net[4] = layer(8, 1)
    optimizer.param_groups[0]["params"] = list(net.parameters())


def freeze_layer(net: nn.Sequential, optimizer: torch.optim.Optimizer) -> None:
    net[2].requires_grad_(False)


CHANGES: dict[str, tuple[tuple[int, ...], Callable[[nn.Sequential, torch.optim.Optimizer], None]]] = {
    "unfreeze": ((0,), unfreeze),
    "thaw": ((0,), unfreeze_and_add_group),
    "add": ((), add_layer),
    "adapt": ((), add_adapters),
    "replace": ((), replace_layer),
    "freeze": ((), freeze_layer),
    "nothing": ((), lambda net, optimizer: None),
}


def steps(
    change: str, net: nn.Sequential, optimizer: torch.optim.Optimizer, batches: Iterable[Any], first: int = 0
) -> Iterator[int]:
    for step, (x, y) in enumerate(batches, first):
        if step == CHANGE_STEP:
            CHANGES[change][1](net, optimizer)
        functional.mse_loss(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        yield step


def make_sgd(net: nn.Module, change: str = "") -> torch.optim.Optimizer:
    given = [p for p in net.parameters() if p.requires_grad or change != "thaw"]
    return torch.optim.SGD(given, lr=0.1, momentum=0.5)


def train_alone(change: str, count: int, late: int = 0) -> list[float]:
    """Return the weights after training in one process; the changed parameters start to train ``late`` steps later."""
    net = model(*CHANGES[change][0])
    optimizer, before = make_sgd(net, change), {id(p) for p in net.parameters() if p.requires_grad}

    def rest(*_: Any) -> None:
        for p in net.parameters():
            if id(p) not in before and step < CHANGE_STEP + late:
                p.grad = None

    step = -1
    optimizer.register_step_pre_hook(rest)
    for step in range(count):
        if step == CHANGE_STEP:
            CHANGES[change][1](net, optimizer)
        next(steps("nothing", net, optimizer, [data()]))
    return flat_weights(net)


def flat_weights(net: nn.Module) -> list[float]:
    return torch.cat([p.detach().flatten() for p in net.parameters()]).tolist()
