"""Compares the peak memory of a sharded process with plain FSDP and an undivided model, and writes results/memory.md.

    python -m benchmarks.parallel.memory

The model is distilgpt2. It trains with AdamW on batches of 2 x 32 tokens, so the
activations are small. The communicators of the agents are not counted.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import stretto
from benchmarks import pages
from stretto.core.linux import peak_memory
from stretto.experiments.benchmarks.tables import Section, machine
from stretto.launch.local import run_agents

STEPS = 4


class System(NamedTuple):
    """``launched``: the number of processes, without those that an agent starts. No strategy means plain PyTorch."""

    name: str
    launched: int
    replica: str = ""
    strategy: str = ""


SYSTEMS = (
    System("PyTorch, one process", 1),
    System("PyTorch, `fully_shard` on two processes", 2, "sharded=2"),
    System("one agent, `sharded=2`", 1, "sharded=2", "allreduce"),
    System("two agents, `diloco(2)`", 2, "", "diloco(2)"),
    System("two agents, `diloco(2)`, `sharded=2`", 2, "sharded=2", "diloco(2)"),
)


def train(system: System, folder: str, rank: int) -> None:
    """Train in one process, and write its peak memory and its CPU time for a step."""
    from transformers import AutoConfig, AutoModelForCausalLM  # noqa: PLC0415

    torch.manual_seed(0)
    model: Any
    agent = stretto.join(replica=system.replica or None) if system.strategy else None
    if agent is not None:
        with torch.device("meta"):
            model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(folder))
        stretto.parallel.load_pretrained(folder, agent.parallelize(model))
    else:
        model = AutoModelForCausalLM.from_pretrained(folder)
    if agent is None and system.replica:
        dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=2)
        for unit in *model.transformer.h, model:
            fully_shard(unit)
    optimizer = torch.optim.AdamW(model.train().parameters())
    batches: Any = torch.randint(model.config.vocab_size, (STEPS, 2 // system.launched, 32))
    if agent is not None:
        agent.prepare(model, optimizer, strategy=system.strategy)
        batches = agent.shard(torch.randint(model.config.vocab_size, (STEPS * 2 * agent.size, 32)), 2)
    times = []
    for x in batches:
        model(x, labels=x, use_cache=False).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        times.append(time.process_time())
    seconds = (times[-1] - times[-3]) / 2
    Path(folder, f"result-{os.getpid()}").write_text(f"{peak_memory()} {seconds}", encoding="utf-8")


def measure(system: System, folder: str) -> tuple[str, ...]:
    """Return the row of a system."""
    command = [sys.executable, "-m", "benchmarks.parallel.memory", "train", str(SYSTEMS.index(system)), folder]
    if system.strategy:
        run_agents([*command, "0"], system.launched)
    else:
        processes = [subprocess.Popen([*command, str(rank)]) for rank in range(system.launched)]
        if [process for process in processes if process.wait()]:
            raise SystemExit(f"{system.name} has failed")
    files = [*Path(folder).glob("result-*")]
    peaks, seconds = zip(*(map(float, file.read_text().split()) for file in files), strict=True)
    for file in files:
        file.unlink()
    return system.name, f"{max(peaks) / 2**20:,.0f} MiB", f"{max(seconds):.1f} s"


def main() -> None:
    options, where = pages.parse(pages.make_parser(__doc__)), machine()
    from transformers import AutoModelForCausalLM, GPT2Config, GPT2LMHeadModel  # noqa: PLC0415

    with TemporaryDirectory(prefix="stretto-memory-") as folder:
        if options.quick:
            GPT2LMHeadModel(GPT2Config(n_layer=1, n_embd=12)).save_pretrained(folder)
        else:
            AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2").save_pretrained(folder)
        rows = tuple(measure(system, folder) for system in SYSTEMS)
    headers = "system", "peak memory of a process", "CPU time of a process for a step"
    section = Section(title="Peak memory", headers=headers, cells=rows)
    about = f"distilgpt2, {STEPS} steps of 2 x 32 tokens, float32, AdamW, one thread per process."
    pages.write(options.folder, "memory", "Memory with sharding", about, [section], where)


if __name__ == "__main__":
    if sys.argv[1:2] == ["train"]:
        torch.set_num_threads(1)
        train(SYSTEMS[int(sys.argv[2])], sys.argv[3], int(sys.argv[4]))
    else:
        pages.run(main)
