"""The messages of ``stretto join`` speak of machines and invitations, and advise only options that it has."""

import ast
import re
from pathlib import Path

import pytest

import stretto
from stretto.cli.attach import attach
from stretto.cli.join import join
from stretto.hooks.settings import Options
from stretto.joined.protocol.reporting.first_lines import describe_factor
from stretto.joined.protocol.run_state import RunConfig
from stretto.launch.wording import briefly, speak_of_machines

ROOT = Path(stretto.__file__).parent
OWN = ["cli/join.py", "joined/**/*.py", "hooks/**/*.py", "launch/hosts/admission.py", "launch/hosts/notices.py"]
REWORDED = ["membership/*.py", "transport/handshake.py", "launch/supervisor.py", "launch/agent_process.py"]
NEVER_SAID = r"^--[a-z-]+=|with --checkpoint so that it can resume|With --link"
"""Arguments of other programs, and messages that only ``stretto run`` reaches."""


def texts(node):
    """Yield the strings of several words, apart from docstrings."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(part.value if isinstance(part, ast.Constant) else "0" for part in node.values)
        yield from (text for part in node.values if isinstance(part.value, ast.IfExp) for text in texts(part))
    elif isinstance(node, ast.Constant):
        yield from [node.value] if isinstance(node.value, str) and " " in node.value else []
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from texts(child)


def foreign_options(text):
    options = {name for parameter in (*join.params, *attach.params) for name in parameter.opts} | {"--help"}
    return set(re.findall(r"--[a-z][a-z_-]+", text)) - options


def test_messages_about_hosts_advise_only_options_of_stretto_join():
    messages = [text for path in ROOT.glob("launch/hosts/*.py") for text in texts(ast.parse(path.read_text()))]
    assert messages
    assert not [text for text in messages if foreign_options(text) and not re.search(NEVER_SAID, text)]


@pytest.mark.parametrize("pattern", OWN + REWORDED)
def test_messages_name_only_what_stretto_join_has(pattern):
    messages = [f"stretto: {text}" for path in ROOT.glob(pattern) for text in texts(ast.parse(path.read_text()))]
    assert messages
    said = "\n".join(map(speak_of_machines, messages) if pattern in REWORDED else messages)
    assert not foreign_options(said)
    assert not re.findall(r".*(?:\bagents?\b|(?<!\.)prepare\(\)|STRETTO_SECRET).*", said)


@pytest.mark.parametrize(
    "text",
    ["agent.py, agents/a.py", "agent", "(agent)", "/my agent 2", "train --model agent --min-agents 2", "agent 1.py"],
)
def test_the_words_of_the_user_stay(text):
    assert speak_of_machines(f"stretto: agent 1 failed: {text}") == f"stretto: machine 1 failed: {text}"
    assert speak_of_machines(f"0| result: agent 3 won {text}") == f"0| result: agent 3 won {text}"


@pytest.mark.parametrize(("shares", "factor"), [((1, 1, 1), "1.73"), ((3, 1), "1.15"), ((1,) * 9, "2.83")])
def test_the_factor_of_the_learning_rate_is_stated(shares, factor):
    config = RunConfig(options=Options(), machines=len(shares), shares=shares)
    assert f"get {factor} times" in describe_factor(config, makes_fewer_steps=True)


def test_what_every_machine_says_is_shown_once():
    shown, texts = [], ["stretto: it saw this machine's share", "epoch 1", "stretto: this script trains alone"]
    lines = [f"{machine}| {text}" for text in texts for machine in (1, 0)]
    show = briefly(lambda line, _: shown.append(line))
    for line in lines:
        show(line, True)
    assert shown == [lines[0], *lines[2:]]
