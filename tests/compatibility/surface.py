"""The public surface of Stretto as lines of text: names, arguments with their defaults, text forms, commands, options.

The names are those of docs/reference. ``released.txt`` has the lines of the last release, and ``added.txt`` has the
other lines of today's surface.

    python tests/compatibility/surface.py    rewrites added.txt
"""

from __future__ import annotations

import argparse
import importlib
import inspect
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import click

import stretto
from stretto import cli
from stretto.core.registry import _aliases, _parts
from stretto.errors import StrettoError
from stretto.launch import torchrun

RELEASED, ADDED = (Path(__file__).with_name(name) for name in ("released.txt", "added.txt"))
REFERENCE = Path(__file__).parents[2] / "docs" / "reference"
KINDS_FOR_USERS = "aggregation auto codec federated graph noise outer policy schedule strategy topology"
MISSING = object()


def read(path: Path) -> set[str]:
    return set(path.read_text(encoding="utf-8").splitlines())


def today(released: set[str]) -> set[str]:
    """Return the lines of what the reference shows and the code has, and of the released texts that still parse."""
    lines = {*_commands("stretto", cli.stretto), *_torchrun_options()}
    lines |= {line for module, name in _names() for line in _documented(module, name)}
    return lines | set(_texts(line for line in released if line.startswith("text ")))


def _names() -> Iterator[tuple[str, str]]:
    """Yield the module and the name of each public function, class, method and exception."""
    yield from (("stretto", name) for name in stretto.__all__)
    errors = (REFERENCE / "errors.md").read_text(encoding="utf-8")
    yield from (("stretto.errors", name) for name in re.findall(r"^## `(\w+)`", errors, re.M))
    for page in REFERENCE.glob("*.md"):
        for entry in re.split(r"^### ", page.read_text(encoding="utf-8"), flags=re.M):
            if found := re.match(r"`\w+`\n\n```python\n(?:class |async )?(stretto[\w.]*)\.(\w+)", entry):
                module, name = found.groups()
                yield module, name
                yield from ((module, f"{name}.{member}") for member in re.findall(r"^#### `\w+\.(\w+)`", entry, re.M))


def _documented(module: str, name: str) -> Iterator[str]:
    thing: Any = importlib.import_module(module)
    for part in name.split("."):
        is_field = part in getattr(thing, "__annotations__", ())
        thing = getattr(thing, part, None if is_field else MISSING)
    if thing is not MISSING:
        yield f"documented {module} {name}"
        if not module.startswith("stretto.integrations"):  # (their arguments follow their frameworks)
            yield from _arguments(f"{module}:{name}", thing)


def _arguments(where: str, thing: Any) -> Iterator[str]:
    try:
        parameters = inspect.signature(thing).parameters.values()
    except TypeError, ValueError:
        return
    for place, p in enumerate(parameters):
        is_plain = isinstance(p.default, int | float | str | None)
        default = "" if p.default is p.empty else f" = {p.default if is_plain else '…'}"
        kinds = {p.KEYWORD_ONLY: "keyword", p.VAR_POSITIONAL: "any", p.VAR_KEYWORD: "any"}
        if p.name not in ("self", "cls"):
            yield f"argument {where}({p.name}{default}) {kinds.get(p.kind, f'place {place}')}"


def _texts(released: Iterable[str]) -> Iterator[str]:
    """Yield the texts that parse: released ones, each part by its name, and with each plain default."""
    lines = {*released, *(f"text {kind} {name}" for name, kind in _aliases)}
    for name, kinds in _parts.items():
        for kind, part in kinds.items():
            if kind in KINDS_FOR_USERS.split() and part.make.__module__.startswith("stretto."):  # (not a test's)
                plain = [p for p in part.signature.parameters.values() if isinstance(p.default, int | float | None)]
                lines |= {
                    f"text {kind} {name}",
                    *(f"text {kind} {name}({p.name}={str(p.default).lower()})" for p in plain),
                }
    for line in lines:
        _, kind, text = line.split(" ", 2)
        try:
            stretto.parse(text, kind)
        except StrettoError:
            continue
        yield line


def _commands(path: str, command: click.Command) -> Iterator[str]:
    for option in (option for p in command.params for option in (*p.opts, *p.secondary_opts)):
        yield f"option {path} {option}" if option.startswith("-") else f"argument of command {path} {option}"
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield f"command {path} {name}"
            yield from _commands(f"{path} {name}", command.get_command(context, name))


def _torchrun_options() -> Iterator[str]:
    for action in torchrun.add_own_options(argparse.ArgumentParser()):
        yield from (f"option stretto torchrun {option}" for option in action.option_strings)


if __name__ == "__main__":
    added = today(read(RELEASED)) - read(RELEASED)
    ADDED.write_text("".join(f"{line}\n" for line in sorted(added)), encoding="utf-8")
