"""The machine process uses the library through one interface."""

import ast
from pathlib import Path

import pytest

import stretto

JOINED = Path(stretto.__file__).parent / "joined"


def reaches_agent(source):
    nodes = list(ast.walk(ast.parse(source)))
    imported = [
        f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name
        for node in nodes
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
    ]
    attributes = [node for node in nodes if isinstance(node, ast.Attribute)]
    library = ("stretto.agent.", "stretto.training.", "stretto.communicator.", "stretto.Agent.", "stretto.join.")
    return any(f"{name}.".startswith(library) for name in imported) or any(
        node.attr in ("_agent", "_loop", "loop") for node in attributes
    )


def test_only_the_adapter_reaches_into_the_agent():
    found = [path for path in JOINED.rglob("*.py") if reaches_agent(path.read_text())]
    assert found == [JOINED / "machine" / "adapter.py"]


@pytest.mark.parametrize(
    "planted",
    [
        "from stretto import Agent",
        "import stretto.agent.join",
        "from stretto.training.peers import Peers",
        "self._collectives._agent.members",
        "self._exchange._loop.local_steps",
    ],
)
def test_another_way_to_the_agent_is_found(planted):
    assert reaches_agent(planted)
