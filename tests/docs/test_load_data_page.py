"""The guide's dataset in a bucket trains several agents, and later runs read their cache."""

from __future__ import annotations

import re
import sys
from importlib.util import find_spec
from pathlib import Path

import fsspec
import pytest
import torch
from support.network_namespaces import run_in_own_network
from support.stores import ftp_server, s3_server

from stretto.launch.local import run_agents

PAGE = (Path(__file__).parents[2] / "docs/how-to/load-data.md").read_text(encoding="utf-8")
(RECIPE,) = (block for block in re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL) if "class Bucket" in block)
TRAINING = """
import stretto
agent = stretto.join()
model = torch.nn.Linear(1, 1)
model, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01))
total = 0.0
for x, y in agent.shard(dataset, batch_size=2, epochs=2, num_workers=1):
    torch.nn.functional.mse_loss(model(x), y).backward()
    optimizer.step()
    optimizer.zero_grad()
    total += y.sum().item()
print("total", agent.sum(total))
"""
SAMPLES = 8


def fill(url: str, target: float) -> None:
    for number in range(SAMPLES):
        with fsspec.open(f"{url}/part {number % 2}/{number}.pt", "wb") as file:
            torch.save((torch.ones(1), torch.tensor([target * number])), file)


def totals_before_and_after_a_change(url: str, folder: Path) -> list[str]:
    """Trains twice. In between the files in the store change, which a run that reads its cache does not see."""
    recipe = RECIPE.replace("s3://my-bucket/train", url).replace("~/.cache/my-data", str(folder / "cache"))
    (folder / "train.py").write_text(recipe + TRAINING)
    lines = list[str]()
    for target in (1.0, 0.0):
        fill(url, target)
        assert run_agents([sys.executable, str(folder / "train.py")], 2, on_line=lines.append) == 0, lines
    assert sum(path.is_file() for path in (folder / "cache").rglob("*")) == SAMPLES
    return re.findall(r"\| total (.*)", "\n".join(lines))


@pytest.mark.slow
@pytest.mark.network
@pytest.mark.usefixtures("forked_agents")
def test_agents_train_from_a_server_and_later_from_their_cache(tmp_path: Path) -> None:
    (tmp_path / "served").mkdir()
    with ftp_server(tmp_path / "served", "password") as address:
        assert totals_before_and_after_a_change(f"ftp://me:password@{address}/train", tmp_path) == ["56.0"] * 4


@pytest.mark.proof
def test_agents_train_from_s3_and_later_from_their_cache(tmp_path: Path) -> None:
    if find_spec("moto") is None or find_spec("s3fs") is None:
        pytest.skip("no S3 server or client is installed: pip install 'moto[server]' s3fs")

    def totals() -> list[str]:
        with s3_server(tmp_path, "my-bucket"):
            return totals_before_and_after_a_change("s3://my-bucket/train", tmp_path)

    assert run_in_own_network(totals) == ["56.0"] * 4
