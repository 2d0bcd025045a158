"""`make versions` covers what pyproject.toml offers, and no text advises an install from a package index."""

from __future__ import annotations

import importlib
import re
from pathlib import Path
from types import ModuleType

import pytest

ROOT = Path(__file__).parents[2]


@pytest.fixture
def versions(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(ROOT / ".ci")
    return importlib.import_module("versions")


def test_every_extra_with_a_lower_bound_is_tested(versions: ModuleType) -> None:
    bounded = {name for name, requirements in versions.EXTRAS.items() if any(">=" in one for one in requirements)}
    assert bounded == set(versions.TESTS_OF_EXTRAS | versions.PROOFS_OF_EXTRAS)


def test_the_tests_that_it_names_exist(versions: ModuleType) -> None:
    named = *versions.TESTS_OF_PYTORCH, *versions.TESTS_OF_EXTRAS.values(), *versions.PROOFS_OF_EXTRAS.values()
    named += versions.TESTS_OF_NEWEST_FRAMEWORKS
    for name in " ".join((*named, versions.PROOF_OF_PIPELINES.partition("[")[0])).split():
        path, _, test = name.partition("::")
        assert f"def {test}" in (ROOT / path).read_text(encoding="utf-8"), name


def test_the_page_lists_every_environment(versions: ModuleType) -> None:
    page = (ROOT / "docs" / "versions.md").read_text(encoding="utf-8")
    for name, environment in versions.ENVIRONMENTS.items():
        (row,) = re.findall(rf"^\| `{name}` .*", page, re.M)
        assert all(version in row for version in re.findall(r"\d[\d.]+", " ".join(environment.conda))), row
    assert all(f"`{name}`" in page for name in versions.NAMES)


def test_no_text_advises_to_install_stretto_by_its_name() -> None:
    """That would find nothing, or a stranger's package."""
    files = [*ROOT.glob("*.md")]
    for folder in ("benchmarks", "docs", "examples", "stretto"):
        files += [path for path in (ROOT / folder).rglob("*") if path.suffix in (".py", ".md")]
    advice = re.compile(r"stretto\[|pip install ['\"]?stretto(?![-\w])")
    assert not [path for path in files if path.name != "CHANGELOG.md" and advice.search(path.read_text("utf-8"))]
