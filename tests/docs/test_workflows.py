"""Each test runs in some workflow, and the targets of the Makefile choose the tests that CONTRIBUTING.md says."""

import argparse
import importlib
import itertools
import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest
from _pytest.mark.expression import Expression
from support import capabilities, sampling

ROOT = Path(__file__).parents[2]
FILES = [file.relative_to(ROOT) for file in (ROOT / "tests").rglob("test_*.py")]
MARKERS = [set(some) for count in range(4) for some in itertools.combinations(("slow", "network", "smoke"), count)]


def dry_run(line):
    """Return the commands that a call of make would run."""
    command = [*shlex.split(line), "--dry-run", "PYTHON=python3"]
    return subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)


def find_selections(*lines):
    """Return the expression of markers and the test files of each call of pytest that these calls of make lead to."""
    parser = argparse.ArgumentParser()
    parser.add_argument("-m", default="not proof")
    parser.add_argument("--ignore", action="append", default=[])
    selections = []
    for call in re.findall(r"python -m pytest (?!--doctest)(.*)", "".join(map(dry_run, lines))):
        options, words = parser.parse_known_args(shlex.split(call))
        paths = [word for word in words if word.startswith("tests")] or ["tests"]
        assert all((ROOT / path).exists() for path in paths)
        ignored = {*options.ignore, "tests/devices"} - set(paths)  # (norecursedirs)
        selections.append((options.m, files_in(paths) - files_in(ignored)))
    return selections


def files_in(paths):
    return {file for file in FILES if f"{file}/".startswith(tuple(f"{path}/" for path in paths))}


def assert_each_file_runs_once(selections, markers):
    chosen = [
        files for text, files in selections if not text or Expression.compile(text).evaluate(markers.__contains__)
    ]
    assert sorted(itertools.chain(*chosen)) == sorted(FILES), markers


def test_ci_runs_each_case_once_that_is_no_proof():
    assert "- run: .ci/run\n" in (ROOT / ".github/workflows/ci.yml").read_text()
    selections = find_selections(*re.findall(r"^(?:exec )?(make .*)", (ROOT / ".ci/run").read_text(), re.MULTILINE))
    for markers in MARKERS:
        assert_each_file_runs_once(selections, markers)


def test_the_parts_of_make_proofs_run_each_proof_once():
    assert_each_file_runs_once(find_selections("make proofs"), {"proof"})


def test_the_scheduled_workflow_runs_each_case_and_new_seeds():
    workflow = pytest.importorskip("yaml").safe_load((ROOT / ".github/workflows/proofs.yml").read_text())
    assert workflow[True]["schedule"]  # (YAML reads "on" as true)
    job = workflow["jobs"]["proofs"]
    targets = job["strategy"]["matrix"]["target"]
    assert "seeds" in targets
    selections = find_selections(job["steps"][-1]["run"].replace("${{ matrix.target }}", " ".join(targets)))
    for markers in MARKERS:
        assert_each_file_runs_once(selections, markers)
        assert_each_file_runs_once(selections, markers | {"proof"})


def test_new_seeds_are_printed_with_the_command_that_repeats_them():
    commands = dry_run("make seeds")
    ((again, seed),) = re.findall(r"(make seeds SEED=(\d+))", commands)
    assert f"STRETTO_TEST_SEEDS={seed}:" in commands
    assert commands.count(f"--seed {seed} ") == dry_run("make storms").count("stretto simulate")
    assert dry_run(again) == commands != dry_run("make seeds")


def test_each_capability_has_a_test_that_is_no_proof():
    defined = {name for file in FILES for name in re.findall(r"def (test_\w+)", (ROOT / file).read_text("utf-8"))}
    proofs = {name.partition("::")[2] for name in sampling.only_proofs}
    assert not set(capabilities.TESTS.values()) - (defined - proofs)


def test_the_trial_of_the_newest_frameworks_installs_all_that_its_tests_ask_for(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / ".ci")
    versions = importlib.import_module("versions")
    text = "".join((ROOT / file).read_text("utf-8") for file in versions.TESTS_OF_NEWEST_FRAMEWORKS)
    assert set(re.findall(r'importorskip\("(\w+)', text)) <= set(versions.NEWEST_FRAMEWORKS)


PROJECT = {
    "stretto/core/base.py": '"""Used by stretto.joined."""',
    "stretto/agent/agent.py": "from stretto.core import base",
    "stretto/joined/run.py": "def run():\n    from stretto.agent import agent",
    "stretto/cli/join.py": "from stretto.joined.run import run",
    "tests/low/test_core.py": "from stretto.core import base",
    "tests/high/training.py": "import stretto",
    "tests/high/test_script.py": 'SCRIPT = Path(__file__).with_name("training.py")',
    "tests/high/test_command.py": 'run([sys.executable, "-m", "stretto", "join"])',
    "tests/high/test_fixture.py": "from test_command import join",
    "tests/pages/test_page.py": 'PAGE = ROOT / "docs" / "index.md"',
}


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ("stretto/core/base.py", "command core fixture script"),
        ("stretto/joined/deleted.py", "command fixture"),
        ("stretto/streams/feature.py", "command fixture script"),
        ("tests/high/training.py", "script"),
        ("tests/high/test_command.py", "command fixture"),
        ("tests/low/saved/run.json", "core"),
        ("tests/low/scripts/train.py", "core"),
        ("docs/index.md", "page"),
        ("tests/conftest.py", "command core fixture page script"),
        ("constraints.txt", "command core fixture page script"),
        ("LICENSE", ""),
        ("stretto/.errors.py.swp", ""),
    ],
)
def test_a_change_affects_the_tests_that_reach_it(changed, expected, tmp_path, monkeypatch):
    for name, text in PROJECT.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.syspath_prepend(ROOT / ".ci")
    found = importlib.import_module("affected").find_affected([changed], tmp_path)
    assert sorted(file.stem.removeprefix("test_") for file in found) == expected.split()


@pytest.mark.slow
def test_in_this_project_a_change_in_a_high_layer_spares_the_tests_of_low_ones(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / ".ci")
    found = set(importlib.import_module("affected").find_affected(["stretto/rl/__init__.py"]))
    assert found >= files_in(["tests/rl", "tests/docs", "tests/core/test_decoding.py"])
    assert len(found) < len(FILES) / 2
