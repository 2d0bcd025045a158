"""Run the tests that the changes since a commit can affect: ``make affected``.

A change affects its package of Stretto, and the packages in higher layers that import it. It affects the tests that
name one of these, directly or through a helper, an example or a benchmark. The text of a test counts, and not only its
imports, because tests also start scripts and commands.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
from collections.abc import Collection
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
SETTINGS = {"Makefile", "constraints.txt", "pyproject.toml", "stretto/__init__.py"}
"""These affect every test."""
FEATURES = {"stretto.autotune", "stretto.parallel", "stretto.parameter_server", "stretto.streams"}
"""An agent loads these from higher layers; see stretto/core/features.py."""
PACKAGE = r"stretto\.(?:hooks\.shared|\w+)"
"""All layers import hooks.shared, but few import the other hooks. So it counts as a package of its own."""
ALWAYS = ("tests/docs/", "tests/core/test_decoding.py")
"""These tests search whole folders, so any change can affect them."""
NO_TESTS_COLLECTED = 5


def name_of(path: Path) -> str:
    """Return the name by which others use a file: its package in Stretto, or else the name of its module or folder."""
    if path.parts[0] == "stretto":
        package = re.match(PACKAGE, ".".join(path.parts).replace("__main__", "cli"))
        return package[0] if package else str(path)
    if path.parts[0] != "tests":
        return Path(path.parts[0]).stem.lstrip(".").partition(".")[0]
    if path.name == "conftest.py":
        return str(path)
    return path.parent.name if path.stem.startswith("__") else path.stem


def names_changed_by(path: Path) -> set[str]:
    """Tests often find data and scripts through their folder, so a change to these counts for the folders too."""
    is_data = path.parts[0] == "tests" and (path.suffix not in (".py", ".cpp") or "scripts" in path.parts)
    folders = path.parents[:-2] if is_data else ()
    return {name_of(path), *(folder.name for folder in folders), *(f"{folder}/conftest.py" for folder in folders)}


def names_used_by(path: Path, text: str) -> set[str]:
    text = re.sub(r'(?:\A|(?<=\n)) *""".*?"""|(""".*?""")', r"\1", text, flags=re.DOTALL)  # (without docstrings)
    if path == Path("tests/conftest.py"):  # (what a fixture imports matters only to the tests that ask for it)
        return set(re.findall(r"\w+", " ".join(re.findall(r"^from support.*", text, re.MULTILINE))))
    imports = " ".join(re.findall(r"^\s*(?:from \S+ )?import (?:\([^)]*\)|.*)", text, re.MULTILINE))
    names = {f"stretto.{name}" for line in re.findall(r"from stretto import (.*)", text) for name in line.split(", ")}
    if path.parts[0] == "stretto":
        implied = {"stretto.agent": FEATURES, "stretto.hooks": {"stretto.hooks.shared"}}
        return names | set(re.findall(PACKAGE, imports)) | implied.get(name_of(path), set())
    if re.search(r"import stretto\b(?!\.)|from stretto import", text):
        names.add("stretto.agent")
    if re.search(r"""["']stretto["' ]|-m stretto\b""", text):
        names.add("stretto.cli")
    if "forked_agents" in text:
        names |= {"forked", "processes"}
    if path.parts[0] == "tests":
        names |= {f"{folder}/conftest.py" for folder in path.parents}
        names |= set(re.findall(r"""(?<=["'/])\.?(\w+)(?=\.(?:py|md|sh|yml)\b|/)""", text))
        names |= set(re.findall(r"""(?:/ |with_name\()["']\.?(\w+)""", text))
        names |= set(re.findall(r"\w+", re.sub(r"from stretto\S* import (\([^)]*\)|\w+(, \w+)*)", "", imports)))
    return names | set(re.findall(PACKAGE, text))


def find_affected(changed: Collection[str], root: Path = ROOT) -> list[Path]:
    """Return the test files that a change to these files can affect. All paths are relative to ``root``."""
    folders = "stretto", "tests", "examples", "benchmarks"
    files = sorted(file.relative_to(root) for folder in folders for file in (root / folder).rglob("[!.]*.py"))
    tests = [file for file in files if file.parts[0] == "tests" and file.name.startswith("test_")]
    if SETTINGS.intersection(changed):
        return tests
    uses = {file: names_used_by(file, (root / file).read_text(encoding="utf-8")) for file in files}
    names = {name for file in changed for name in names_changed_by(Path(file))}
    while more := {name_of(file) for file, used in uses.items() if used & names} - names:
        names |= more
    certain = {*changed, *(str(file) for file in tests if changed and str(file).startswith(ALWAYS))}
    return [file for file in tests if str(file) in certain or names & {*uses[file], f"stretto.{file.parts[1]}"}]


def find_changes(since: str) -> set[str]:
    """Return the files that have changed since this branch left ``since``, whether they are committed or not."""
    changes = set()
    for words in (
        ("diff", "-z", "--name-only", "--no-renames", "--merge-base", since),
        ("ls-files", "-z", "-o", "--exclude-standard"),
    ):
        git = subprocess.run(["git", *words], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
        if git.returncode:
            sys.exit(f"git cannot list the changes since {since}; name another commit with: make affected SINCE=COMMIT")
        changes.update(git.stdout.split("\0")[:-1])
    return changes


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("since", help="the commit to compare with")
    parser.add_argument("pytest", nargs=argparse.REMAINDER, help="the command for the tests; by default, list them")
    options = parser.parse_args()
    changes = find_changes(options.since)
    tests = find_affected(changes)
    print(f"files changed since {options.since}: {len(changes)}; test files affected: {len(tests)}", file=sys.stderr)
    on_devices = [file for file in tests if file.parts[1] == "devices"]  # (these need a process of their own)
    others = [file for file in tests if file not in on_devices]
    command = options.pytest or ["printf", r"%s\n"]
    codes = {subprocess.call([*command, *files], cwd=ROOT) for files in (others, on_devices) if files}
    return bool(codes - {0, NO_TESTS_COLLECTED})


if __name__ == "__main__":
    sys.exit(main())
