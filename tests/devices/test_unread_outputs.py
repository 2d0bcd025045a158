"""With turns, logits that the loop never reads stay on the device. This file is also the script."""

import os
import subprocess
import sys

import torch
from support.devices import DEVICE, PYTHONPATH
from torch import nn
from torch.utils.data import DataLoader

VOCABULARY = 1100
LOGITS = (8, 128, VOCABULARY)
STEPS = 24


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Embedding(VOCABULARY, 2), nn.Linear(2, VOCABULARY))

    def forward(self, rows):
        logits = self.net(rows)
        return {"loss": nn.functional.cross_entropy(logits.flatten(0, 1), rows.flatten()), "logits": logits}


def train(machine):
    """The loop reads the logits only in its second half."""
    torch.manual_seed(0)
    model = Model().to(DEVICE)
    optimizer = torch.optim.SGD(model.parameters(), 1e-6)
    kinds, errors = [], []
    for step, rows in enumerate(DataLoader(torch.randint(VOCABULARY, (STEPS * 8, 128)), 8, shuffle=True)):
        outputs = model(rows := rows.to(DEVICE))
        kinds.append(type(outputs["logits"]).__name__)
        assert outputs["logits"].shape == LOGITS
        if step >= STEPS // 2:
            again = nn.functional.cross_entropy(outputs["logits"].flatten(0, 1), rows.flatten())
            errors.append((again - outputs["loss"]).abs().item())
            outputs["loss"] = outputs["loss"] + again
        outputs["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.save([kinds, errors], f"{machine}.pt")


def test_logits_are_left_out_until_the_loop_reads_them(tmp_path):
    join = [sys.executable, "-m", "stretto", "join", "--local=2", "--divide=turns", "--"]
    environ = os.environ | {"PYTHONPATH": PYTHONPATH}
    subprocess.run([*join, sys.executable, __file__, "{machine}"], cwd=tmp_path, env=environ, check=True)
    kinds, errors = torch.load(tmp_path / "1.pt")
    assert "Promise" in kinds[: STEPS // 2] and "Promise" not in kinds[-8:]
    assert max(errors) < 1e-3


if __name__ == "__main__":
    train(sys.argv[1])
