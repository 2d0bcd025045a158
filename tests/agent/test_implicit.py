"""All guesses about the script are in one package, and a script that joins with ``explicit=True`` runs none."""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
import torch
from support import processes
from torch import nn

import stretto
from stretto.agent import Agent, implicit
from stretto.errors import UsageError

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
    """Collect the functions of the package that other code calls."""
    called = set()

    def is_inside(frame):
        return frame.f_code.co_filename.startswith(str(IMPLICIT))

    def profile(frame, event, _):
        if event == "call" and is_inside(frame) and not is_inside(frame.f_back):
            called.add(frame.f_code.co_qualname)

    before = sys.getprofile()
    sys.setprofile(profile)
    try:
        yield called
    finally:
        sys.setprofile(before)


def prepare(agent, strategy="allreduce"):
    model, loader = nn.Linear(1, 1), agent.shard(torch.ones(24, 1), 2)
    model, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), 0.1), strategy=strategy)

    def train(x):
        model(x).sum().backward()
        optimizer.step()
        optimizer.zero_grad()

    return train, loader


def join_alone(checkpoint="", explicit=True):
    return stretto.join(explicit=explicit, environ={"STRETTO_CHECKPOINT": str(checkpoint)} if checkpoint else {})


def invite_guesses(agent, strategy, epochs):
    """Train, evaluate, leave a loop early, and pass through the epochs that a checkpoint has."""
    train, loader = prepare(agent, strategy)
    for _ in range(epochs):
        for x in loader:
            train(x)
        with torch.no_grad():
            list(loader)
    for x in agent.shard(torch.ones(4, 1), 1):
        train(x)
        break
    agent.synchronize()


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["allreduce", "diloco(2)"])
def test_an_explicit_script_runs_no_guess_and_resumes_like_another(strategy: str, tmp_path: Path) -> None:
    def run(explicit):
        found = []
        with guesses() as called:
            for _ in range(2):
                torch.manual_seed(0)
                with join_alone(tmp_path / str(explicit), explicit) as agent:
                    invite_guesses(agent, strategy, 2)
                found.append((agent.steps, agent.digest()))
        return found, called

    (results, called), (expected, guessed) = run(explicit=True), run(explicit=False)
    assert called == set() and results == expected
    assert guessed >= {"LeftLoop.__init__", "Peeks.draw", "find_epoch_variable", "is_called_by_update_bn"}


@pytest.mark.network
@pytest.mark.parametrize("explicit", [True, False])
def test_only_agents_that_guess_search_the_heap(explicit: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    def script(agent):
        torch.manual_seed(agent.rank)
        with guesses() as called, agent:
            invite_guesses(agent, "diloco(3)", 1)
        return agent.digest(), sorted(called)

    monkeypatch.setattr(processes, "join", partial(stretto.join, explicit=explicit))
    (digest, first), (other_digest, second) = processes.agents(2, script)
    assert digest == other_digest
    assert first == second == [] if explicit else {"UnpreparedFollowers._before_step", "copies_follow"} <= {*first}


@pytest.mark.parametrize("call", ["epochs", "set_epoch", ""])
def test_naming_the_epoch_replaces_the_search_for_a_variable(call: str) -> None:
    with guesses() as called, Agent() as agent:
        train, loader = prepare(agent)
        for _ in agent.epochs(1) if call == "epochs" else range(1):
            if call == "set_epoch":
                loader.set_epoch(0)
            train(next(iter(loader)))
    assert ("find_epoch_variable" in called) == (not call)


def test_with_replaces_the_look_at_the_last_line() -> None:
    with guesses() as in_block, Agent():
        pass
    with guesses() as at_exit:
        Agent()._departure.at_exit()
    assert "RunningScript.has_returned" in at_exit - in_block


# Where a script would need a repair, an explicit one gets an error.


def test_an_explicit_script_needs_a_with_block() -> None:
    agent = join_alone()
    with pytest.raises(UsageError, match=r"write `with stretto.join\(explicit=True\) as agent:`"):
        prepare(agent)
    agent.leave()


def test_an_explicit_script_cannot_split_its_model() -> None:
    with pytest.raises(UsageError, match="leave explicit or replica out"):
        stretto.join(explicit=True, replica="tensor=2", environ={})


def test_an_explicit_script_cannot_replace_its_optimizer() -> None:
    model = nn.Linear(1, 1)
    with join_alone() as agent, pytest.raises(UsageError, match="add_param_group"):
        agent.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
        torch.optim.Adam(model.parameters()).step()


def test_an_explicit_script_may_have_an_optimizer_for_other_layers() -> None:
    model = nn.Linear(1, 1)
    with join_alone() as agent:
        agent.prepare(model, torch.optim.SGD([model.weight], 0.1))
        before = model.bias.item()
        model(torch.ones(1)).sum().backward()
        torch.optim.SGD([model.bias], 1.0).step()
    assert model.bias.item() == pytest.approx(before - 1)


def test_an_explicit_script_needs_a_loader_only_for_checkpoints(tmp_path: Path) -> None:
    def make_step(checkpoint, *, has_loader=False):
        model = nn.Linear(1, 1)
        with join_alone(checkpoint) as agent:
            _, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
            loader = agent.shard(torch.ones(2, 1)) if has_loader else None
            optimizer.step()
        return agent.steps, loader

    assert make_step("")[0] == make_step(tmp_path / "a", has_loader=True)[0] == 1
    with pytest.raises(UsageError, match=r"take the batches from agent.shard\(\)"):
        make_step(tmp_path / "b")


def test_an_explicit_script_is_told_if_it_reads_the_steps_too_early(tmp_path: Path, capsys) -> None:
    for _ in range(2):
        with join_alone(tmp_path) as agent:
            train, loader = prepare(agent)
            assert agent.steps == 0
            for x in loader:
                train(x)
    assert capsys.readouterr().err.count("call agent.resume()") == 1


@pytest.mark.network
def test_an_explicit_script_may_keep_gradients_but_no_views(monkeypatch: pytest.MonkeyPatch) -> None:
    def script(agent):
        model, kept = nn.Linear(1, 1), []
        with agent:
            agent.prepare(model)
            for x in range(4):
                model.zero_grad()
                model(torch.tensor([float(x)])).sum().backward()
                kept.append(model.weight.grad.clone() if x % 2 else model.weight.grad)
            assert [gradient.item() for gradient in kept] == [0, 1, 2, 3]
            kept.append(model.weight.grad.view(-1))
            model.zero_grad()
            model(torch.ones(1)).sum().backward()

    monkeypatch.setattr(processes, "join", partial(stretto.join, explicit=True))
    with pytest.raises(UsageError, match=r"keep p.grad.clone\(\)"):
        processes.agents(2, script, min_agents=1)
