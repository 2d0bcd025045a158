"""Two agents with auto(bandit) train while their link slows down and recovers. A page shows what they chose and gained.

    python examples/watch_agents_learn.py     writes agents.html, in a few minutes

For comparison, the same training also runs with two fixed strategies. The link is the loopback of a new network
namespace. That needs no root, but iproute2 and user namespaces.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import time
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from torch import nn

import stretto
from stretto.autotune.choices_page import choices_page
from stretto.autotune.choices_story import Story, Timeline, describe_rate, read_timeline
from stretto.workloads import digits

RATES = [(0, 10e9), (3, 2e6), (15, 10e9)]
"""From each of these seconds on, the link has this many bits per second."""
STEPS = 1000
STEP_SECONDS = 0.015
"""Each step also sleeps, as a CPU does beside a GPU."""
LOOPBACK = "ip link set lo up mtu 1500"
LIMIT = "tc qdisc replace dev lo root tbf burst 8k limit 256k rate {:.0f}bit"
ISOLATED = ["unshare", "-rn", "sh", "-c", f'{LOOPBACK} && {LIMIT.format(RATES[0][1])} && exec "$@"', "sh"]


def change_link(began: float) -> None:
    for second, rate in RATES[1:]:
        time.sleep(max(0.0, began + second - time.time()))
        subprocess.run(LIMIT.format(rate).split(), check=True)
        print(f"second {second}: the link now has {describe_rate(rate)}", flush=True)


def train(strategy: str, result: Path) -> None:
    """Trains as one of the agents."""
    torch.manual_seed(0)
    data = digits.load()
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 1024), nn.ReLU(), nn.Linear(1024, 10))
    agent = stretto.join(link="tcp")
    model, optimizer = agent.prepare(model, torch.optim.AdamW(model.parameters(), 3e-4), strategy=strategy)
    began = time.time()
    if agent.rank == 0:
        threading.Thread(target=change_link, args=(began,), daemon=True).start()

    for x, y in islice(agent.shard(data.train, batch_size=32, epochs=50), STEPS):
        time.sleep(STEP_SECONDS)
        loss = nn.functional.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        agent.observe(loss)
    agent.synchronize()

    if agent.rank == 0:
        times = {"began": began, "seconds": time.time() - began}
        result.write_text(json.dumps(times | test(model, *data.test)))


@torch.no_grad()
def test(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> dict[str, float]:
    scores = model(x)
    accuracy = (scores.argmax(1) == y).float().mean()
    return {"loss": nn.functional.cross_entropy(scores, y).item(), "accuracy": accuracy.item()}


def run(strategy: str) -> Timeline:
    """Starts two agents on a link of their own, and returns what they did."""
    print(f"training with {strategy}", flush=True)
    with TemporaryDirectory() as folder:
        log, result = Path(folder, "agents.jsonl"), Path(folder, "result.json")
        command = [sys.executable, "-m", "stretto", "run", "--agents", "2", __file__, strategy, str(result)]
        if failure := subprocess.call([*ISOLATED, *command], env=os.environ | {"STRETTO_TRACE": str(log)}):
            sys.exit(failure)
        return read_timeline(log, strategy=strategy, **json.loads(result.read_text()))


def main() -> None:
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    if subprocess.call([*ISOLATED, "true"]):
        sys.exit("this example cannot emulate its link; install iproute2, and allow user namespaces or use sudo")
    chosen = run("auto(bandit)")
    story = Story(RATES, chosen, fixed=[run("allreduce"), run(chosen.spans[0].strategy)])
    Path("agents.html").write_text(choices_page(story), encoding="utf-8")
    print("", *story.sentences(), "written: agents.html", sep="\n")


if __name__ == "__main__":
    if len(sys.argv) == 3:
        train(sys.argv[1], Path(sys.argv[2]))
    else:
        main()
