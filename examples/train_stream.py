"""Trains on messages while they arrive, and shows how good the model is on each before it learns from it.

    stretto run --agents 2 examples/train_stream.py                 10,000 generated messages
    python examples/train_stream.py --write clicks.jsonl            writes messages, 500 a second, until you end it
    python examples/train_stream.py clicks.jsonl                    one process
    stretto run --agents 2 examples/train_stream.py clicks.jsonl    two agents, which share the messages

With ``--write``, every minute users begin to like the opposite, so the accuracy falls, and rises again when the model
has learned it. The source may also be an address, such as ``redis://127.0.0.1:6379/clicks``.
"""

from __future__ import annotations

import argparse
import json
import random
import time
from collections.abc import Iterator

import torch
from torch import Tensor, nn
from torch.nn import functional as F

import stretto

FEATURES = 8


def make_message(rng: random.Random, *, is_reversed: bool = False) -> str:
    """Whether a user clicks depends on the sum of the features."""
    x = [round(rng.gauss(0, 1), 3) for _ in range(FEATURES)]
    return json.dumps({"x": x, "clicked": (sum(x) > 0) != is_reversed})


class GeneratedClicks:
    """A source of your own needs these two methods."""

    def seek(self, position: int | None) -> None:
        self._position = position or 0

    def __iter__(self) -> Iterator[tuple[int, str]]:
        for position in range(self._position + 1, 10_001):
            yield position, make_message(random.Random(position))


def write(path: str) -> None:
    """Append messages to a file."""
    rng = random.Random()
    while True:
        with open(path, "a") as file:
            for _ in range(50):
                file.write(make_message(rng, is_reversed=time.time() // 60 % 2 == 1) + "\n")
        time.sleep(0.1)


def parse(line: str) -> tuple[Tensor, Tensor]:
    message = json.loads(line)
    return torch.tensor(message["x"]), torch.tensor(int(message["clicked"]))


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("source", nargs="?", help="a growing file with one message a line, or an address")
    options.add_argument("--write", action="store_true", help="write messages to this file, instead of training")
    options.add_argument("--checkpoint", help="folder for checkpoints; a later start continues from there")
    options.add_argument("--idle-timeout", type=float, help="end after this many seconds without a message")
    args = options.parse_args()
    if args.write:
        write(args.source or options.error("--write needs a file"))

    agent = stretto.join()
    model = nn.Sequential(nn.Linear(FEATURES, 32), nn.ReLU(), nn.Linear(32, 2))
    model, optimizer = agent.prepare(model, torch.optim.Adam(model.parameters(), lr=0.01))
    stream = agent.stream(args.source or GeneratedClicks(), batch_size=16, parse=parse, idle_timeout=args.idle_timeout)
    if args.checkpoint:
        agent.checkpoint(args.checkpoint, every=10)

    begin, waited_before = time.monotonic(), agent.report().waiting
    for x, y in stream:
        output = model(x)
        loss = F.cross_entropy(output, y)
        stream.evaluate(loss, output.argmax(1) == y)  # before the model learns from these messages
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if agent.rank == 0 and agent.steps % 100 == 0:
            print(f"step {agent.steps:,}: accuracy {stream.accuracy:.3f} on the last messages", flush=True)
    print(f"agent {agent.rank} of {agent.size}: {stream.proof()}; {stream.counts}")
    if agent.rank == 0 and agent.size > 1:
        waited, seconds = agent.report().waiting - waited_before, time.monotonic() - begin
        print(f"gain: {agent.size} agents shared the messages, and learned from them without storing a dataset")
        print(f"cost: they averaged their gradients in each step, and this one waited {waited:.1f} of {seconds:.1f} s")


if __name__ == "__main__":
    main()
