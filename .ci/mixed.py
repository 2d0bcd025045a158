"""``mixed.py FOLDER MACHINE`` trains in a Python without Stretto. ``mixed.py FOLDER`` then compares two machines."""

import sys
from collections import Counter
from importlib.util import find_spec
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

SAMPLES, EPOCHS = 512, 4


def train(result: Path) -> None:
    assert not any(map(find_spec, ("stretto", "msgspec", "click", "psutil")))
    torch.manual_seed(0)
    inputs = torch.randn(SAMPLES + 64, 16)
    data, held_out = random_split(TensorDataset(inputs, inputs[:, :4].sin(), torch.arange(len(inputs))), [SAMPLES, 64])
    loader = DataLoader(data, 8, shuffle=True, num_workers=1, multiprocessing_context="spawn", persistent_workers=True)
    frozen = nn.Linear(16, 64).requires_grad_(False)
    model = nn.Sequential(frozen, nn.Linear(64, 64), nn.Tanh(), nn.Dropout(0.05), nn.Linear(64, 4))
    optimizer, scaler = torch.optim.AdamW(model[1:].parameters(), 3e-3), torch.amp.GradScaler("cpu")
    seen: list[list[int]] = []
    rows_by_epoch = Counter[int]()

    def count_rows(module: nn.Module, args: tuple[torch.Tensor]) -> None:
        if module.training:
            rows_by_epoch[len(seen)] += len(args[0])

    frozen.register_forward_pre_hook(count_rows)
    for _ in range(EPOCHS):
        seen.append([])
        for x, y, numbers in loader:
            scaler.scale((model(x) - y).square().mean()).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            seen[-1] += numbers.tolist()
    x, y, _ = held_out[:]
    error = ((model.eval()(x) - y).square().mean() / y.var()).item()
    versions = f"Python {sys.version.split()[0]}, PyTorch {torch.__version__}"
    weights = model[1:].state_dict()
    rows = rows_by_epoch[EPOCHS]
    torch.save({"weights": weights, "seen": seen, "rows": rows, "error": error, "versions": versions}, result)


def compare(folder: Path) -> None:
    old, new = (torch.load(folder / machine) for machine in "01")
    assert old["versions"] != new["versions"]
    torch.testing.assert_close(old["weights"], new["weights"], rtol=0, atol=0)
    for one, other in zip(old["seen"], new["seen"], strict=True):
        assert one == other, "both machines must read the whole batches"
        assert len({*one}) == len(one) == SAMPLES, "an epoch must have each sample once"
    # Both machines get the first batch of an epoch whole, and a few others, on which they test the loss.
    assert SAMPLES <= old["rows"] + new["rows"] < 1.5 * SAMPLES, "the machines must divide the last epoch"
    for result in (old, new):
        print(f"      {result['versions']}: {result['error']:.0%} of the variance is left")
        assert result["error"] < 0.3


if __name__ == "__main__":
    (train if len(sys.argv) > 2 else compare)(Path(*sys.argv[1:]))
