"""The accelerator of ``tests/devices``: the stand-in, or with ``TEST_DEVICE=gpu`` the machine's own.

The process of pytest only forks. If it used the device or called ``backward()``, its children could not.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch

from support.separate_process import run_in_fork

IS_REAL = os.environ.get("TEST_DEVICE") == "gpu"
if IS_REAL:
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"  # (else is_available() starts the driver, before the forks)
    if not torch.accelerator.device_count():
        pytest.exit("TEST_DEVICE=gpu, and this PyTorch sees no GPU", returncode=1)
else:
    import support.standin  # noqa: F401

# After a fork, PyTorch replaces its thread pool at the next use. The threads of several devices would race for that.
os.register_at_fork(after_in_child=lambda: torch.set_num_threads(torch.get_num_threads()))

CPU, DEVICE, COUNT = "cpu", str(torch.accelerator.current_accelerator()), torch.accelerator.device_count()
PYTHONPATH = os.pathsep.join(map(str, Path(__file__).parents[1:3]))
"""Lets a script import ``support``, and the ``stretto`` of this clone."""
standin_only = pytest.mark.skipif(IS_REAL, reason="it needs the counters or the exact arithmetic of the stand-in")
several_devices = pytest.mark.skipif(COUNT < 2, reason="it needs two GPUs")


def in_fork(test: Callable[..., None]) -> Callable[..., None]:
    """Run the test in a process of its own, which may use the device."""

    @functools.wraps(test)
    def forked(**arguments: Any) -> None:
        run_in_fork(lambda: test(**arguments))

    return forked


def assert_like_cpu(found: Sequence[float], on_cpu: Sequence[float]) -> None:
    """The stand-in gives the same bits. A GPU rounds differently, and a codec may then choose another value."""
    assert found == (pytest.approx(on_cpu, abs=0.02) if IS_REAL else on_cpu)
