"""Writes the pages in docs/reference/ from docstrings and ``--help`` texts: ``make reference``.

The pages are committed, so that they can be read in a clone. The source is parsed, not imported, so the pages do not
depend on which optional packages are installed. environment-variables.md is written by hand.
"""

from __future__ import annotations

import argparse
import inspect
import re
import textwrap
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import click
import griffe

from stretto import cli, errors
from stretto.cli import codecs, strategies
from stretto.experiments.benchmarks.tables import markdown_table
from stretto.launch import torchrun

ROOT = Path(__file__).resolve().parents[1]
REFERENCE = ROOT / "docs" / "reference"
_NOTICE = "<!-- Written by `make reference`. Change the docstrings and help texts, not this file. -->"
_WIDTH = 100
_USE_IT = "**Use it when**"
_SECTIONS = {"Args": "Arguments", "Attributes": "Attributes", "Raises": "Raises"}
"""Sections of docstrings that are lists, and their titles."""
_NOT_PUBLIC = ("stretto.agent.agent.Agent.loop",)
WITHOUT_ALL = {
    "stretto.federated.splits": ("dirichlet", "by_class", "by_quantity", "by_owner"),
    "stretto.integrations.accelerate": ("Accelerator",),
    "stretto.integrations.lightning": ("StrettoStrategy",),
    "stretto.integrations.transformers": ("Trainer",),
    "stretto.strategies.schedules": ("Every", "After", "Staggered", "SamplesOnly", "PerLayer"),
    "stretto.parameter_server.sparse_embeddings": ("rows_of",),
}
"""The public names of modules that have no ``__all__``."""
_CREATED_BY_STRETTO = ("Agent", "Client", "MessageLoader", "ShardedLoader")
"""Classes whose constructors are not for users."""
_LEADING_STRATEGIES = ("allreduce", "diloco", "streaming_diloco", "asp")
_FIRST = (*_LEADING_STRATEGIES, "join", "Agent", "Codec", "Topology", "Schedule", "OuterOptimizer")
"""What most readers of a page look for."""


@dataclass(frozen=True)
class Page:
    """A page of the Python API.

    Attributes:
        modules: the public modules that it covers. Each name is described once, on the first page that has it.
        returned: classes that users get from public functions, and do not import.
        kinds: kinds of parts that have a text form, and are listed even if no public module exports them.
        only_parts: whether to leave names without a text form to a later page.
        overview: returns the text before the first entry.
    """

    name: str
    title: str
    about: str
    modules: tuple[str, ...]
    returned: tuple[str, ...] = ()
    kinds: tuple[str, ...] = ()
    only_parts: bool = False
    overview: Callable[[], str] = str


def _strategy_overview() -> str:
    rows = sorted(strategies.rows(simulated=False), key=lambda row: row.strategy not in _LEADING_STRATEGIES)
    whole = next(row.sent_bytes for row in rows if row.strategy == "allreduce")
    cells = [(_link(row.strategy), row.use, f"{row.sent_bytes / whole:.2g}") for row in rows]
    cells.insert(len(_LEADING_STRATEGIES), (_link("auto"), "you want Stretto to measure and choose", "varies"))
    return f"""\
Pass a strategy to `agent.prepare()` as text, `strategy="diloco(every=32, codec=int4)"`, or as a value,
`stretto.diloco(32, codec=Int4())`. Commands take the text. The first five cover most needs.

{_table(("strategy", "use it when", "traffic with defaults"), cells)}

*Traffic* is the bytes that an agent sends per step, relative to `allreduce`. It is forecast for four agents on two
machines, with default arguments: most strategies then use no codec. `codec=int4` divides the traffic by about 7.5.

Several strategies share these arguments:

* `every`: the number of batches between two exchanges. A larger value sends less, and usually learns less per sample.
* `codec`: how to [compress](codecs.md) what an agent sends. `pull` compresses the weights that parameter servers send.
* `topology`, `graph`: [who sends to whom](topologies.md).
* `outer_lr`, `outer_momentum`: the settings of the outer optimizer, which applies the mean pseudo-gradient.
* `settle`: the number of batches after which agents agree on which samples are trained.

A *pseudo-gradient* is the change in an agent's weights since the last exchange. A *full synchronization* gives all
agents the same weights. In the formulas for bytes per step, `n` is the number of agents, `m` the number of agents per
machine, `S` the size of the model after the codec, `B` its uncompressed size, and `k` the number of neighbors."""


