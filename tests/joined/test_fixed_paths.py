"""A script with fixed paths, a shuffle and its own checkpoints runs under ``--local``, without an option."""

import os
import sys
import time
from pathlib import Path

import pytest
import torch
from test_joined_runs import join as join

from stretto.cli import main

pytestmark = [pytest.mark.network, pytest.mark.slow]


def train(copies):
    """Each copy renames its checkpoint only when all have saved it."""
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    loader = torch.utils.data.DataLoader(torch.randn(80, 8), 8, shuffle=True)
    os.makedirs("out")
    for epoch in range(3):
        for batch in loader:
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()
        torch.save(model.state_dict(), "out/model.tmp")
        Path(f"saved-{epoch}-{os.getpid()}").touch()
        while len(list(Path().glob(f"saved-{epoch}-*"))) < copies:
            time.sleep(0.01)
        os.replace("out/model.tmp", f"out/{epoch}.pt")
        if epoch:
            os.remove(f"out/{epoch - 1}.pt")
    return torch.load("out/2.pt")


def test_the_copies_leave_the_model_of_the_script_alone_in_its_place(join, tmp_path, monkeypatch, capfd):
    with pytest.raises(SystemExit) as ending:
        main(["join", "--local=2", "--share=1,1", "--all-output", "--restarts=0", "--", sys.executable, __file__])
    said = capfd.readouterr().err
    assert ending.value.code == 0 and "Error" not in said, said
    assert os.listdir("out") == ["2.pt"]
    Path("alone").mkdir()
    monkeypatch.chdir("alone")
    torch.testing.assert_close(torch.load(tmp_path / "out/2.pt"), train(copies=1))


if __name__ == "__main__":
    from stretto.hooks.install import install

    install()  # (a fork runs no sitecustomize)
    train(copies=2)
