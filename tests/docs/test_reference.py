"""docs/reference/ has every public name, command, option, environment variable and error, and is up to date."""

from __future__ import annotations

import argparse
import importlib
import re
from pathlib import Path
from types import ModuleType

import click
import pytest

from stretto import cli, errors
from stretto.core.registry import _parts, names
from stretto.launch import torchrun

ROOT = Path(__file__).parents[2]
pytestmark = pytest.mark.xdist_group("reference")  # (one worker parses the source)


def page(name: str) -> str:
    return (ROOT / "docs" / "reference" / f"{name}.md").read_text(encoding="utf-8")


@pytest.fixture
def generator(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    pytest.importorskip("griffe", reason="pip install griffelib")
    monkeypatch.syspath_prepend(ROOT / "docs")
    return importlib.import_module("generate_reference")


@pytest.mark.slow
def test_the_committed_pages_are_the_generated_ones(generator: ModuleType) -> None:
    generated = generator.generate()
    outdated = [name for name, text in generated.items() if page(name.removesuffix(".md")) != text]
    assert not outdated, "run: make reference"
    assert {path.name for path in generator.REFERENCE.iterdir()} == {*generated, "environment-variables.md"}


@pytest.mark.slow
def test_every_public_name_has_an_entry_with_a_description(generator: ModuleType) -> None:
    """The names come from the imported modules, where that needs no optional package, and not from the generator."""
    text = "".join(page(one.name) for one in generator.PAGES)
    entries = re.findall(r"^### `.*`\n\n```python\n(?:class |async )?([\w.]+)[^`]*```\n\n(.)", text, re.M)
    described = {path.rpartition(".")[2] for path, start in entries if start != "#"}
    for module in {module for one in generator.PAGES for module in one.modules}:
        public = generator.WITHOUT_ALL.get(module) or importlib.import_module(module).__all__
        assert not set(public) - described, f"{module}: add docstrings, and run: make reference"


@pytest.mark.parametrize(
    ("module", "kinds", "name"),
    [
        ("strategies", "strategy schedule outer", "strategies"),
        ("autotune", "auto policy", "strategies"),
        ("codecs", "codec", "codecs"),
        ("collectives.topologies", "topology", "topologies"),
        ("collectives.graphs", "graph", "topologies"),
        ("federated", "federated aggregation noise", "federated"),
    ],
)
def test_every_part_with_a_text_form_has_an_entry(module: str, kinds: str, name: str) -> None:
    importlib.import_module(f"stretto.{module}")
    for kind in kinds.split():
        own = [one for one in names(kind) if _parts[one][kind].make.__module__.startswith("stretto.")]  # (not a test's)
        assert own and not [one for one in own if f"### `{one}`" not in page(name)]


def check_command(path: str, command: click.Command) -> None:
    (section,) = re.findall(rf"^#+ `{path}`\n(.*?)(?=^#|\Z)", page("commands"), re.M | re.S)
    for option in command.params:
        if isinstance(option, click.Option) and not option.hidden:
            assert option.help and re.search(rf"^\* `[^`]*{option.opts[-1]}\b", section, re.M), (path, option.name)
    for name, inner in getattr(command, "commands", {}).items():
        if not inner.hidden:
            check_command(f"{path} {name}", inner)


def test_every_command_and_option_has_an_entry() -> None:
    for name in cli.COMMANDS:
        check_command(f"stretto {name}", cli.stretto.get_command(click.Context(cli.stretto), name))
    section = page("commands").partition("## `stretto torchrun`")[2].partition("\n#")[0]
    assert all(f"`{one.option_strings[0]}" in section for one in torchrun.add_own_options(argparse.ArgumentParser()))


def test_the_environment_variables_are_those_of_the_source() -> None:
    variable = re.compile(r"\bSTRETTO_[A-Z_]*[A-Z]\b")
    source = "".join(path.read_text(encoding="utf-8") for path in Path(errors.__file__).parent.rglob("*.py"))
    assert set(variable.findall(page("environment-variables"))) == set(variable.findall(source))


def test_every_error_has_its_exit_code_and_a_description() -> None:
    for name, error in vars(errors).items():
        if isinstance(error, type) and issubclass(error, errors.StrettoError):
            assert re.search(rf"^\| \[`{name}`\].*\| {error.exit_code} \|$", page("errors"), re.M), name
            assert re.search(rf"^## `{name}`\n\n[^#]", page("errors"), re.M), name
