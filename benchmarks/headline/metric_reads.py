"""Measures what a loop pays for the true loss and accuracy of each step, on two hosts that slice its batches.

    python -m benchmarks.headline.metric_reads      needs root and iproute2

Each training alternates between steps that read nothing and steps that read both after the update. The script alone
shows what computing the accuracy costs by itself.
"""

from __future__ import annotations

import re
import sys
from statistics import median
from typing import Final

from benchmarks import pages
from benchmarks.headline.launching import run_joined, run_ranks
from benchmarks.headline.pinned_hosts import TokenBucketHosts
from stretto.errors import ScriptFailed
from stretto.experiments.benchmarks.tables import Section, machine

_SCRIPT: Final = """
import statistics, sys, time, torch
from torch import nn

tokens, classes, steps = map(int, sys.argv[1:])
torch.manual_seed(0)
layers = [nn.TransformerEncoderLayer(192, 3, 768, 0.0, batch_first=True) for _ in range(4)]
model = nn.Sequential(nn.Embedding(100, 192), *layers, nn.Linear(192, classes))
optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
texts = torch.randint(100, (16 * steps, 64))
samples = torch.utils.data.TensorDataset(texts, texts[:, :tokens] % classes)
seconds, total, correct, before = ([], []), 0.0, 0, time.perf_counter()
for step, (x, y) in enumerate(torch.utils.data.DataLoader(samples, 16, shuffle=True)):
    now = time.perf_counter()
    seconds[(step - 1) % 2].append(now - before)
    before = now
    logits = model(x)[:, :tokens]
    loss = nn.functional.cross_entropy(logits.flatten(0, 1), y.flatten())
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if step % 2:
        total += loss.item()
        correct += (logits.argmax(2) == y).sum().item()
print("milliseconds", *(1000 * statistics.median(some[len(some) // 5 :]) for some in seconds), flush=True)
"""
_CASES: Final = {"A classifier, whose outputs travel": (1, 10), "A language model with 8 MB of logits": (64, 2000)}
"""The predicted tokens of a sample, and the classes."""
_RATE: Final = 10e9
_QUEUE_SECONDS: Final = 0.02


def _measure(arguments: tuple[int, ...], *, is_joined: bool) -> tuple[float, float]:
    """Return the milliseconds of a step without reads, and with them."""
    script = [sys.executable, "-c", _SCRIPT, *map(str, arguments)]
    hosts = TokenBucketHosts(2, _RATE, _QUEUE_SECONDS)
    output = run_joined(hosts, 2, ["--strategy=allreduce"], script) if is_joined else run_ranks(hosts, 1, script)
    if "estimates" in output or not (found := re.search(r"milliseconds ([\d.]+) ([\d.]+)", output)):
        raise ScriptFailed(f"the script has failed, or has read estimates:\n{output}")
    return float(found[1]), float(found[2])


def main() -> None:
    options = pages.parse(pages.make_parser(__doc__))
    runs, steps = (1, 12) if options.quick else (3, 80)
    rows = []
    for name, case in _CASES.items():
        found = [[_measure((*case, steps), is_joined=joined) for joined in (False, True)] for _ in range(runs)]
        for system, times in zip(("alone", "two hosts"), zip(*found, strict=True), strict=True):
            silent, reading = map(median, zip(*times, strict=True))
            rows.append((name, system, f"{silent:.1f}", f"{reading:.1f}", f"{reading / silent:.3f}"))
    table = Section(
        title="The time of a step",
        about=f"Milliseconds; medians of {runs} interleaved runs of {steps} steps. Each host has one core.",
        headers=("model", "system", "without reads", "with reads", "ratio"),
        cells=tuple(rows),
    )
    pages.write(options.folder, "metric-reads", "Training metrics", "", [table], machine())


if __name__ == "__main__":
    pages.run(main)