def _codec_overview() -> str:
    cells = [(_link(row.codec), row.when, row.ratio, row.unbiased, row.feedback) for row in codecs.rows()]
    return f"""\
A codec is an argument of a strategy: `"allreduce(codec=int8)"`. `a+b` applies `b` to the values that `a` keeps.

{_table(("codec", "use it when", "ratio", "unbiased", "error feedback"), cells)}

*Ratio* is the compression of a square matrix of a million float32 values. *Unbiased* means that the expected result is
the tensor itself. *Error feedback* says whether you can wrap the codec in `feedback(...)`.

Several codecs share these arguments:

* `block`: the number of elements that share one scale.
* `stochastic`: round randomly, so that the result is unbiased.
* `nonfinite`: `"raise"` raises `NonFinite` for NaN or infinity. `"pass"` decodes both as NaN."""


PAGES = (
    Page(
        "strategies",
        "Strategies",
        "every synchronization strategy, `auto`, schedules and outer optimizers",
        ("stretto.strategies", "stretto.autotune", "stretto.strategies.schedules"),
        kinds=("policy", "outer"),
        only_parts=True,
        overview=_strategy_overview,
    ),
    Page("codecs", "Codecs", "gradient compression", ("stretto.codecs",), overview=_codec_overview),
    Page(
        "training",
        "Training",
        "`join()`, the agent, and its loaders",
        ("stretto", "stretto.agent", "stretto.parameter_server.sparse_embeddings"),
        returned=(
            "stretto.data.loader.ShardedLoader",
            "stretto.data.base.ShardOptions",
        ),
    ),
    Page(
        "topologies",
        "Topologies and graphs",
        "who sends to whom in an all-reduce and in gossip",
        ("stretto.collectives.topologies", "stretto.collectives.graphs"),
    ),
    Page(
        "integrations",
        "Integrations",
        "DDP, Hugging Face, Lightning, Accelerate, and the `torch.distributed` backend",
        tuple(
            f"stretto.integrations.{name}"
            for name in ("ddp", "transformers", "lightning", "accelerate", "torch_backend")
        ),
    ),
    Page("parallel", "Split models", "tensor parallelism, pipelines and FSDP", ("stretto.parallel",)),
    Page("rl", "Reinforcement learning", "Stable-Baselines3, and parts for your own loops", ("stretto.rl",)),
    Page(
        "federated",
        "Federated learning",
        "the server, clients, their strategies, and data splits",
        ("stretto.federated", "stretto.federated.splits"),
        kinds=("aggregation", "noise"),
    ),
    Page(
        "tools",
        "Checkpoints, streams and tools",
        "reading checkpoints, message sources, forecasts, workloads, simulated and emulated networks",
        (
            "stretto.checkpoint",
            "stretto.streams",
            "stretto.autotune",
            "stretto.autotune.forecast",
            "stretto.workloads",
            "stretto.transport.simulated",
            "stretto.lab",
        ),
    ),
    Page(
        "core",
        "Core types",
        "the protocols to implement for your own codec or strategy",
        ("stretto.core",),
        overview=lambda: _fill(
            "You need this page only to extend Stretto. A [`Strategy`](training.md#strategy) is a value that combines "
            "a schedule, a codec, an exchange and an outer optimizer. A *world* is the set of agents that take part "
            "in an exchange. [Architecture](../architecture.md) says where to add a part."
        ),
    ),
)


def generate() -> dict[str, str]:
    """Returns the text of each generated page, by file name."""
    described: set[tuple[str, str]] = set()
    pages = {page.name: list(_api_page(page, described)) for page in PAGES}
    pages |= {"index": list(_index()), "commands": list(_commands()), "errors": list(_errors())}
    return {f"{name}.md": "\n\n".join(filter(None, (_NOTICE, *blocks))) + "\n" for name, blocks in pages.items()}


