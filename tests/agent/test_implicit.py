"""All guesses about the script are in one package, and a script that uses the explicit calls runs none of them."""

from __future__ import annotations

import ast
import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch
from torch import nn

import stretto
from stretto.agent import Agent, implicit
from stretto.checkpoint import Keep
from stretto.checkpoint.saver import Saver

PACKAGE, IMPLICIT = Path(stretto.__file__).parent, Path(implicit.__file__).parent
CORE = "agent training strategies communicator launch membership monitoring collectives codecs transport data"
CORE += " checkpoint core autotune streams parameter_server rl"
INSPECTIONS = {
    *("_getframe", "_current_frames", "currentframe", "getouterframes", "getsource", "f_back", "f_locals", "f_code"),
    *("f_globals", "f_lasti", "gi_frame", "tb_frame", "extract_stack", "format_stack", "walk_stack", "settrace"),
    *("setprofile", "dis", "linecache", "co_code", "co_names", "get_objects", "get_referrers", "get_referents"),
}


def inspects(path: Path) -> bool:
    source = path.read_text()
    if not any(word in source for word in INSPECTIONS - {"dis"} | {"import dis", "from dis ", "inspect"}):
        return False
    nodes = list(ast.walk(ast.parse(source)))
    names = {getattr(node, field, None) for node in nodes for field in ("attr", "name", "module")}
    return not INSPECTIONS.isdisjoint(names) or "inspect.stack" in source


def test_no_other_module_of_the_core_reads_frames_bytecode_or_the_heap() -> None:
    found = {path for package in CORE.split() for path in (PACKAGE / package).rglob("*.py") if inspects(path)}
    assert IMPLICIT / "heap.py" in found
    assert {path for path in found if path.parent != IMPLICIT} == {
        PACKAGE / "core" / "frameworks.py"  # (it checks the classes of frameworks when an integration is imported)
    }


@contextmanager
def guesses() -> Iterator[set[str]]:
    """Collect the functions of the package that other code calls.

    Each agent creates a ``RunningScript``, which keeps a frame. Only ``has_returned`` reads that frame.
    """
    called = set()

    def is_inside(frame):
        return frame.f_code.co_filename.startswith(str(IMPLICIT))

    def profile(frame, event, _):
        if event == "call" and is_inside(frame) and not is_inside(frame.f_back):
            called.update({frame.f_code.co_qualname} - {"RunningScript.__init__"})

    before = sys.getprofile()
    sys.setprofile(profile)
    try:
        yield called
    finally:
        sys.setprofile(before)


def prepare(agent, strategy="allreduce"):
    model, loader = nn.Linear(1, 1), agent.shard(torch.ones(4, 1), 2)
    model, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), 0.1), strategy=strategy)

    def train(x):
        model(x).sum().backward()
        optimizer.step()
        optimizer.zero_grad()

    return train, loader


@pytest.mark.parametrize("strategy", ["allreduce", "diloco(2)"])
def test_an_explicit_script_runs_no_guess_also_when_it_is_resumed(strategy: str, tmp_path: Path) -> None:
    def run(epochs):
        with guesses() as called, Agent(saver=Saver(str(tmp_path), 1e-9, Keep(), print)) as agent:
            train, loader = prepare(agent, strategy)
            for _ in agent.epochs(epochs):
                for x in loader:
                    train(x)
        return agent.steps, called

    assert run(2) == (4, set())
    assert run(3) == (6, set())


def test_set_epoch_replaces_the_search_for_a_variable() -> None:
    with guesses() as called, Agent() as agent:
        train, loader = prepare(agent)
        loader.set_epoch(0)
        for x in loader:
            train(x)
    assert called == set()


def test_an_implicit_script_runs_the_guesses_that_it_needs() -> None:
    with guesses() as called:
        agent = Agent()
        train, loader = prepare(agent)
        for x in loader:
            train(x)
        agent._departure.at_exit()
    assert called == {"RunningScript.has_returned", "find_epoch_variable"}


def test_no_call_replaces_the_guesses_after_break_and_in_an_evaluation() -> None:
    with guesses() as called, Agent() as agent:
        train, loader = prepare(agent)
        for _ in agent.epochs(1):
            for x in loader:
                train(x)
                break
        with torch.no_grad():
            list(loader)
    assert called == {"LeftLoop.__init__", "is_called_by_update_bn"}


SCRIPT = """
import json, sys
from pathlib import Path
import torch, stretto, stretto.agent.implicit

called, folder = set(), str(Path(stretto.agent.implicit.__file__).parent)
def profile(frame, event, _):
    if event == "call" and frame.f_code.co_filename.startswith(folder):
        if not frame.f_back.f_code.co_filename.startswith(folder):
            called.update({frame.f_code.co_qualname} - {"RunningScript.__init__"})

torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
sys.setprofile(profile)
with stretto.join() as agent:
    loader = agent.shard(torch.rand(24, 1), batch_size=2)
    agent.prepare(model, optimizer, strategy=sys.argv[1])
    for epoch in agent.epochs(2):
        for x in loader:
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        agent.mean(1.0)
Path(f"{agent.label}.json").write_text(json.dumps([agent.steps, sorted(called)]))
"""


@pytest.mark.proof
@pytest.mark.network
@pytest.mark.parametrize(("strategy", "on_first"), [("allreduce", []), ("diloco(3)", ["find_lookalikes"])])
def test_explicit_agents_run_no_guess_but_the_search_for_unprepared_copies(
    strategy: str, on_first: list[str], tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "stretto", "run", "--agents", "2", "--checkpoint", "saved", "train.py", strategy]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=300)
    first, second = (json.loads((tmp_path / f"{label}.json").read_text()) for label in range(2))
    assert first == [12, on_first] and second == [12, []]
