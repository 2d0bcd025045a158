"""Registry of named parts, and the parser of their text form.

``parse("diloco(every=64, codec=int4)", "strategy")`` and ``str(value)`` are inverse.

A part (a topology, codec, strategy, policy, …) is registered by decorating its frozen dataclass, or the function that
creates it, with ``@register("ring", kind="topology")``. The signature determines the canonical text: positional
parameters are printed by position, keyword-only ones as ``name=value``, and default values are omitted.

Parts of different kinds may have the same name: ``ring`` is a topology and a graph. In an argument, the name refers to
the kind that the parameter is named after, or else to the kind of the enclosing part. So a part that is passed to such
a parameter needs no keyword: ``allreduce(ring)`` is ``allreduce(topology=ring)``.

    text   = name | name "(" arg {"," arg} ")" | text "+" text
    arg    = [ident "="] value
    value  = text | number | "true" | "false" | "none" | quoted string | "{" key ":" value {"," key ":" value} "}"
    key    = name | quoted string

``a + b`` calls what was registered with :func:`register_sum` for their kind. A dict becomes a tuple of pairs.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice
from typing import Any

from stretto.core.features import load_parts
from stretto.errors import UnknownName, UsageError

MAX_LENGTH = 4096
MAX_DEPTH = 16
_TEXTBOOK_STRATEGIES = {
    "allreduce|sync(hronous)?(sgd)?": "allreduce",
    "ringallreduce": "allreduce(ring)",
    "treeallreduce": "allreduce(tree)",
    "async(hronous)?(sgd)?|hogwild": "asp",
    "ps|param(eter)?servers?": "bsp (synchronous), ssp(4) (bounded staleness) or asp (asynchronous)",
    "fedavg|localsgd": "local_sgd(8), which averages the weights every 8 steps",
    "bandit": "auto(bandit)",
}
"""What to write instead, by a pattern for the letters of a name."""


@dataclass(frozen=True, slots=True)
class _Part:
    name: str
    kind: str
    make: Callable[..., Any]
    signature: inspect.Signature

    def kind_of_argument(self, parameter: str | int) -> str:
        """The kind of part that a parameter (name or position) takes."""
        if isinstance(parameter, int):
            parameter = next(islice(self.signature.parameters, parameter, None), self.kind)
        return parameter if any(parameter in by_kind for by_kind in _parts.values()) else self.kind

    def keyword_for(self, name: str) -> str | None:
        """The keyword-only parameter for the part ``name``, if only that one is named after its kind."""
        fitting = [p for p in self.signature.parameters.values() if p.name in _parts.get(name, ())]
        return fitting[0].name if len(fitting) == 1 and fitting[0].kind is inspect.Parameter.KEYWORD_ONLY else None


type Pairs = tuple[tuple[str, Any], ...]

_parts: dict[str, dict[str, _Part]] = {}
"""Registered parts by name, then by kind."""
_sums: dict[str, Callable[[Any, Any], Any]] = {}
_by_make: dict[Callable[..., Any], _Part] = {}
_aliases: dict[tuple[str, str], tuple[_Part, dict[str, str]]] = {}
"""A part and some of its arguments, by another name and the kind."""


def register[F: Callable[..., Any]](name: str, *, kind: str) -> Callable[[F], F]:
    """Decorator that registers a class or factory under ``name``.

    The ``str()`` of its instances becomes the canonical text.
    """

    def register(make: F) -> F:
        by_kind = _parts.setdefault(name, {})
        if kind in by_kind and by_kind[kind].make.__module__ != make.__module__:
            raise ValueError(f"the {kind} {name!r} is already registered by {by_kind[kind].make}")
        part = by_kind[kind] = _Part(name, kind, make, inspect.signature(make))
        _by_make[make] = part
        if inspect.isclass(make) and "__str__" not in vars(make):
            setattr(make, "__str__", _text_of_instance)  # noqa: B010
        return make

    return register


def register_alias(name: str, make: Callable[..., Any], **arguments: str) -> None:
    """Let the text ``name`` stand for a registered ``make`` with these arguments. Canonical texts have no aliases."""
    part = _by_make[make]
    _aliases[name, part.kind] = (part, arguments)


def register_sum[F: Callable[..., Any]](kind: str) -> Callable[[F], F]:
    """Decorator that registers the factory of ``a + b`` for two parts of ``kind``.

    The ``str()`` of the result must be that text.
    """

    def register(make: F) -> F:
        _sums[kind] = make
        return make

    return register


def split(text: str) -> list[str]:
    """Split a text at commas and semicolons outside of brackets and quotes.

    >>> split("allreduce, allreduce(topology=ring, codec=int8); diloco(64)")
    ['allreduce', 'allreduce(topology=ring, codec=int8)', 'diloco(64)']
    """
    found, depth = [""], 0
    for token in re.findall(r"'(?:[^'\\]|\\.)*'|\"(?:[^\"\\]|\\.)*\"|.", text, re.DOTALL):
        depth += (token in "({") - (token in ")}")
        if token in ",;" and not depth:
            found.append("")
        else:
            found[-1] += token
    return [part.strip() for part in found if part.strip()]


def names(kind: str) -> list[str]:
    """Return the registered names of one kind, sorted."""
    load_parts(kind)
    return sorted(name for name, by_kind in _parts.items() if kind in by_kind)


def call_text(make: Callable[..., Any], arguments: dict[str, Any]) -> str:
    """Return the canonical text of calling a registered ``make`` with ``arguments`` (all of them, by name)."""
    part = _by_make[make]
    words: list[str] = []
    by_position = True
    for p in part.signature.parameters.values():
        value = arguments[p.name]
        if p.default is not inspect.Parameter.empty and value == p.default:
            by_position = False
            continue
        if p.kind is inspect.Parameter.KEYWORD_ONLY:
            by_position = False
        words.append(_literal(value) if by_position else f"{p.name}={_literal(value)}")
    return f"{part.name}({', '.join(words)})" if words else part.name


def parse(text: str, kind: str) -> Any:
    """Return the value that ``text`` describes.

    Raises:
        UnknownName: no part of that kind has this name.
        UsageError: the text is malformed, or an argument is invalid.
    """
    if len(text) > MAX_LENGTH:
        raise UsageError(f"a {kind} of {len(text)} characters is too long; the maximum is {MAX_LENGTH}")
    if kind == "strategy":
        _refuse_textbook_name(text.partition("(")[0].strip(), kind)
    reader = _Reader(text)
    value = reader.value(kind, 0)
    reader.end()
    found = _kind_of(value)
    if found != kind:
        raise UsageError(f"{text!r} is a {found or 'plain value'}, not a {kind}; {_advice(value, kind)}")
    return value


def parse_or_check(value: Any, kind: str) -> Any:
    """Return ``value``, or the parsed value if it is a string.

    Raises:
        UsageError: the value is not of this kind.
    """
    if isinstance(value, str):
        return parse(value, kind)
    if _kind_of(value) != kind:
        raise UsageError(f"{value} is not a {kind}; {_advice(value, kind)}")
    return value


def _refuse_textbook_name(name: str, kind: str) -> None:
    """Say what to write for a name from the literature. The most similar spelling is often another algorithm."""
    if kind in _parts.get(name, ()):
        return
    letters = re.sub(r"[-_ ]", "", name).lower()
    for pattern, instead in _TEXTBOOK_STRATEGIES.items():
        if re.fullmatch(pattern, letters) and name not in _names_and_aliases(kind):
            error = UnknownName(kind, name, names(kind))
            error.args = (f"no {kind} is named {name!r}; write {instead}",)
            raise error


def _names_and_aliases(kind: str) -> list[str]:
    return [*names(kind), *(alias for alias, its_kind in _aliases if its_kind == kind)]


def _advice(value: Any, kind: str) -> str:
    """Say what to write in place of a value of another kind."""
    found = _kind_of(value)
    takers = [name for name in names(kind) if found in _parts[name][kind].signature.parameters]
    known = f"known: {', '.join(names(kind))}"
    return f"write for example {takers[0]}({found}={value})" if takers else known


def _kind_of(value: Any) -> str | None:
    part = _by_make.get(type(value))
    return part.kind if part else getattr(value, "kind", None)


def _text_of_instance(self: Any) -> str:
    part = _by_make[type(self)]
    return call_text(part.make, {n: getattr(self, n) for n in part.signature.parameters})


def _literal(value: Any) -> str:
    if isinstance(value, bool) or value is None:
        return str(value).lower()
    if isinstance(value, (int, float)):
        return repr(value)
    if isinstance(value, str):
        return "'" + value.replace("\\", "\\\\").replace("'", "\\'") + "'"
    if isinstance(value, tuple):
        return "{" + ", ".join(f"{_key(key)}: {_literal(item)}" for key, item in value) + "}"
    return str(value)


def _key(key: str) -> str:
    return key if re.fullmatch(_WORD, key) else _literal(key)


_WORD = "[A-Za-z_][A-Za-z0-9_]*"
_token = re.compile(
    rf"\s*(?:(?P<number>[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?)|(?P<word>{_WORD})"
    r"|(?P<string>'(?:[^'\\]|\\.)*'|\"(?:[^\"\\]|\\.)*\")|(?P<sign>[(),=+{}:]))"
)
_words = {"true": True, "false": False, "none": None}


class _Reader:
    """Recursive-descent parser of the grammar in the module docstring."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.tokens: list[tuple[str, str]] = []
        at, end = 0, len(text.rstrip())
        while at < end:
            m = _token.match(text, at)
            if not m:
                raise UsageError(f"cannot read {text!r} at {text[at : at + 12]!r}; write name or name(argument=value)")
            self.tokens.append((str(m.lastgroup), m[m.lastgroup or 0]))
            at = m.end()
        self.at = 0

    def peek(self) -> tuple[str, str]:
        return self.tokens[self.at] if self.at < len(self.tokens) else ("end", "")

    def take(self, sign: str | None = None) -> tuple[str, str]:
        token = self.peek()
        if sign is not None and token[1] != sign:
            found = token[1] or "the end"
            raise UsageError(f"expected {sign!r} but found {found!r} in {self.text!r}")
        self.at += 1
        return token

    def end(self) -> None:
        if self.peek()[0] != "end":
            raise UsageError(f"unexpected {self.peek()[1]!r} after the end of a value in {self.text!r}")

    def value(self, kind: str, depth: int) -> Any:
        value = self.single(kind, depth)
        while self.peek()[1] == "+":
            self.take("+")
            value = self.sum(value, self.single(kind, depth))
        return value

    def sum(self, one: Any, other: Any) -> Any:
        found = _kind_of(one)
        make = _sums.get(found or "")
        if make is None or _kind_of(other) != found:
            raise UsageError(f"{_literal(one)} + {_literal(other)} cannot be added, in {self.text!r}")
        return make(one, other)

    def pairs(self, kind: str, depth: int) -> Pairs:
        found: dict[str, Any] = {}
        while self.peek()[1] != "}":
            what, token = self.take()
            if what not in ("word", "string"):
                raise UsageError(f"expected a name before ':' but found {token or 'the end'!r} in {self.text!r}")
            key = token if what == "word" else _unquoted(token)
            if key in found:
                raise UsageError(f"{key!r} is given twice in {self.text!r}")
            self.take(":")
            found[key] = self.value(kind, depth + 1)
            if self.peek()[1] != "}":
                self.take(",")
        self.take("}")
        return tuple(found.items())

    def single(self, kind: str, depth: int) -> Any:
        if depth > MAX_DEPTH:
            raise UsageError(f"{self.text[:40]!r}… is nested more than {MAX_DEPTH} deep")
        what, token = self.take()
        if what == "number":
            return float(token) if re.search(r"[.eE]", token) else int(token)
        if what == "string":
            return _unquoted(token)
        if token == "{":
            return self.pairs(kind, depth)
        if what != "word":
            raise UsageError(f"expected a name or a number but found {token or 'the end'!r} in {self.text!r}")
        if token.lower() in _words:
            return _words[token.lower()]
        return self.part(token, kind, depth)

    def part(self, name: str, kind: str, depth: int) -> Any:
        part, implied = _find(name, kind, is_argument=depth > 0)
        args: list[Any] = []
        keywords: dict[str, Any] = {}
        if self.peek()[1] == "(":
            self.take("(")
            while self.peek()[1] != ")":
                if key := self.keyword() or part.keyword_for(self.peek()[1]):
                    if key in keywords or key in implied:
                        raise UsageError(f"{name} is given {key!r} twice in {self.text!r}")
                    keywords[key] = self.value(part.kind_of_argument(key), depth + 1)
                elif keywords:
                    raise UsageError(f"in {self.text!r} an argument by position follows one by name")
                else:
                    args.append(self.value(part.kind_of_argument(len(args)), depth + 1))
                if self.peek()[1] != ")":
                    self.take(",")
            self.take(")")
        return self.make(part, args, implied | keywords)

    def keyword(self) -> str | None:
        """Take ``name=`` if that comes next, and return the name."""
        if self.at + 1 >= len(self.tokens) or self.tokens[self.at + 1][1] != "=":
            return None
        key = self.take()[1]
        self.take("=")
        return key

    def make(self, part: _Part, args: list[Any], keywords: dict[str, Any]) -> Any:
        unknown = [k for k in keywords if k not in part.signature.parameters]
        if unknown:
            raise UnknownName(f"argument of {part.name}", unknown[0], part.signature.parameters)
        try:
            return part.make(*args, **keywords)
        except TypeError as e:
            raise UsageError(f"{self.text!r}: {e}; write {_usage(part)}") from e


def _find(name: str, kind: str, *, is_argument: bool) -> tuple[_Part, dict[str, str]]:
    """Return the part that a name means, and the arguments that the name implies."""
    if kind not in _parts.get(name, ()):
        load_parts(kind)
    by_kind = _parts.get(name)
    if (name, kind) in _aliases and not (is_argument and by_kind):  # (an argument may be of any kind)
        return _aliases[name, kind]
    if by_kind is None:
        known = _names_and_aliases(kind)
        raise UnknownName("part", name, _parts) if is_argument else UnknownName(kind, name, known)
    return by_kind.get(kind) or next(iter(by_kind.values())), {}


def _usage(part: _Part) -> str:
    """Return the text of a part with all its arguments and their defaults."""
    parameters = part.signature.parameters.values()
    arguments = (f"{p.name}={'...' if p.default is p.empty else _literal(p.default)}" for p in parameters)
    return f"{part.name}({', '.join(arguments)})"


def _unquoted(token: str) -> str:
    return re.sub(r"\\(.)", r"\1", token[1:-1])
