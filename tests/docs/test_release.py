"""The version number, the changelog, the compatibility page and SECURITY.md agree with the code and its build."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

from stretto.checkpoint import manifest
from stretto.federated import messages
from stretto.transport import handshake

ROOT = Path(__file__).parents[2]


def read(name: str) -> str:
    return (ROOT / name).read_text(encoding="utf-8")


VERSION = tomllib.loads(read("pyproject.toml"))["project"]["version"]


def test_the_changelog_begins_with_this_version_and_has_one_section_for_each() -> None:
    versions = re.findall(r"^## (\S+)", read("CHANGELOG.md"), re.M)
    assert versions[0] == VERSION and len(set(versions)) == len(versions)


def test_the_wheel_is_pure_python_because_its_build_only_copies_the_package() -> None:
    settings = tomllib.loads(read("pyproject.toml"))
    assert settings["build-system"]["build-backend"] == "hatchling.build"
    build = settings["tool"]["hatch"]["build"]
    assert "hooks" not in build
    assert build["targets"]["wheel"] == {"packages": ["stretto"]}


def test_the_compatibility_page_has_the_formats_of_this_version() -> None:
    formats = f"| {manifest.FORMAT} | {handshake.VERSION} | {messages.VERSION} |"
    (row,) = (line for line in read("docs/compatibility.md").splitlines() if line.startswith(f"| {VERSION} |"))
    assert row.endswith(formats)


def test_every_protection_in_the_security_policy_names_tests_that_exist() -> None:
    rows = re.findall(r"^\| (?!protection ).*", read("SECURITY.md"), re.M)
    assert rows
    for row in rows:
        cited = re.findall(r"`(tests/\S+)`: ((?:`test_\w+`(?:, )?)+)", row)
        assert cited, row
        for path, tests in cited:
            assert all(f"def {test}(" in read(path) for test in re.findall(r"\w+", tests)), row
