"""Describes the messages between machines. Run it to record those of a protocol that is not released yet.

It finds each type that the source decodes or gathers, all types inside these, and each ``struct.Struct``. It does not
see untyped dictionaries, the bytes of tensors, or a field that changes only its meaning.
"""

from __future__ import annotations

import ast
import importlib
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, TypeAliasType

import msgspec
from msgspec import inspect

from stretto.transport import handshake

ROOT = Path(__file__).parents[2]
PACKAGE = Path(handshake.__file__).parents[1]
"""It may be an installed wheel."""
RECORD = Path(__file__).with_name("protocol.txt")
TYPE_ARGUMENT = {"decode_json": 1, "decode_msgpack": 1, "_decode": -1, "Decoder": 0, "gather": 2, "ask": 2}
"""The functions that read a message, and the place of the argument that is its type."""
OTHER_PACKAGES = {"cli", "experiments", "federated", "monitoring", "simulation", "workloads"}
"""These read files, or have a protocol of their own."""
LOCAL_TYPES = {"_LastRun", "_Record", "CoordinatorOptions", "StartResult"}
"""Names in the source. Their values never leave a machine."""


def today() -> set[str]:
    """Return a line for each message and each field. No line names a module."""
    lines = {f"protocol {handshake.VERSION}"}
    for path in PACKAGE.rglob("*.py"):
        if path.relative_to(PACKAGE).parts[0] not in OTHER_PACKAGES:
            for kind in _find_messages(path):
                lines |= {f"bytes {kind}"} if isinstance(kind, str) else describe(kind)
    return lines


def describe(kind: Any) -> set[str]:
    lines: set[str] = set()
    message = _spell(inspect.type_info(kind), lines, set())
    return lines | {f"message {message}"}


def is_released(number: int) -> bool:
    """Return whether the compatibility page has a commit or tag with this protocol, or with a later one."""
    page = (ROOT / "docs/compatibility.md").read_text(encoding="utf-8")
    return number <= max(map(int, re.findall(r"^\| \d[^|]*\| `[^|]*\| \d+ \| (\d+) \|", page, re.M)))


def record() -> None:
    if is_released(handshake.VERSION):
        sys.exit(f"protocol {handshake.VERSION} is released; first raise VERSION in stretto/transport/handshake.py")
    RECORD.write_text("".join(f"{line}\n" for line in sorted(today())), encoding="utf-8")


def _find_messages(path: Path) -> Iterator[Any]:
    source = path.read_text(encoding="utf-8")
    yield from re.findall(r'struct\.Struct\("([<>!][^"]*)"', source)  # (the native byte order is for the kernel)
    if not any(f"{name}(" in source for name in TYPE_ARGUMENT):
        return
    for text in set(_type_arguments(source)) - LOCAL_TYPES:
        module = importlib.import_module(".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts))
        try:
            kind = eval(text, vars(module))
        except NameError:  # (a local variable)
            continue
        if isinstance(kind, type | TypeAliasType) or hasattr(kind, "__args__"):
            yield kind


def _type_arguments(source: str) -> Iterator[str]:
    for call in ast.walk(ast.parse(source)):
        if isinstance(call, ast.Call):
            place = TYPE_ARGUMENT.get(getattr(call.func, "attr", getattr(call.func, "id", "")))
            if place is not None:
                yield from (text for text in map(ast.unparse, call.args[place:][:1]) if "(" not in text)


def _spell(kind: Any, lines: set[str], seen: set[type]) -> str:
    """Return the name of a type, and add the lines of the classes in it."""
    if hasattr(kind, "fields"):
        if kind.cls not in seen:
            _add_class(kind, lines, seen)
        return kind.cls.__name__
    if isinstance(kind, inspect.EnumType):
        return repr(sorted(member.value for member in kind.cls))
    if isinstance(kind, inspect.LiteralType):
        return repr(list(kind.values))
    if isinstance(kind, inspect.UnionType):
        return " | ".join(sorted(_spell(one, lines, seen) for one in kind.types))
    parts = getattr(kind, "item_types", msgspec.structs.astuple(kind))
    inner = ", ".join(_spell(part, lines, seen) for part in parts if isinstance(part, inspect.Type))
    return type(kind).__name__.removesuffix("Type") + (inner and f"[{inner}]")


def _add_class(kind: Any, lines: set[str], seen: set[type]) -> None:
    seen.add(kind.cls)
    name = kind.cls.__name__
    is_array = getattr(kind, "array_like", isinstance(kind, inspect.NamedTupleType))
    if getattr(kind, "tag", None) is not None:
        lines.add(f"tag {name}: {kind.tag_field} = {kind.tag}")
    for place, field in enumerate(kind.fields):
        is_plain = isinstance(field.default, int | float | str | bytes | tuple | None)
        default = "" if field.required else f" = {field.default!r}" if is_plain else " = …"
        where = f"{name}[{place}]" if is_array else name
        lines.add(f"field {where}.{field.encode_name}: {_spell(field.type, lines, seen)}{default}")


if __name__ == "__main__":
    record()
