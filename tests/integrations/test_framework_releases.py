"""If a release of a framework renames something that Stretto overrides, the import says so."""

from __future__ import annotations

import importlib
import re
import tomllib
from pathlib import Path
from types import ModuleType

import pytest

from stretto.core import frameworks
from stretto.core.frameworks import TESTED_VERSIONS, check_framework
from stretto.errors import UsageError

ROOT = Path(__file__).parents[2]
EXTENSIONS = [
    ("accelerate", "stretto.integrations.accelerate"),
    ("lightning", "stretto.integrations.lightning"),
    ("lightning", "stretto.integrations.lightning_progress"),
    ("transformers", "stretto.integrations.transformers"),
    ("stable_baselines3", "stretto.rl.sb3.actor_environments"),
]


class Loop:
    def __init__(self) -> None:
        self._count = 0

    def run(self) -> None:
        self._renamed()


def import_again(module: ModuleType) -> None:
    """Run the code of a module, and leave the imported one as it is."""
    module.__spec__.loader.exec_module(importlib.util.module_from_spec(module.__spec__))


def test_methods_and_assigned_attributes_are_found_and_a_mere_call_is_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(TESTED_VERSIONS, "pytest", ("1.0", "2.0"))
    check_framework("pytest", {Loop: "run _count"})
    with pytest.raises(UsageError) as error:
        check_framework("pytest", {Loop: "run _renamed", "pytest:_Gone": "run"})
    assert str(error.value) == (
        f"pytest {pytest.__version__} has no Loop._renamed, pytest:_Gone, which Stretto overrides or uses. Stretto "
        "was tested with pytest 1.0 to 2.0: pip install 'pytest==2.0'"
    )


@pytest.mark.slow
@pytest.mark.xdist_group("framework releases")
@pytest.mark.parametrize(("package", "name"), EXTENSIONS)
def test_every_override_is_checked(package: str, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip(package)
    module, checked = importlib.import_module(name), {}
    monkeypatch.setattr(frameworks, "check_framework", lambda _, names: checked.update(names))
    import_again(module)
    overrides = {
        (base, attribute)
        for cls in vars(module).values()
        if isinstance(cls, type) and cls.__module__ == name
        for base in cls.__bases__
        for attribute in vars(cls)
        if base.__module__.startswith(package) and hasattr(base, attribute) and not re.match("__|_abc", attribute)
    }
    assert overrides
    assert overrides <= {(cls, attribute) for cls, names in checked.items() for attribute in names.split()}


@pytest.mark.slow
@pytest.mark.xdist_group("framework releases")
def test_the_import_fails_if_transformers_has_renamed_a_method(monkeypatch: pytest.MonkeyPatch) -> None:
    transformers = pytest.importorskip("transformers")
    module = importlib.import_module("stretto.integrations.transformers")
    monkeypatch.delattr(transformers.Trainer, "_track_num_input_tokens")
    with pytest.raises(UsageError, match=r"no Trainer\._track_num_input_tokens.*tested with transformers 5"):
        import_again(module)


@pytest.mark.parametrize("package", TESTED_VERSIONS)
def test_the_versions_in_the_message_are_those_that_are_tested(package: str) -> None:
    lowest, newest = TESTED_VERSIONS[package]
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert any(f"{package}>={lowest.removesuffix('.0')}" in extra for extra in extras.values())
    assert f"{package}=={newest}" in (ROOT / "constraints.txt").read_text().replace("_", "-").split()
