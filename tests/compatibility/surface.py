"""The public surface of Stretto as lines of text: names, arguments with their defaults, text forms, commands, options.

``released.txt`` has the lines of all releases, and ``added.txt`` has the other lines of today's surface.

    python tests/compatibility/surface.py    rewrites added.txt
"""

from __future__ import annotations

import argparse
import importlib
import inspect
import warnings
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

import stretto
from stretto import cli
from stretto.core.registry import _aliases, _parts
from stretto.errors import StrettoError
from stretto.launch import torchrun

RELEASED, ADDED = (Path(__file__).with_name(name) for name in ("released.txt", "added.txt"))
KINDS_FOR_USERS = "aggregation auto codec federated graph noise outer policy schedule strategy topology"
MISSING = object()


def read(path: Path) -> set[str]:
    return set(path.read_text(encoding="utf-8").splitlines())


def today(released: set[str]) -> set[str]:
    """Return the lines of the released names that still exist, of new names beside them, and of all commands."""
    named = {line.split()[1] for line in released if line.startswith("name ")}
    documented = {tuple(line.split()[1:]) for line in released if line.startswith("documented ")}
    new = {(module, name) for module, name in _neighbors(documented) if f"{module}.{name}" not in named}
    lines = {*_commands("stretto", cli.stretto), *_torchrun_options()}
    lines |= {line for path in named for line in _named(path)}
    lines |= {line for module, name in documented | new for line in _documented(module, name)}
    return lines | set(_texts(line for line in released if line.startswith("text ")))


def _neighbors(documented: set[tuple[str, ...]]) -> Iterator[tuple[str, str]]:
    """Yield all that these modules export, and the public methods of classes that have a documented method."""
    for module in {module for module, _ in documented}:
        yield from ((module, name) for name in getattr(_find(module), "__all__", ()))
    for module, owner in {(module, name.partition(".")[0]) for module, name in documented if "." in name}:
        for name, member in inspect.getmembers(_find(f"{module}.{owner}")):
            is_own = str(getattr(getattr(member, "fget", member), "__module__", "")).startswith("stretto")
            if is_own and not name.startswith("_"):
                yield module, f"{owner}.{name}"


def _find(path: str) -> Any:
    """Return what has this dotted name. An attribute goes before a module of the same name."""
    parent, _, name = path.rpartition(".")
    with warnings.catch_warnings(), suppress(ImportError):
        warnings.simplefilter("ignore", DeprecationWarning)  # (of modules that have moved)
        found = getattr(_find(parent), name, MISSING) if parent else MISSING
        return importlib.import_module(path) if found is MISSING else found
    return MISSING


def _named(path: str) -> Iterator[str]:
    if (thing := _find(f"stretto.agent.{path}" if path.startswith("Agent.") else path)) is not MISSING:
        yield f"name {path}"
        yield from _arguments(path, thing)


def _documented(module: str, name: str) -> Iterator[str]:
    if (thing := _find(f"{module}.{name}")) is not MISSING:
        yield f"documented {module} {name}"
        if not module.startswith("stretto.integrations"):  # (their arguments follow their frameworks)
            yield from _arguments(f"{module}:{name}", thing)


def _arguments(where: str, thing: Any) -> Iterator[str]:
    try:
        parameters = inspect.signature(thing).parameters.values()
    except (TypeError, ValueError):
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
