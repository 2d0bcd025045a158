"""Two agents with auto(bandit) train while their link slows down and recovers. A page shows what they have learned.

    python examples/watch_agents_learn.py     writes agents.html

The link is the loopback of a new network namespace. That needs no root, but iproute2 and user namespaces.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from itertools import islice
from tempfile import TemporaryDirectory

RATES = {0: "10gbit", 64: "2mbit", 192: "10gbit"}
"""The rate of the link from each of these steps on."""
STEPS = 1000
STEP_SECONDS = 0.015
"""Each step also sleeps, as a CPU does beside a GPU."""
LOOPBACK = "ip link set lo up mtu 1500"
LIMIT = "tc qdisc replace dev lo root tbf burst 8k limit 256k rate"


def train() -> None:
    import torch  # noqa: PLC0415  (only the agents need these)
    from torch import nn  # noqa: PLC0415

    import stretto  # noqa: PLC0415
    from stretto.workloads import digits  # noqa: PLC0415

    torch.manual_seed(0)
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 1024), nn.ReLU(), nn.Linear(1024, 10))
    agent = stretto.join(link="tcp")
    model, optimizer = agent.prepare(model, torch.optim.AdamW(model.parameters(), 3e-4), strategy="auto(bandit)")
    for step, (x, y) in enumerate(islice(agent.shard(digits.load().train, batch_size=32, epochs=50), STEPS)):
        if agent.rank == 0 and step in RATES:
            subprocess.run([*LIMIT.split(), RATES[step]], check=True)
            print(f"step {step}: the link now has {RATES[step]}/s", flush=True)
        time.sleep(STEP_SECONDS)
        loss = nn.functional.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        agent.observe(loss)
    agent.synchronize()


def main() -> None:
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    isolated = ["unshare", "-rn", "sh", "-c", f'{LOOPBACK} && {LIMIT} {RATES[0]} && exec "$@"', "sh"]
    if subprocess.call([*isolated, "true"]):
        sys.exit("this example cannot emulate its link; install iproute2, and allow user namespaces or use sudo")
    stretto = [sys.executable, "-m", "stretto"]
    with TemporaryDirectory() as folder:
        log = os.environ["STRETTO_TRACE"] = f"{folder}/agents.jsonl"
        failure = subprocess.call([*isolated, *stretto, "run", "--agents", "2", __file__, "in-namespace"])
        sys.exit(failure or subprocess.call([*stretto, "report", log, "--out", "agents.html"]))


if __name__ == "__main__":
    if sys.argv[1:] == ["in-namespace"]:
        train()
    else:
        main()
