"""Measures an exchange of a model on a GPU. Without a GPU, it counts on the stand-in and forecasts the time.

    python -m benchmarks.large_models.devices        without a GPU it needs g++

Two agents exchange matrices of 2,048 by 2,048 over tcp, with ``diloco(codec=int4)``. Each matrix is a piece, as in
a large model. Writes results/devices.md.
"""

from __future__ import annotations

import os
import statistics
import time
from collections import Counter
from collections.abc import Callable
from importlib import import_module
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from benchmarks import pages
from benchmarks.large_models import communicators
from stretto.agent.prepare import synchronizers
from stretto.core.devices import device_name
from stretto.experiments.benchmarks.processes import BenchmarkGroup, run_group
from stretto.experiments.benchmarks.tables import Section, machine, number
from stretto.strategies.isotropic_outer import Isotropic
from stretto.training.local import transfers
from stretto.training.local.device_arithmetic import DeviceArithmetic

CASES: Final = (("nesterov", "float32"), ("adaptive", "float32"), ("adaptive", "bfloat16"), ("isotropic", "float32"))
SECONDS: Final = {
    "kernels": 10e-6,
    "waits": 20e-6,
    "pinned bytes": 1 / 25e9,
    "pageable bytes": 1 / 8e9,
    "device bytes": 1 / 1.3e12,
    "float32 flops": 1 / 15e12,
    "float64 flops": 1 / 8e12,
}
"""The assumed time of each thing that is counted: about that of an A100 with PCIe 4."""
TRAINING_STEP_SECONDS: Final = 6e9 * 8192 / 150e12
"""Of a billion parameters: 6 operations for each parameter and token, 8,192 tokens, and 150 TFLOP/s in bfloat16."""


