"""Each part of an agent's state has one owner, and other packages use no private part of an agent."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

import stretto
from stretto.agent import Agent
from stretto.training.position import Position

PACKAGE = Path(stretto.__file__).parent
MOVES_IN_THE_DATA = {
    *("commit", "commit_future", "update_members", "set_ledger", "add_skipped", "break_off"),
    *("mark_unequal", "check_joint_step"),
    *("set_training_shard", "continues_step", "repeats_samples", "replace_shard", "on_batch_drawn", "on_batch_used"),
}
"""Members of shards and of their tracker that change the place in the data, when they are called or assigned."""


def nodes_of(*packages: str) -> Iterator[tuple[str, ast.AST]]:
    for path in sorted(path for package in packages for path in (PACKAGE / package).rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text())):
            yield str(path.relative_to(PACKAGE)), node


@pytest.mark.slow
def test_only_the_position_changes_the_place_in_the_data() -> None:
    writers = set()
    for name, node in nodes_of("agent", "training", "rl", "integrations"):
        target = node.func if isinstance(node, ast.Call) else node.targets[0] if isinstance(node, ast.Assign) else None
        if isinstance(target, ast.Attribute) and target.attr in MOVES_IN_THE_DATA:
            writers |= {name} if ast.unparse(target.value).endswith(("shard", "data")) else set()
    assert writers == {"training/position.py"}


@pytest.mark.parametrize("name", ["run_steps", "committed_steps", "world", "rank", "catching_up", "joined", "data"])
def test_the_position_is_read_only(name: str) -> None:
    with Agent() as agent, pytest.raises(AttributeError):
        setattr(Position(agent.members, 1, alone=True), name, 0)


@pytest.mark.slow
def test_no_other_package_uses_a_private_part_of_an_agent() -> None:
    with Agent() as agent:
        private = {name for name in dir(agent) if name.startswith("_") and not name.startswith("__")}
    used = [
        f"{name}: {ast.unparse(node)}"
        for name, node in nodes_of("rl", "integrations", "workloads")
        if isinstance(node, ast.Attribute) and node.attr in private and ast.unparse(node.value).endswith("agent")
    ]
    assert "_components" in private and used == []
