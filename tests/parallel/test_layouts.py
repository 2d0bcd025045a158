"""A model that is split over processes trains as in a plain PyTorch loop in one process."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest
from support import forked
from torch import nn

from stretto.errors import UsageError
from stretto.launch.local import run_agents
from stretto.parallel.tensor_plans import get_parallel_styles

SCRIPT = """
import contextlib, itertools, json, os, sys, torch, stretto
from torch import nn
from torch.distributed.tensor import DTensor
from torch.nn import functional
from torch.nn.utils import clip_grad_norm_, clip_grad_value_

replica, strategy, tied, dropout, place = sys.argv[1:]
torch.set_num_threads(1)

class Sentences(torch.utils.data.Dataset):
    def __len__(self):
        return 64

    def __getitem__(self, i):  # (a word of each is drawn anew each time)
        words = torch.arange(i, i + 5) % 16
        return torch.where(torch.arange(5) == torch.randint(5, ()), torch.randint(16, ()), words), (words + 1) % 16

class Head(nn.Module):
    def __init__(self, embedding):
        super().__init__()
        self.last = nn.Linear(8, 16, bias=False)
        if tied:
            self.last.weight = embedding.weight

    def forward(self, x):
        return self.last(x)

def made():
    torch.manual_seed(0)
    words, attends = nn.Embedding(16, 8), nn.TransformerEncoderLayer(8, 2, 16, dropout=float(dropout), batch_first=True)
    return nn.Sequential(words, attends, nn.LayerNorm(8), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8), Head(words))

def cost(out, y):
    return functional.cross_entropy(out.flatten(0, 1), y.flatten())

def train(model, optimizer, batches, call, accumulate):
    found = []
    for i, (x, y) in enumerate(batches):
        with contextlib.nullcontext() if i % 2 else accumulate():
            found.append(call(x, y))
        if i % 2:
            clip_grad_value_(model.parameters(), 0.1)
            found.append(float(clip_grad_norm_(model.parameters(), 0.5)))
            optimizer.step()
            optimizer.zero_grad()
    return found

def by_hand(model, mean):
    def call(x, y):
        loss = cost(model(x), y)
        loss.backward()
        return mean(float(loss.detach()))
    return call

def guesses(model):
    with torch.no_grad():
        return model.eval()(torch.arange(5)[None]).flatten().tolist()

agent, data = stretto.join(replica=replica), Sentences()
model = agent.parallelize(made())
model, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), lr=0.5), strategy=strategy)
pipelined = agent.team.has("pipeline")
call = agent.pipeline(model, cost) if pipelined else by_hand(model, agent.mean)
shard = agent.shard(data, 16, epochs=2, shuffle=False)
found = train(model, optimizer, shard, call, agent.accumulate) + ([] if pipelined else guesses(model))
copies = [p.flatten().tolist() for p in model.parameters() if not isinstance(p, DTensor)]
with open(os.path.join(place, f"{agent.rank} {agent.team.rank}.json"), "w") as file:
    json.dump({"found": found, "copies": copies}, file)
if agent.rank == 0 and agent.team.leads:
    model, loader = made(), torch.utils.data.DataLoader(data, 16, generator=torch.Generator())
    optimizer, batches = torch.optim.SGD(model.parameters(), lr=0.5), itertools.chain(loader, loader)
    wanted = train(model, optimizer, batches, by_hand(model, float), contextlib.nullcontext)
    with open(os.path.join(place, "plain.json"), "w") as file:
        json.dump(wanted + ([] if pipelined else guesses(model)), file)
"""


def run(
    place: Path, agents: int, replica: str, *, strategy: str = "allreduce", tied: str = "", dropout: str = "0"
) -> tuple[list[dict[str, Any]], list[float]]:
    """Return the results of each process, and those of the plain loop."""
    script = place / "train.py"
    script.write_text(SCRIPT)
    said = list[str]()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("stretto.launch.process_groups.CleanupProcess.start", forked.start)
        words = (replica, strategy, tied, dropout, str(place))
        code = run_agents([sys.executable, str(script), *words], agents, on_line=said.append)
    assert code == 0, said
    found = [json.loads(path.read_text()) for path in sorted(place.glob("* *.json"))]
    return found, json.loads((place / "plain.json").read_text())


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.network
@pytest.mark.parametrize(
    ("replica", "tied", "dropout"),
    [
        ("tensor=2", "tied", "0.2"),
        ("pipeline=2", "", "0"),
        pytest.param("sharded=2", "tied", "0", marks=pytest.mark.proof),
        pytest.param("tensor=2, pipeline=2", "", "0", marks=pytest.mark.proof),
        pytest.param("tensor=2, sharded=2", "tied", "0", marks=pytest.mark.proof),
    ],
)
def test_tied_weights_dropout_attention_and_clipping_work_as_in_one_process(
    replica: str, tied: str, dropout: str, tmp_path: Path
) -> None:
    processes, wanted = run(tmp_path, 1, replica, tied=tied, dropout=dropout)
    for one in processes:
        assert one["found"] == pytest.approx(wanted, rel=1e-4)


@pytest.mark.proof
@pytest.mark.slow
@pytest.mark.network
@pytest.mark.parametrize(
    "strategy",
    ["allreduce(codec=feedback(topk(0.1)))", "diloco(3, codec=int4)", "streaming_diloco(4, codec=int4)", "gossip_sgd"],
)
def test_copies_of_parameters_stay_equal_with_any_strategy(strategy: str, tmp_path: Path) -> None:
    processes, _ = run(tmp_path, 2, "tensor=2", strategy=strategy, tied="tied", dropout="0.2")
    assert len(processes) == 4 and len(processes[0]["copies"]) > 4
    assert processes[0]["copies"] == processes[1]["copies"]
    assert processes[2]["copies"] == processes[3]["copies"]


def test_a_linear_layer_with_a_tied_weight_is_not_split() -> None:
    model = nn.Sequential(nn.Embedding(16, 8), nn.TransformerEncoderLayer(8, 2), nn.Linear(8, 16))
    model[2].weight = model[0].weight
    assert list(get_parallel_styles(model, None)) == ["1.linear1", "1.linear2"]
    with pytest.raises(UsageError, match="2 cannot be split, since 0 uses its weight, too: leave it out"):
        get_parallel_styles(model, {"2": "split"})
