"""The help of ``stretto train WORKLOAD --help``: what to type for this workload. And the option ``--use``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import click

from stretto.errors import UsageError

if TYPE_CHECKING:
    from stretto.workloads import Workload

_WORDS: Final = f"{__name__}.words"


def _parse_use(ctx: click.Context, param: click.Parameter, values: tuple[str, ...]) -> dict[str, str]:
    named = dict[str, str]()
    for value in values:
        role, _, name = (part.strip() for part in value.partition("="))
        if not role or not name or role in named:
            raise UsageError(
                f"--use {value}: give each role once, with a name, such as --use text=review --use label=2"
            )
        named[role] = name
    return named


use_option: Final = click.option(
    "--use",
    metavar="ROLE=NAME",
    multiple=True,
    callback=_parse_use,
    help="Choose a column or file, such as label=stars or test=later.csv. Can be repeated. [default: as during "
    "training, or guessed from the names]",
)


def _set_encoding(ctx: click.Context, param: click.Parameter, name: str | None) -> None:
    if name is None:
        return
    try:
        b"text".decode(name, "replace")
    except LookupError, UnicodeError:
        raise UsageError(f"--encoding {name}: there is no such encoding; give one such as gbk or cp1252") from None
    from stretto.workloads.readers.encodings import reading_as  # noqa: PLC0415  imports torch

    ctx.with_resource(reading_as(name))


encoding_option: Final = click.option(
    "--encoding",
    metavar="NAME",
    expose_value=False,
    callback=_set_encoding,
    help="Encoding of the text files that are not Unicode, such as gbk or cp1252. [default: detected]",
)


class TrainCommand(click.Command):
    """A command whose help is about the workload that is named beside ``--help``."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta[_WORDS] = tuple(args)  # --help ends the parsing before the other arguments have their values
        return super().parse_args(ctx, args)

    def format_help_text(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        from stretto.workloads import WORKLOADS  # noqa: PLC0415  imports torch

        named = next((WORKLOADS[word] for word in ctx.meta[_WORDS] if word in WORKLOADS), None)
        if named is None:
            super().format_help_text(ctx, formatter)
        else:
            _write(named, formatter)


def _write(workload: Workload, formatter: click.HelpFormatter) -> None:
    """Writes the commands for a workload, with its files, models and settings."""
    examples, name = workload.examples, workload.name
    commands = [(f"stretto train {name}", workload.about)]
    if workload.takes_data:
        commands.append((f"stretto train {name} --data {examples.data}", examples.content))
    if workload.roles:
        roles = f"name a column or a file; the roles are {', '.join(workload.roles)}"
        commands.append((f"stretto train {name} --use ROLE=NAME", roles))
    for model in workload.models:
        if model != workload.default_model:
            commands.append((f"stretto train {name} --model {model}", f"instead of {workload.default_model}"))
    if workload.pretrained:
        commands.append((f"stretto train {name} --model OWNER/NAME", "a model of Hugging Face, by name or path"))
    commands.append((f"stretto predict {name} {examples.new}", "what the newest trained model says of new samples"))
    with formatter.section("Examples"):
        formatter.write_dl(commands, col_max=50)
    epochs = f"{workload.epochs} epoch{'s' * (workload.epochs > 1)}"
    if workload.fewest_steps:
        epochs += f", or more if that makes fewer than {workload.fewest_steps} steps"
    with formatter.section("Defaults"):
        formatter.write_text(f"{epochs}; each step has {workload.batch_size} samples of all agents together.")