class Work(TorchDispatchMode):
    """Counts the bytes that operators read and write on the device, and the operations of matrix products."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.counts = Counter[str]()

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result, name = op(*args, **(kwargs or {})), op.overloadpacket.__name__
        if not op.is_view and "empty" not in name:
            tensors = [x for x in tree_leaves((args, result)) if isinstance(x, Tensor) and not x.is_cpu]
            self.counts["device bytes"] += sum(x.nbytes for x in tensors)
            if name.rstrip("_").endswith("mm") and not result.is_cpu:
                flops = 2 * result.numel() * args[-2].shape[-1]
                self.counts["float64 flops" if result.dtype == torch.float64 else "float32 flops"] += flops
        return result


def count(function: Callable[[], object]) -> dict[str, float]:
    with import_module("tests.support.standin").count() as counts, Work() as work:
        function()
    return {
        **work.counts,
        "kernels": counts.calls["kernel"] + counts.calls["to_host"] + counts.calls["to_device"],
        "waits": counts.calls["wait"],
        "pinned bytes": counts.bytes["to_host"] + counts.bytes["to_device"] - counts.bytes["pageable"],
        "pageable bytes": counts.bytes["pageable"],
    }


def count_isotropic_step(side: int) -> dict[str, float]:
    """Count the outer step of one matrix, whose mean and momentum are on the device."""
    outer, mean = Isotropic(), torch.randn(side**2).to("standin")
    state = outer.state_from_momentum(mean)
    return count(lambda: outer.update(mean, state, parameters=[mean.view(side, side)]))


def measure(group: BenchmarkGroup, exchange: Callable[[], None]) -> float:
    torch.accelerator.synchronize()
    group.barrier()
    begin = time.perf_counter()
    exchange()
    torch.accelerator.synchronize()
    return time.perf_counter() - begin


def run_process(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    agent, side = group.agent("devices", "tcp"), options["side"]
    torch.accelerator.set_device_index(group.rank % torch.accelerator.device_count())
    like = {"device": torch.accelerator.current_accelerator(), "dtype": getattr(torch, options["dtype"])}
    model = nn.ParameterList(torch.zeros(side, side, **like) for _ in range(options["matrices"]))
    optimizer = torch.optim.SGD(model.parameters())
    vars(synchronizers)["MIN_ROUND_BYTES"], vars(transfers)["_ROUNDS"] = 1, options["matrices"]
    agent.prepare(model, optimizer, strategy=f"diloco(1, outer={options['outer']}, codec=int4)")
    torch.manual_seed(group.rank)

    def train() -> Callable[[], None]:
        """Change the weights, and return a step that does nothing but the exchange."""
        for p in model:
            p.detach().add_(torch.randn_like(p))
        assert agent.loop.edits is not None
        agent.loop.edits.record()
        return optimizer.step

    for _ in range(2):
        train()()
    if options["counts"]:
        group.report(count(train()))
    else:
        choose, seconds = DeviceArithmetic.choose, {"GPU": list[float](), "CPU": list[float]()}
        for place in [*seconds] * 5:
            DeviceArithmetic.choose = choose if place == "GPU" else lambda *_: torch.device("cpu")  # type: ignore[method-assign]
            seconds[place].append(measure(group, train()))
        name = device_name(model[0].device)
        group.report({"name": name} | {place: statistics.median(found) for place, found in seconds.items()})
    agent.leave()


def scale(counts: dict[str, float], numel: int) -> dict[str, float]:
    """Return the counts for a billion parameters."""
    return {key: counts.get(key, 0) * 1e9 / numel for key in SECONDS}


def device_seconds(counts: dict[str, float]) -> float:
    return sum(counts[key] * seconds for key, seconds in SECONDS.items())


def forecast(found: dict[str, dict[str, float]], side: int, matrices: int) -> list[Section]:
    """Return the counts for a billion parameters, and the times that follow from them."""
    scaled = {case: scale(one, matrices * side**2) for case, one in found.items()}
    cpu_seconds = {dtype: communicators.measure(2, 1, dtype, side).cpu_seconds for dtype in ("float32", "bfloat16")}
    times = []
    for (case, one), (_, dtype) in zip(scaled.items(), CASES, strict=True):
        parts = device_seconds(one), cpu_seconds[dtype]
        times.append((case, *map(number, (*parts, sum(parts), 7 * sum(parts)))))
    scaled["the isotropic step alone"] = alone = scale(count_isotropic_step(side), side**2)
    counts = (
        (case, *(number(x / (1e9 if " " in key else 1)) for key, x in one.items())) for case, one in scaled.items()
    )
    return [
        Section(
            title="Counts",
            about=f"One exchange of {matrices * side**2 / 1e6:.0f} M parameters on the stand-in, scaled to a billion.",
            headers=("outer, dtype", *(f"{key}, 10⁹" if " " in key else key for key in SECONDS)),
            cells=tuple(counts),
        ),
        Section(
            title="Forecast",
            about="Seconds of an exchange without the network. The time of the device is not measured: it assumes "
            f"{', '.join(f'{1 / seconds:.2g} {key}' for key, seconds in SECONDS.items())} in a second, one after the "
            "other. The CPU time of the communicator is measured, as in `communicators.md`. The sum ignores that the "
            f"two overlap. The isotropic step alone takes {device_seconds(alone):.2f} s for 1 B. That is "
            f"{device_seconds(alone) / TRAINING_STEP_SECONDS:.1f} training steps of {TRAINING_STEP_SECONDS:.2f} s.",
            headers=("outer, dtype", "device, 1 B", "communicator, 1 B", "sum, 1 B", "sum, 7 B"),
            cells=tuple(times),
        ),
    ]


def describe_times(found: dict[str, dict[str, Any]], numel: int) -> list[Section]:
    cells = tuple(
        (case, one["name"], *(number(one[x] * 1e9 / numel) for x in ("GPU", "CPU"))) for case, one in found.items()
    )
    about = f"Seconds of an exchange of {numel / 1e6:.0f} M parameters, scaled to a billion. Medians of five."
    headers = ("outer, dtype", "device", "computed on the GPU", "computed on the CPU")
    return [Section(title="Times", about=about, headers=headers, cells=cells)]


def main() -> None:
    options, where = pages.parse(pages.make_parser(__doc__)), machine()
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"  # (the driver must not start before the forks)
    counts = not torch.accelerator.device_count()
    if counts:
        import_module("tests.support.standin")
    torch.optim.SGD([torch.zeros(1)])  # (its imports take seconds, and the processes are forked from this one)
    side, matrices, found = 256 if options.quick else 2048, 4 if counts else 32, {}
    for outer, dtype in CASES:
        settings = {"side": side, "matrices": matrices, "outer": outer, "dtype": dtype, "counts": counts}
        (found[f"{outer}, {dtype}"],) = run_group(2, run_process, settings, runs=("devices",))
    sections = forecast(found, side, matrices) if counts else describe_times(found, matrices * side**2)
    pages.write(options.folder, "devices", "An exchange of a model on a device", "", sections, where)


if __name__ == "__main__":
    pages.run(main)
