"""The hooks run in the Python of the script, which may have nothing but PyTorch."""

import ast
import math
import sys
from pathlib import Path

from stretto import hooks
from stretto.hooks.encoding import decode, encode
from stretto.hooks.messages.data import Measure, Probe
from stretto.hooks.settings import Options, Settings

HOOKS = Path(hooks.__file__).parent


def imported_packages(file):
    for node in ast.walk(ast.parse(file.read_text(), feature_version=(3, 10))):
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and not node.level:
            yield node.module.partition(".")[0]


def test_the_hooks_import_only_the_standard_library_and_pytorch():
    allowed = {"torch", *sys.stdlib_module_names}
    others = {(file.name, name) for file in HOOKS.rglob("*.py") for name in set(imported_packages(file)) - allowed}
    assert others == {("optional_numpy.py", "numpy")}


def test_a_message_arrives_as_it_was_sent():
    probe = Probe({3: {"dict": Measure("é", [math.nan, -math.inf, 0.1])}})
    settings = Settings(machine=0, machines=2, options=Options(seed=2**63 + 1), address="", shares=(1, 2))
    for message in (probe, settings):
        assert repr(decode(encode(message))) == repr(message)
