"""The messages of ``stretto join`` speak of machines and invitations, and advise only options that it has."""

import ast
import re
import shlex
import sys
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

import stretto
from stretto.cli.attach import attach
from stretto.cli.join import join
from stretto.core import user_messages as kinds
from stretto.core.optional_packages import install_command
from stretto.core.words import Words
from stretto.hooks.settings import Options
from stretto.joined.protocol.reporting.first_lines import describe_factor
from stretto.joined.protocol.run_state import RunConfig

ROOT = Path(stretto.__file__).parent
OWN = ["cli/join.py", "joined/**/*.py", "hooks/**/*.py", "launch/hosts/admission.py", "launch/hosts/notices.py"]
NEVER_SAID = r"^--[a-z-]+=|^printf |with --checkpoint so that it can resume|With --link"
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


@pytest.mark.parametrize("pattern", OWN)
def test_messages_name_only_what_stretto_join_has(pattern):
    messages = [f"stretto: {text}" for path in ROOT.glob(pattern) for text in texts(ast.parse(path.read_text()))]
    assert messages
    said = "\n".join(messages)
    assert not foreign_options(said)
    assert not re.findall(r".*(?:\bagents?\b|(?<!\.)prepare\(\)|STRETTO_SECRET).*", said)


def test_the_short_help_fits_on_one_screen_and_names_only_real_options():
    text = CliRunner().invoke(join, ["-h"]).output
    assert "--backup" in text and not foreign_options(text)
    assert len(text.splitlines()) < 24 and max(map(len, text.splitlines())) <= 80


def test_messages_use_the_words_of_the_field():
    said = (text for pattern in OWN for path in ROOT.glob(pattern) for text in texts(ast.parse(path.read_text())))
    assert not [
        text for text in said if re.search(r"\b(rounded|rounding|averaging|[Aa] training\b(?! (loss|that)))", text)
    ]


def test_the_advice_to_install_a_package_names_the_python_that_lacks_it():
    words = shlex.split(install_command("s3fs>=2024.6"))
    assert sys.executable in words and "s3fs>=2024.6" in words


def test_every_kind_of_message_has_a_sentence_for_stretto_join():
    messages = [
        kinds.WaitingToStart(0, False, (1, 2), "a:1"),
        kinds.TrainingWaits((1,), kinds.Votes(1, 3, 2, 1), attempts=((1, "no answer"),)),
        kinds.TrainingWaits((1, 2), needs_model=True),
        kinds.ModelLost((0, 1)),
        kinds.MinorityContinues(1, is_allowed=True),
        kinds.LeftEarly((0,), (1, 2), were_stopped=False),
        kinds.Slow(1, "the others wait for it"),
        kinds.CannotConnect(0, 1, "no answer"),
        kinds.RemovedFromRun(1, "agent 1 was lost"),
        kinds.JoinedLate(7),
        *(kind("a sentence") for kind in (kinds.Detail, kinds.CommonWarning, kinds.HostWarning)),
    ]
    assert set(map(type, messages)) == set(kinds.UserMessage.__subclasses__())
    assert [kinds.decode(msgspec.json.encode(one).decode()) for one in messages] == messages
    said = "\n".join(one.describe(Words(is_joined=True, hosts={0: "a", 1: "b"}, own_host="a")) for one in messages)
    assert "agent" not in said and not foreign_options(said)


@pytest.mark.parametrize(("shares", "factor"), [((1, 1, 1), "1.51"), ((3, 1), "1.11"), ((1,) * 9, "2.18")])
def test_the_factor_of_the_learning_rate_is_stated(shares, factor):
    config = RunConfig(options=Options(), machines=len(shares), shares=shares)
    assert f"get {factor} times" in describe_factor(config, makes_fewer_steps=True)
