"""``stretto weights``: writes the shared weights of a joined run."""

from __future__ import annotations

from pathlib import Path

import click

from stretto.checkpoint.tensor_file import write_tensors
from stretto.cli._runs_on_hosts import say
from stretto.errors import DataError, UsageError
from stretto.joined.saved_run import read_run
from stretto.launch.hosts.run_folder import saved_states


@click.command()
@click.argument("file", type=click.Path(path_type=Path))
@click.argument("run", default="", required=False)
def weights(file: Path, run: str) -> None:
    """Write the latest trained weights of an unfinished RUN of `stretto join` to FILE, as safetensors.

    Run it on a machine that has trained. RUN is part of the run's name; the default is the newest run with weights.
    """
    if file.exists():
        raise UsageError(f"{file} exists; name a new file")
    found = {name: paths for name, paths in saved_states().items() if run in name}
    if not found:
        raise DataError(
            f"this machine has no weights of a run{run and f' named {run!r}'}; use a machine that has trained. A "
            "finished run keeps none, since its script has saved them"
        )
    saved = max(map(read_run, found[max(found)]), key=lambda one: one.header.state.steps)
    named = saved.named_weights()
    try:
        write_tensors(file, named, {"format": "pt"})
    except OSError as e:
        raise DataError(f"cannot write {file}: {e.strerror}; name another place") from e
    say(
        f"{file} has the trained tensors of {max(found)} after step {saved.header.state.position:,}. It lacks frozen "
        "weights, and constant or large buffers, so load it with strict=False"
    )
    if unnamed := [name for name in named if "@" in name]:
        say(f"{len(unnamed)} of {len(named)} tensors are shards or have no unique name, such as {unnamed[0]}")
