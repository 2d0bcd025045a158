"""Settings for all tests: one thread, fixed seeds, hypothesis profiles."""

from __future__ import annotations

import atexit
import gc
import multiprocessing
import os
import signal
import sys
from collections.abc import Iterator

import hypothesis
import pytest
import torch
from hypothesis.internal.conjecture import providers
from support import capabilities, huge_pages, sampling

hypothesis.settings.register_profile("quick", max_examples=6, deadline=None, derandomize=True, database=None)
hypothesis.settings.register_profile("proofs", max_examples=200, deadline=None, derandomize=True, database=None)
hypothesis.settings.register_profile("fuzz", max_examples=20_000, deadline=None, database=None)
# Hypothesis also tries numbers that it finds in the source of all imported modules. To parse them takes seconds in each
# worker of a fresh clone, and examples would depend on what a worker has imported.
providers._get_local_constants = lambda: providers._local_constants
# A shell that starts this in the background has Ctrl-C ignored, and so would all processes that tests start.
signal.signal(signal.SIGINT, signal.default_int_handler)
if not torch.cuda.is_available():
    # Else each torch.manual_seed() keeps a stack trace in case a GPU is used later. That takes 2 ms.
    torch.cuda.manual_seed_all = torch.xpu.manual_seed_all = lambda seed: None
# Since Python 3.14 each worker of a DataLoader would import PyTorch anew, and could not get a test's local classes.
multiprocessing.set_start_method("fork", force=True)
gc.disable()  # until all tests are collected: nothing is released before
gc.set_threshold(20_000)  # (with 700, imports and forks collect garbage all the time)
atexit.register(gc.unfreeze)  # (Triton would report frozen objects as leaks, below the results of pytest)
gc.unfreeze = lambda: None  # (the simulator would undo _freeze_objects(), which takes a second to repeat)

hypothesis.settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "quick"))


@pytest.fixture(autouse=True, scope="session")
def _one_thread() -> None:
    torch.set_num_threads(1)


@pytest.fixture(autouse=True, scope="session")
def _no_flight_recorder() -> None:
    """Keep this process out of PyTorch's flight recorder. Its forks would inherit its rank, and warn of their own."""
    c10d, tests = torch.distributed.distributed_c10d, os.getpid()
    if attach := getattr(c10d, "_maybe_attach_flight_recorder", None):
        c10d._maybe_attach_flight_recorder = lambda *args: None if os.getpid() == tests else attach(*args)


@pytest.fixture(autouse=True)
def _seeded() -> None:
    torch.manual_seed(0)


@pytest.fixture(autouse=True)
def _own_accelerate_state() -> Iterator[None]:
    """Accelerate keeps the precision and the ranks of the first ``Accelerator`` for all others, also in forks."""
    yield
    if state := sys.modules.get("accelerate.state"):
        state.GradientState._reset_state()
        state.AcceleratorState._reset_state(reset_partial_state=True)


@pytest.fixture
def hangups() -> Iterator[None]:
    """Let SIGHUP reach the programs that a test starts. Under ``nohup`` they would inherit that it is ignored."""
    before = signal.signal(signal.SIGHUP, lambda *_: None)
    yield
    signal.signal(signal.SIGHUP, before)


@pytest.fixture(scope="session")
def opacus() -> None:
    """Import Opacus. That takes seconds, so its tests share one worker through the group ``privacy``."""
    pytest.importorskip("opacus", reason="pip install opacus")


@pytest.fixture
def forked_agents(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the launcher fork agents from this process, so that they need not import PyTorch again."""
    from support import forked, processes

    processes.warm_up()
    monkeypatch.setattr("stretto.launch.process_groups.CleanupProcess.start", forked.start)


@pytest.fixture(autouse=True, scope="session")
def _own_state(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Keep event logs of runs in tests out of the user's folder."""
    os.environ["XDG_STATE_HOME"] = str(tmp_path_factory.mktemp("state"))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Choose the cases of sampled tests, run long tests first, and shuffle the proofs.

    Tests of a module that share a fixture run in the same worker, so that it is set up once.
    """
    if "support.standin" in sys.modules and any("devices" not in item.path.parts[-2:] for item in items):
        raise pytest.UsageError("only tests/devices may import support.devices: it breaks the forks of other tests")
    sampling.mark_proofs(items)
    capabilities.mark_smoke_tests(items)
    for item in items:
        fixtures = item._fixtureinfo.name2fixturedefs.values()  # type: ignore[attr-defined]
        grouped = item.get_closest_marker("xdist_group")
        if not grouped and any(definitions[-1].scope == "module" for definitions in fixtures):
            item.add_marker(pytest.mark.xdist_group(item.nodeid.partition("::")[0]))
    items.sort(key=lambda item: item.get_closest_marker("slow") is None)
    items[:] = sampling.order_proofs(items)


def pytest_collection_finish() -> None:
    if "support.standin" not in sys.modules and not torch.cuda.is_available():
        # After torch.compile, a first backward pass would start threads for fake GPUs, and no fork could make one.
        torch.ones((), requires_grad=True).backward()
    _freeze_objects()
    gc.enable()


def _freeze_objects() -> None:
    """Hide existing objects from garbage collection, here and in all forks.

    ``prepare()`` looks at all other objects to find copies of the model. With those of PyTorch that takes longer than a
    simulated run.
    """
    gc.collect()
    gc.freeze()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    """Keep tests and forks fast while the memory of this process grows."""
    _freeze_objects()
    huge_pages.renew_if_worthwhile()
