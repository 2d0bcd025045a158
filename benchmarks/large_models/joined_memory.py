"""Measures the host memory that ``stretto join`` adds to a script, also while it saves and admits a replica.

    python -m benchmarks.large_models.joined_memory

Two machines all-reduce and save their run. The script of one fails, and gets the weights and the optimizer state back.
The memory is what the system cannot drop: the private pages of a machine's processes, and the pages that they share.
The page cache does not count. It takes about 18 GB.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

import psutil

from benchmarks import pages
from stretto.experiments.benchmarks.tables import Section, machine
from stretto.launch.hosts.run_folder import RUN_VARIABLE

SCRIPT: Final = """
import os, sys, time, torch
from pathlib import Path

class Model(torch.nn.Module):
    def __init__(self, tensors):
        super().__init__()
        self.weights = torch.nn.ParameterList(torch.rand(4000, 1000) for _ in range(tensors))

    def forward(self, x):
        return sum(weight[:, :8].matmul(x.T).square().mean() for weight in self.weights)

torch.manual_seed(0)
model, machine = Model(int(sys.argv[1])), sys.argv[2]
optimizer = torch.optim.SGD(model.parameters(), 1e-4, momentum=0.9, fused=True)
for step, x in enumerate(torch.utils.data.DataLoader(torch.randn(4 * int(sys.argv[3]), 8), 4), 1):
    model(x).backward()
    optimizer.step()
    optimizer.zero_grad(set_to_none=False)
    if (machine, step) == ("1", 6) and not Path("died").exists():
        Path("died").touch()
        os._exit(1)
    if machine == "0" and step == 7:  # (the other script needs time to start again)
        time.sleep(20)
"""
TENSOR_NUMEL: Final = 4_000_000
STEPS: Final = {8: 44, 100: 44, 400: 20}
"""By millions of weights."""
STRATEGIES: Final = {"4 bits": "allreduce(codec=scaled_int4)", "exact": "allreduce"}
_SAMPLE_SECONDS: Final = 0.05


def _find_memory(root: psutil.Process) -> tuple[int, dict[int, int]]:
    """Return the private bytes of a process and its descendants, and the size of each shared file by its inode."""
    private = 0
    shared: dict[int, int] = {}
    for process in (root, *root.children(recursive=True)):
        with suppress(OSError):  # (it has ended)
            found = re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())
            private += 1024 * int(found[1]) if found else 0
            for file in Path(f"/proc/{process.pid}/fd").iterdir():
                if os.readlink(file).startswith("/memfd:"):
                    shared[file.stat().st_ino] = 512 * file.stat().st_blocks
    return private, shared


def _count_bytes(roots: Sequence[psutil.Process]) -> int:
    """Return the memory of the largest process tree. Local copies open each other's files, so they split those."""
    found = [_find_memory(root) for root in roots]
    holders = Counter(inode for _, shared in found for inode in shared)
    totals = (private + sum(size // holders[inode] for inode, size in shared.items()) for private, shared in found)
    return max(totals, default=0)


def _watch(command: Sequence[str], *, is_joined: bool) -> list[int]:
    """Run the command, and return samples of the memory of the script, or of the larger machine."""
    samples = []
    with TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(SCRIPT)
        for label in (0, 1):
            Path(folder, f"stretto/hosts/run/{label}").mkdir(parents=True)
        environ = os.environ | {"OMP_NUM_THREADS": "1", "XDG_STATE_HOME": folder, RUN_VARIABLE: "run"}
        with Path(folder, "log").open("w") as log:
            running = psutil.Popen(command, cwd=folder, env=environ, stdout=log, stderr=subprocess.STDOUT)
        while running.poll() is None:
            with suppress(psutil.NoSuchProcess):
                samples.append(_count_bytes(running.children() if is_joined else [running]))
            time.sleep(_SAMPLE_SECONDS)
        said = Path(folder, "log").read_text()
        has_saved = any(Path(folder).rglob("*.safetensors"))
    if running.returncode or (is_joined and not ("has caught up" in said and has_saved)):
        sys.exit(f"the run has failed, or has neither saved nor admitted:\n{said}")
    return samples


def _measure(weights: int, names: Sequence[str]) -> list[tuple[str, ...]]:
    script = [sys.executable, "train.py", str(weights // TENSOR_NUMEL)]
    alone = max(_watch([*script, "alone", "4"], is_joined=False))
    rows = []
    for name in names:
        join = [sys.executable, "-m", "stretto", "join", "--local=2", f"--strategy={STRATEGIES[name]}", "--"]
        samples = _watch([*join, *script, "{machine}", str(STEPS[weights // 10**6])], is_joined=True)
        sizes = (alone, median(samples) - alone, max(samples) - alone)
        rows.append((f"{weights // 10**6} M", name, *(f"{size / 1e9:.2f}" for size in sizes)))
        print(rows[-1], flush=True)
    return rows


def main() -> None:
    options = pages.parse(pages.make_parser(__doc__))
    where = machine()
    sizes = {8: ["4 bits"]} if options.quick else {100: [*STRATEGIES], 400: ["4 bits"]}
    rows = [row for millions, names in sizes.items() for row in _measure(millions * 10**6, names)]
    headers = ("trained weights", "gradients", "the script alone, GB", "added, median", "added, at most")
    about = "Of the machine that has more, sampled 20 times a second. One run each."
    section = Section(title="Host memory", about=about, headers=headers, cells=tuple(rows))
    pages.write(options.folder, "joined-memory", "The memory of an all-reduce", "", [section], where)


if __name__ == "__main__":
    pages.run(main)
