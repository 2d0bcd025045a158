"""The launcher and the machine process do no needless work before the command starts."""

import subprocess
import sys

import pytest

from stretto.hooks.settings import ALLREDUCE_BY_BITS
from stretto.joined.strategy_option import _parse

LAUNCHER = """
import sys
from stretto.cli import join
join.run_imitated = lambda *_: "torch" in sys.modules
join._begin_event_log = lambda _: {}
join.join(["--local=2", *sys.argv[1:], "--", "sh"])
"""
MACHINE = """
import gc, runpy, sys
from stretto.launch import process_groups
seen = []
gc.callbacks.append(lambda *_: seen.append("torch" in sys.modules))
process_groups.adopt_orphans = lambda _: sys.exit(print(any(seen), gc.isenabled()))
runpy.run_module("stretto.joined.machine", run_name="__main__")
"""


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--strategy=auto"], ["--strategy=allreduce", "--share=1,1"]])
def test_the_launcher_does_not_import_torch(options):
    subprocess.run([sys.executable, "-c", LAUNCHER, *options], check=True)


@pytest.mark.parametrize("text", ALLREDUCE_BY_BITS.values())
def test_parsing_would_not_change_a_known_strategy(text):
    assert _parse(text) == text


@pytest.mark.slow
def test_the_machine_process_collects_garbage_only_after_its_imports():
    assert subprocess.check_output([sys.executable, "-c", MACHINE, '{"command": []}'], text=True) == "False True\n"
