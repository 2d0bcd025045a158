"""``stretto weights``: writes the shared weights of a joined run."""

from __future__ import annotations

import tempfile
from pathlib import Path

import click

from stretto.checkpoint.tensor_file import write_tensors
from stretto.cli._runs_on_hosts import say
from stretto.errors import DataError, UsageError
from stretto.joined.result.weights import find_weights


@click.command()
@click.argument("file", type=click.Path(path_type=Path))
@click.argument("run", default="", required=False)
@click.option("--ssh", help="The ssh command, with its options. [default: the run's ssh command]")
def weights(file: Path, run: str, ssh: str | None) -> None:
    """Write the latest trained weights of a RUN of `stretto join` to FILE, as safetensors.

    Run it where you have started the run, or on a machine that has trained. RUN is part of the run's name; the default
    is the newest run with weights.
    """
    if file.exists():
        raise UsageError(f"{file} exists; name a new file")
    try:
        with tempfile.TemporaryDirectory(dir=file.parent, prefix=".stretto-", ignore_cleanup_errors=True) as scratch:
            found, saved = find_weights(run, ssh, Path(scratch))
            named = saved.named_weights()
            write_tensors(file, named, {"format": "pt"})
    except OSError as e:
        raise DataError(f"cannot write {file}: {e.strerror}; name another place") from e
    say(
        f"{file} has the trained tensors of {found} after step {saved.header.state.global_step:,}. It lacks frozen "
        "weights, and constant or large buffers, so load it with strict=False"
    )
    if unnamed := [name for name in named if "@" in name]:
        say(f"{len(unnamed)} of {len(named)} tensors are shards or have no unique name, such as {unnamed[0]}")
