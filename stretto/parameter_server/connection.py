"""Lets parameter servers hold the models of a ``prepare()`` call."""

from __future__ import annotations

import msgspec
from torch import Tensor, nn

from stretto.communicator import Communicator
from stretto.core.round import BucketLayout
from stretto.errors import UsageError
from stretto.parameter_server.placement import ModelSpec
from stretto.parameter_server.sparse_embeddings import on_lookup
from stretto.parameter_server.training.gradient_changes import GradientChanges
from stretto.parameter_server.training.gradients import ServerGradients
from stretto.parameter_server.training.pseudo_gradients import ServerPseudoGradients
from stretto.parameter_server.training.requests import MESSAGE_BYTES
from stretto.parameter_server.training.synchronizer import ParameterServerSynchronizer
from stretto.strategies import allreduce
from stretto.strategies.server_options import ServerOptions
from stretto.training.blocking import run_blocking
from stretto.training.buckets.bucket import BucketOptions, exchanged_parameters
from stretto.training.buckets.model_buffers import BufferAverage
from stretto.training.buckets.parameters import parameter_infos, push_intervals
from stretto.training.exchanges import Exchanges
from stretto.training.interface import status_tensors
from stretto.training.prepared_models import PreparedModels
from stretto.training.step import Step


def start(
    prepared: PreparedModels,
    options: BucketOptions,
    bucket_bytes: int,
    communicator: Communicator,
    exchanges: Exchanges,
    step: Step,
    *,
    joining: bool,
) -> None:
    """Give ``prepared`` its synchronizer, and send the weights to the servers."""
    synchronizer = _create_synchronizer(prepared, options, bucket_bytes, communicator, exchanges, step, joining=joining)
    prepared.synchronizer = synchronizer
    communicator.has_peer_exchanges, communicator.peers_in_step = True, synchronizer.synchronous
    _start_serving(prepared, synchronizer, communicator, step)


def _create_synchronizer(
    prepared: PreparedModels,
    options: BucketOptions,
    bucket_bytes: int,
    communicator: Communicator,
    exchanges: Exchanges,
    step: Step,
    *,
    joining: bool,
) -> ParameterServerSynchronizer:
    """Return the synchronizer for parameter servers.

    Raises:
        UsageError: servers are to make the optimizer's steps, and there is not exactly one optimizer.
    """
    strategy, gradient_changes = prepared.strategy, None
    assert isinstance(strategy.exchange, ServerOptions)
    if strategy.signal == "pseudo_gradient":
        gradients: ServerGradients | ServerPseudoGradients = ServerPseudoGradients(
            prepared.models, strategy, options, bucket_bytes
        )
    else:
        gradients = _create_server_gradients(prepared, strategy.exchange, options, bucket_bytes, communicator)
        if not prepared.scalers:  # (a scaler also changes gradients)
            gradient_changes = GradientChanges(exchanged_parameters(prepared.models))
    status, messages = status_tensors(options), options.allocate(MESSAGE_BYTES)
    return ParameterServerSynchronizer(
        gradients,
        status,
        messages,
        exchanges,
        step,
        joining=joining,
        synchronous=strategy.exchange.staleness == 0,
        buffers=BufferAverage(prepared.models, options),
        loss_scales=lambda: [scaler.get_scale() for scaler in prepared.scalers],
        gradient_changes=gradient_changes,
        name=str(strategy),
    )


def _start_serving(
    prepared: PreparedModels, parameter_server: ParameterServerSynchronizer, communicator: Communicator, step: Step
) -> None:
    """Send the weights to the servers, which hold them from now on."""
    gradients, strategy, server = parameter_server.gradients, prepared.strategy, prepared.strategy.exchange
    communicator.configure_group(prepared.index, str(allreduce()), [BucketLayout(0)], reset=True)
    prepared.layouts = gradients.layouts(parameter_infos(prepared.models))
    communicator.start_serving(
        msgspec.msgpack.encode(ModelSpec(str(strategy), gradients.served_buckets, gradients.optimizer_spec)),
        prepared.layouts,
        [b.values for b in gradients.buckets],
        already_serving=parameter_server.joining,
    )
    prepared.on_stop.callback(communicator.stop_serving)
    run_blocking(parameter_server.start())
    gradients.edits.record()
    if isinstance(gradients, ServerGradients) and isinstance(server, ServerOptions) and server.lazy:
        _fetch_rows_on_lookup(prepared, parameter_server, gradients, step)


def _create_server_gradients(
    prepared: PreparedModels,
    server: ServerOptions,
    options: BucketOptions,
    bucket_bytes: int,
    communicator: Communicator,
) -> ServerGradients:
    """Return what is pushed if servers make the steps of the optimizer."""
    if len(prepared.optimizers) != 1:
        raise UsageError(
            f"{prepared.strategy}: {len(prepared.optimizers)} optimizers; servers step with one: give prepare() the "
            "model with its optimizer, with a param group for each of its parts"
        )
    return ServerGradients(
        prepared.models,
        prepared.optimizers[0],
        options,
        communicator.allocate_local,
        max_bytes=bucket_bytes,
        every=push_intervals(prepared.strategy, prepared.models),
        lazy=server.lazy,
    )


def _fetch_rows_on_lookup(
    prepared: PreparedModels, parameter_server: ParameterServerSynchronizer, gradients: ServerGradients, step: Step
) -> None:
    """Fetch the rows of sparse embeddings when the model looks them up."""
    missing_rows = gradients.row_cache.missing_rows

    def pull_rows(table: nn.Parameter, rows: Tensor) -> None:
        gradients.edits.compare()  # (before the rows change)
        step.run(parameter_server.pull_rows(*missing_rows(table, rows)))

    for hook in on_lookup(prepared.models, pull_rows):
        prepared.on_stop.callback(hook.remove)
