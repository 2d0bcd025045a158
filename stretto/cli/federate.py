"""``stretto federate``: runs the server of a federated training."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import click

from stretto.cli import _event_logs, _options, _output
from stretto.core.logging import logger
from stretto.errors import UsageError

if TYPE_CHECKING:
    from torch import Tensor


@click.command()
@click.option("--rounds", default=100, show_default=True, help="Number of rounds.")
@click.option(
    "--strategy",
    default="fedavg",
    show_default=True,
    help="fedavg, fedavgm, fedprox, fedadam, fedyogi, fedadagrad, scaffold, fednova or fedbuff, with their arguments: "
    "'fedavg(clients=10, epochs=1)'.",
)
@click.option("--port", default=29600, show_default=True, help="Port that clients connect to.")
@click.option("--host", default="", help="Address to listen on. [default: all]")
@click.option(
    "--min-clients",
    type=int,
    help="If stragglers are late, end a round with this many updates. [default: half of the clients]",
)
@click.option(
    "--min-available", default=1, show_default=True, help="Start a round when this many clients are connected."
)
@click.option(
    "--checkpoint",
    metavar="PATH",
    help="Checkpoint directory or URL. The server saves every round there, and resumes from it.",
)
@click.option(
    "--out",
    metavar="FILE",
    help="Save the final weights to this file, for torch.load() or as .safetensors. "
    "[default: beside the models of stretto train, of which the last five are kept]",
)
@click.option(
    "--init", metavar="FILE", help="Initial weights: a saved state_dict() or a safetensors file. [default: a client's]"
)
@click.option("--final-evaluation", is_flag=True, help="Let the clients evaluate the final weights on their own data.")
@click.option(
    "--audit",
    metavar="FILE",
    help="Append an audit log to this file: who took part in each round, and who was refused and why.",
)
@click.option(
    "--keys",
    metavar="FOLDER",
    help="Accept only clients that have a key in this directory, instead of a shared secret.",
)
@click.option("--issue", metavar="NAME", multiple=True, help="Create a key for this client in --keys, and exit.")
@click.option("--revoke", metavar="NAME", multiple=True, help="Revoke this client's key in --keys, and exit.")
@click.option("--seed", default=0, show_default=True, help="Random seed for sampling clients. private_mean ignores it.")
@_options.json
def federate(
    rounds: int,
    strategy: str,
    port: int,
    host: str,
    min_clients: int | None,
    min_available: int,
    checkpoint: str | None,
    out: str | None,
    init: str | None,
    final_evaluation: bool,
    audit: str | None,
    keys: str | None,
    issue: tuple[str, ...],
    revoke: tuple[str, ...],
    seed: int,
    json: str | None,
) -> None:
    """Run a federated learning server until all rounds are finished.

    The server needs no script: it gets the model from the first client. Clients are scripts that call
    stretto.federated.join(). With --keys, each client needs its own key in STRETTO_KEY. Otherwise all clients need the
    server's STRETTO_SECRET. If the server has none, it creates and prints one. `stretto watch` shows the rounds.
    """
    from stretto.federated import KeyFolder, serve, weight_files  # noqa: PLC0415  most commands do not need PyTorch
    from stretto.transport.secret import check_secret, new_secret  # noqa: PLC0415

    console = _output.console(json)
    if issue or revoke:
        if keys is None:
            raise UsageError("--issue and --revoke need --keys FOLDER, the folder with the server's keys")
        for name in revoke:
            KeyFolder(keys).revoke(name)
            console.print(f"revoked: the key of {name}")
        for name in issue:
            console.print(f"issued: {KeyFolder(keys).issue(name)}; give a copy to {name} alone, for STRETTO_KEY")
        return
    _output.check_json(json)
    if out is not None:
        weight_files.check_writable(out)
    if audit is not None and Path(audit).resolve() in {Path(path).resolve() for path in (out, json) if path}:
        raise UsageError(f"--out or --json would overwrite the audit log {audit}: give each a file of its own")
    secret: str | KeyFolder
    if keys is not None:
        secret, proof = KeyFolder(keys), " STRETTO_KEY=FILE"
    elif given := os.environ.get("STRETTO_SECRET"):
        secret, proof = check_secret(given, "STRETTO_SECRET"), ""
    else:
        secret = new_secret()
        proof = f" STRETTO_SECRET={secret}"
        if checkpoint is not None:
            logger.warning(
                "this server has a new secret, and refuses the clients of an earlier one: to continue a training with "
                "its clients, set STRETTO_SECRET to the secret that its first server has printed"
            )

    def show_address(address: str) -> None:
        console.print(f"clients join with: STRETTO_FEDERATION={address}{proof}")

    def write_out(weights: Mapping[str, Tensor]) -> None:
        path = out or str(_event_logs.new_model_path("federate", environ))
        weight_files.write_weights(weights, path)
        console.print(f"written: {path}")

    environ = _event_logs.begin("federate")
    event_log = (environ | os.environ).get("STRETTO_TRACE")
    _, history = serve(
        strategy,
        rounds,
        secret=secret,
        host=host,
        port=port,
        min_clients=min_clients,
        min_available=min_available,
        checkpoint=checkpoint,
        seed=seed,
        on_start=show_address,
        event_log=Path(event_log) if event_log else None,
        init=init,
        audit=audit,
        final_evaluation=final_evaluation,
        on_weights=write_out,
    )
    _output.write_json(json, {"strategy": strategy, "rounds": history})