def _index() -> Iterator[str]:
    yield "# Reference"
    yield "Everything on these pages is public and [stays compatible](../compatibility.md)."
    rows = [(f"[{page.title}]({page.name}.md)", page.about) for page in PAGES]
    rows.insert(0, rows.pop([page.name for page in PAGES].index("training")))
    rows[3:3] = [
        ("[Commands](commands.md)", "every `stretto` command and option"),
        ("[Environment variables](environment-variables.md)", "every `STRETTO_*` variable"),
        ("[Errors](errors.md)", "exceptions and exit codes"),
    ]
    yield _table(("page", "contents"), rows)
    yield "## Public modules"
    modules = {"stretto.errors": ["[Errors](errors.md)"]}
    for page in PAGES:
        for module in page.modules:
            modules.setdefault(module, []).append(f"[{page.title}]({page.name}.md)")
    yield _table(("module", "page"), [(f"`{module}`", "; ".join(links)) for module, links in sorted(modules.items())])


@cache
def _package() -> griffe.Module:
    return griffe.load("stretto", search_paths=[ROOT], allow_inspection=False)


def _find(path: str) -> griffe.Object:
    found = _package() if path == "stretto" else _package()[path.removeprefix("stretto.")]
    return found.final_target if found.is_alias else found


def _public_names(module: str) -> dict[str, griffe.Object]:
    """Returns the public objects of a module, by name."""
    return {name: _exported(module, name) for name in WITHOUT_ALL.get(module) or map(str, _find(module).exports)}


def _exported(module: str, name: str) -> griffe.Object:
    """Looks a name up in the import statements, because a function often has the name of its module."""
    found = _find(module)
    if module == "stretto" and name in _find("stretto.strategies").imports:  # (imported with a star)
        return _exported("stretto.strategies", name)
    if name in found.imports:
        source, _, original = found.imports[name].rpartition(".")
        return _exported(source, original)
    return found.members[name]


def _api_page(page: Page, described: set[tuple[str, str]]) -> Iterator[str]:
    yield f"# {page.title}"
    yield page.overview()
    for module in page.modules:
        names = {name: one for name, one in _public_names(module).items() if (one.path, name) not in described}
        names = {name: one for name, one in names.items() if _registered(one)[0] or not page.only_parts}
        if names:
            yield f"## `{module}`"
        for name, one in sorted(names.items(), key=lambda item: _order(item[1])):
            described.add((one.path, name))
            yield from _entry(one, f"{module}.{name}", methods=page.name != "integrations")
    parts = [one for one in _walk(_package()) if _registered(one)[1] in page.kinds]
    parts = [one for one in parts if (one.path, one.name) not in described]
    if parts:
        yield "## Parts that have only a text form"
    for one in parts:
        yield from _entry(one, "", methods=False)
    if page.returned:
        yield "## Returned objects"
    for path in page.returned:
        yield from _entry(_find(path), "", methods=True)


def _order(one: griffe.Object) -> int:
    """After ``_FIRST`` come the parts with a text form, then functions, classes and constants."""
    if one.name in _FIRST:
        return _FIRST.index(one.name) - len(_FIRST)
    return 0 if _registered(one)[0] else 1 if one.is_function else 2 if one.is_class else 3


def _walk(module: griffe.Object) -> Iterator[griffe.Object]:
    for _, one in sorted(module.members.items()):
        if not one.is_alias:
            yield from _walk(one) if one.is_module else (one,)


def _registered(one: griffe.Object) -> tuple[str, str]:
    """Returns the name and the kind under which a part has a text form; empty strings for other objects."""
    decorators = " ".join(str(decorator.value) for decorator in getattr(one, "decorators", ()))
    found = re.search(r"register\('(\w+)', kind='(\w+)'\)", decorators)
    return (found[1], found[2]) if found else ("", "")


