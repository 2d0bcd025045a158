"""The messages of ``stretto join`` speak of machines and invitations, and advise only options that it has."""

import ast
import re
from pathlib import Path

import pytest

import stretto
from stretto.cli.join import join
from stretto.launch.wording import speak_of_machines, without_echoes

ROOT = Path(stretto.__file__).parent
OWN = ["cli/join.py", "joined/**/*.py", "hooks/**/*.py", "launch/hosts/admission.py", "launch/hosts/notices.py"]
REWORDED = ["membership/*.py", "transport/handshake.py", "launch/supervisor.py", "launch/agent_process.py"]


def texts(node):
    """Yield the strings of several words, apart from docstrings."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(part.value if isinstance(part, ast.Constant) else "0" for part in node.values)
    elif isinstance(node, ast.Constant):
        yield from [node.value] if isinstance(node.value, str) and " " in node.value else []
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from texts(child)


@pytest.mark.parametrize("pattern", OWN + REWORDED)
def test_messages_name_only_what_stretto_join_has(pattern):
    messages = [f"stretto: {text}" for path in ROOT.glob(pattern) for text in texts(ast.parse(path.read_text()))]
    assert messages
    said = "\n".join(map(speak_of_machines, messages) if pattern in REWORDED else messages)
    options = {name for parameter in join.params for name in parameter.opts} | {"--help"}
    assert not set(re.findall(r"--[a-z][a-z_-]+", said)) - options
    assert not re.findall(r".*(?:\bagents?\b|(?<!\.)prepare\(\)|STRETTO_SECRET).*", said)


@pytest.mark.parametrize("line", ["0| agent 3 won", "stretto: changed since the run began: agent.py, agents/a.py"])
def test_the_words_of_the_user_stay(line):
    assert speak_of_machines(line) == line


def test_what_every_machine_says_is_shown_once():
    shown, texts = [], ["stretto: Dividing loader 1", "epoch 1", "stretto: this script trains alone"]
    lines = [f"{machine}| {text}" for text in texts for machine in (1, 0)]
    show = without_echoes(lambda line, _: shown.append(line))
    for line in lines:
        show(line, True)
    assert shown == [lines[0], *lines[2:]]
