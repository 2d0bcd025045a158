"""Runs the server of a federated training, with its checkpoints and logs."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path

from torch import Tensor

from stretto.core.linux import require_linux
from stretto.core.logging import logger
from stretto.core.optional_packages import needs_packages
from stretto.core.registry import parse_or_check
from stretto.errors import UsageError
from stretto.federated.audit import AuditLog
from stretto.federated.evaluation import Evaluation
from stretto.federated.history import Round, with_final_evaluation
from stretto.federated.hub import Hub
from stretto.federated.keys import KeyFolder
from stretto.federated.privacy import GaussianNoise, PrivateMean
from stretto.federated.round_log import RoundLog
from stretto.federated.rounds import Federation, Test
from stretto.federated.server import FederatedServer
from stretto.federated.storage import FederationStorage
from stretto.federated.strategies.base import FederatedStrategy
from stretto.federated.weight_files import Weights, read_weights


def serve(
    strategy: FederatedStrategy | str = "fedavg",
    rounds: int = 100,
    *,
    secret: str | KeyFolder,
    host: str = "",
    port: int = 0,
    min_clients: int | None = None,
    min_available: int = 1,
    gather_seconds: float = 10.0,
    checkpoint: str | None = None,
    test: Test | None = None,
    seed: int = 0,
    on_start: Callable[[str], object] = lambda address: None,
    event_log: Path | None = None,
    init: Weights | None = None,
    audit: str | os.PathLike[str] | None = None,
    final_evaluation: bool = False,
    on_weights: Callable[[dict[str, Tensor]], object] = lambda weights: None,
) -> tuple[dict[str, Tensor], list[Round]]:
    """Run a federated learning server until all rounds are finished.

    Args:
        strategy: the strategy, as a value or as text.
        rounds: how many rounds.
        secret: a long random string that all clients know, or a :class:`KeyFolder` with a key for each client.
        host: the address to listen on; empty for all interfaces.
        port: 0 for any free one.
        min_clients: the least number of updates that end a round. By default half of the strategy's ``clients``.
        min_available: a round starts when this many clients are connected.
        gather_seconds: how long to wait for the strategy's number of clients. After that, rounds begin with fewer.
        checkpoint: a checkpoint directory or URL. Each round is saved there, and a new server continues with the next
            one.
        test: evaluates the weights after each round; it gets a ``state_dict()`` and returns results by name. If it
            returns a :class:``Stop``, training ends.
        seed: for the choice of clients. With ``private_mean`` the choice is secret, and has no seed.
        on_start: called with the address where clients connect to.
        event_log: a file for ``stretto watch``.
        init: the initial weights, as a ``state_dict()`` or its file; by default the first client's weights. A
            checkpoint takes precedence.
        audit: a file that logs who took part in each round, and who was refused and why.
        final_evaluation: let the clients evaluate the final weights; the results are in ``history[-1].final``.
        on_weights: called with the final weights at once, before the server waits for its clients.

    Returns:
        The final weights, for ``model.load_state_dict()``, and the results of all rounds.
    """
    require_linux("federated training")
    chosen: FederatedStrategy = parse_or_check(strategy, "federated")
    _check(chosen, secret, final_evaluation=final_evaluation)
    storage = FederationStorage(checkpoint) if checkpoint is not None else None
    audit_log = AuditLog(None if audit is None else Path(audit))

    def on_round(result: Round) -> None:
        logger.info("%s", result)
        log.add(result)
        if result.number == 1 and result.population < chosen.clients:
            logger.warning("the training has begun with %s", _too_few(result.population, chosen))

    def on_over() -> None:
        on_weights(federation.model.layout.to_state_dict(federation.weights))
        if final_evaluation:
            logger.info("waits up to ten minutes for the clients' evaluations of the final weights")

    federation = Federation(
        chosen,
        rounds,
        min_clients=min_clients,
        min_available=min_available,
        gather_seconds=gather_seconds,
        seed=seed,
        test=test,
        now=time.monotonic(),
        on_round=on_round,
        init=None if init is None else read_weights(init),
        ledger=None if storage is None else storage.ledger,
        audit=audit_log,
    )
    if storage is not None:
        storage.load(federation, time.monotonic())
    elif _privacy_of(chosen):
        logger.warning("without a checkpoint, epsilon counts only the rounds of this server, not those of earlier ones")
    has_keys = isinstance(secret, KeyFolder)
    audit_log.write(
        "start", strategy=str(chosen), round=federation.round, rounds=rounds, keys=has_keys, privacy=_privacy_of(chosen)
    )
    hub = Hub(federation, storage, audit_log, final_evaluation=final_evaluation)
    server = FederatedServer(hub, secret, host, port)
    log = RoundLog(event_log, str(chosen), sum(result.samples for result in federation.history))
    try:
        on_start(server.address)
        server.run(on_over)
    finally:
        log.close(failed=not federation.is_over)
    history = federation.history
    audit_log.write("end", round=len(history), reason=federation.why_over)
    if len(history) < rounds:
        logger.info("the training ends after round %d of %d: %s", len(history), rounds, federation.why_over)
    if final_evaluation:
        history[-1] = _report_final(history[-1], hub.evaluations)
    _report_contributors(federation)
    return federation.model.layout.to_state_dict(federation.weights), history


def check_final_evaluation(strategy: FederatedStrategy) -> None:
    """Raise UsageError if clients send no results with this strategy."""
    if strategy.noise is not None:
        raise UsageError(
            f"with noise={strategy.noise} results of evaluations stay on the clients: leave the final evaluation out"
        )


def _check(strategy: FederatedStrategy, secret: str | KeyFolder, *, final_evaluation: bool) -> None:
    """Refuse now what would fail when clients have come."""
    if isinstance(secret, KeyFolder) and not secret.path.is_dir():
        raise UsageError(
            f"{secret.path} is no folder with keys: create one with stretto federate --keys {secret.path} --issue NAME"
        )
    if final_evaluation:
        check_final_evaluation(strategy)
    for arguments in _privacy_of(strategy).values():
        if arguments["delta"] * strategy.clients > 0.01:
            logger.warning("delta=%g promises little: keep it far below 1 / clients", arguments["delta"])
    if strategy.secure:
        with needs_packages("secure=true", "pycryptodome"):
            import stretto.federated.secure_sum  # noqa: F401, PLC0415


def _privacy_of(strategy: FederatedStrategy) -> dict[str, dict[str, float]]:
    """Return all arguments of each mechanism of differential privacy. The text of a strategy leaves defaults out."""
    mechanisms = {"private_mean": strategy.aggregation, "gaussian": strategy.noise}
    return {name: asdict(x) for name, x in mechanisms.items() if isinstance(x, PrivateMean | GaussianNoise)}


def _report_contributors(federation: Federation) -> None:
    seen = federation.num_contributors
    if seen < federation.strategy.clients:
        logger.warning("the model has seen %s", _too_few(seen, federation.strategy))
    else:
        logger.info("the model has seen %d of the %d clients that have joined", seen, federation.population)


def _too_few(count: int, strategy: FederatedStrategy) -> str:
    return (
        f"only {count} of the {strategy.clients} clients that the strategy asks for in a round; to wait for all, "
        f"start the server with --min-available {strategy.clients} (min_available in serve())"
    )


def _report_final(last: Round, evaluations: dict[str, Evaluation]) -> Round:
    result = with_final_evaluation(last, [evaluations[name] for name in sorted(evaluations)])
    if result.final_clients:
        numbers = ", ".join(f"{name} {spread}" for name, spread in result.final.items())
        logger.info(
            "%d of the %d clients that have ever joined have evaluated the final weights: %s",
            result.final_clients,
            last.population,
            numbers,
        )
    else:
        reason = "clients need client.local(..., evaluate=)" if evaluations else "none was there to answer"
        logger.warning("no client has evaluated the final weights: %s", reason)
    return result