def _entry(one: griffe.Object, path: str, *, methods: bool) -> Iterator[str]:
    """Describes an object. ``path`` is what users import, or empty if they do not."""
    text_name, kind = _registered(one)
    name = text_name or path.rpartition(".")[2] or one.name
    yield f"### `{name}`"
    about = one.docstring.value if one.docstring else ""
    if one.name in _CREATED_BY_STRETTO:
        yield _code(f"class {path or name}")
        yield _markdown(re.sub(r"\n\nArgs:\n(    .*\n?)+", "\n", about).strip())
    else:
        yield _signature(one, path) if path else _signature(one, text_name).replace("class ", "", 1)
        yield _markdown(about)
        if (constructor := one.members.get("__init__")) and constructor.docstring:
            yield _markdown(constructor.docstring.value)
    if kind == "codec" and "paper" in one.members:
        paper = str(one.members["paper"].value).strip("'\"")
        yield "" if paper.split()[0] in about else paper
    if one.is_class and methods and not text_name:
        yield from _members(one, "agent" if name == "Agent" else name)


def _members(owner: griffe.Object, name: str) -> Iterator[str]:
    for member in owner.members.values():
        if member.is_alias or member.name.startswith("_") or member.path in _NOT_PUBLIC:
            continue
        if member.docstring or member.is_function or "property" in member.labels:
            yield f"#### `{name}.{member.name}`"
            yield _signature(member, f"{name}.{member.name}") if member.is_function else ""
            yield _markdown(member.docstring.value) if member.docstring else ""


def _signature(one: griffe.Object, name: str) -> str:
    if one.is_attribute or one.is_type_alias:
        value = f" = {one.value}" if one.value is not None and len(str(one.value)) < _WIDTH else ""
        return _code(f"{name}{value}")
    parameters = list(_parameters(one))
    result = f" -> {one.returns}" if one.is_function and str(one.returns) != "None" else ""
    start = f"async {name}" if "async" in one.labels else name if one.is_function else f"class {name}"
    line = f"{start}({', '.join(parameters)}){result}" if parameters or one.is_function else start
    if len(line) > _WIDTH:
        line = "\n".join((f"{start}(", *(f"    {parameter}," for parameter in parameters), f"){result}"))
    return _code(line)


def _code(text: str) -> str:
    return "\n".join(("```python", text.replace("'", '"'), "```"))


def _parameters(one: griffe.Object) -> Iterator[str]:
    kinds, starred = griffe.ParameterKind, False
    for parameter in one.parameters:
        stars = {kinds.var_positional: "*", kinds.var_keyword: "**"}.get(parameter.kind, "")
        if parameter.kind is kinds.keyword_only and not starred:
            yield "*"
        starred = starred or parameter.kind in (kinds.keyword_only, kinds.var_positional)
        if parameter.name not in ("self", "cls") and not parameter.name.startswith("_"):
            annotation = f": {parameter.annotation}" if parameter.annotation else ""
            default = f" = {parameter.default}" if parameter.default is not None and not stars else ""
            yield f"{stars}{parameter.name}{annotation}{default}"


def _markdown(docstring: str) -> str:
    """Converts a docstring in Google's style, with roles of Sphinx."""
    pieces = re.split(r"(?:^Example:\n)?^( *```\w+\n.*?```$)", docstring, flags=re.MULTILINE | re.DOTALL)
    blocks = []
    for i, piece in enumerate(pieces):  # text and fenced code alternate
        text = textwrap.dedent(piece) if i % 2 else re.sub(r"\A\s+", "", piece).rstrip()
        paragraphs = re.split(r"\n\n+(?=\S)|(?<=[:.])\n\n(?= {4})", text)
        blocks += [text] if i % 2 else [_paragraph(one) for one in paragraphs]
    blocks[1:] = sorted(blocks[1:], key=lambda block: not block.startswith(_USE_IT))
    return "\n\n".join(filter(None, blocks))


def _paragraph(text: str) -> str:
    if text.startswith((">>>", "    ")):
        return f"```{'pycon' if '>>>' in text else 'python'}\n{textwrap.dedent(text)}\n```"
    text = re.sub(r":\w+:`(?:~[\w.]*\.)?([^`]+)`", r"`\1`", text).replace("``", "`").replace("::", ":")
    title, _, body = text.partition(":\n    ")
    if title in _SECTIONS:
        items = (item.partition(": ") for item in re.split(r"\n {4}(?=\S)", body))
        lines = (_fill(f"* `{names.replace(', ', '`, `')}`: {about}", "  ") for names, _, about in items)
        return "\n".join((f"**{_SECTIONS[title]}**", "", *lines))
    if text.startswith("Bytes: "):
        return f"**Bytes per step:** `{' '.join(text.split()[1:])}`"
    text = re.sub(r"^(Returns|Yields|Note):\n +", r"**\1:** ", text)
    text = re.sub(r"^When: (.*)", rf"{_USE_IT} \1.", text, flags=re.DOTALL)
    return text if text.startswith(("* ", "- ", "1. ")) else _fill(text)


def _commands() -> Iterator[str]:
    yield "# Commands"
    yield "`stretto COMMAND --help` prints the same text. `stretto --version` prints the version."
    yield _table(("command", "what it does"), [(_link(f"stretto {n}"), about) for n, about in cli.COMMANDS.items()])
    for path, command, context in _walk_commands():
        yield f"{'#' * min(len(path.split()), 3)} `{path}`"
        yield f"    {path} {' '.join(command.collect_usage_pieces(context))}"
        for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
            is_verbatim = paragraph.lstrip(" ").startswith("\b")
            yield f"```text\n{paragraph.partition(chr(10))[2]}\n```" if is_verbatim else _fill(_escaped(paragraph))
        options = filter(
            None, (one.get_help_record(context) for one in command.params if isinstance(one, click.Option))
        )
        if path == "stretto torchrun":  # (it extends PyTorch's parser, and has no options of click)
            yield "It takes the script and all options of `torchrun`, and these:"
            own = torchrun.add_own_options(argparse.ArgumentParser())
            options = ((f"{one.option_strings[0]} {one.metavar or ''}".strip(), one.help) for one in own)
        yield "\n".join(_fill(f"* `{flags}`: {_escaped(about)}", "  ") for flags, about in options)


def _walk_commands(
    group: click.Group = cli.stretto, path: str = "stretto"
) -> Iterator[tuple[str, click.Command, click.Context]]:
    """Yields each command and subcommand, with what the user types for it."""
    for name in group.list_commands(click.Context(group)):
        command = group.get_command(click.Context(group), name)
        if not command.hidden:
            yield f"{path} {name}", command, click.Context(command)
            if isinstance(command, click.Group):
                yield from _walk_commands(command, f"{path} {name}")


def _errors() -> Iterator[str]:
    yield "# Errors"
    yield _fill(
        "All exceptions are in `stretto.errors`. A command that fails prints `stretto: MESSAGE` to standard error and "
        "exits with the code below. After Ctrl-C it exits with 130."
    )
    classes = [one for one in vars(errors).values() if isinstance(one, type) and issubclass(one, errors.StrettoError)]
    rows = [(_link(one.__name__), f"`{one.__base__.__name__}`", str(one.exit_code)) for one in classes]
    yield _table(("exception", "base class", "exit code"), rows)
    for one in classes:
        yield f"## `{one.__name__}`"
        yield _markdown(inspect.cleandoc(one.__doc__ or ""))


def _link(name: str) -> str:
    return f"`{name}`" if "+" in name else f"[`{name}`](#{name.partition('(')[0].lower().replace(' ', '-')})"


def _table(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    return "\n".join(markdown_table(headers, rows))


def _escaped(text: str) -> str:
    """Keeps Markdown from reading plain text as markup, and options from losing a hyphen."""
    pieces = re.split(r"(`[^`]*`|(?<![\w-])--[a-z][\w-]*)", text)
    return "".join(f"`{one.strip('`')}`" if i % 2 else re.sub(r"([*<])", r"\\\1", one) for i, one in enumerate(pieces))


def _fill(text: str, indent: str = "") -> str:
    words = " ".join(text.split())
    return textwrap.fill(words, 120, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)


if __name__ == "__main__":
    REFERENCE.mkdir(exist_ok=True)
    for file, content in generate().items():
        (REFERENCE / file).write_text(content, encoding="utf-8")
