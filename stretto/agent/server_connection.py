"""Lets parameter servers hold the models of a ``prepare()`` call."""

from __future__ import annotations

import msgspec
from torch import Tensor, nn

from stretto.agent.communication import AgentProgress, CommunicatorAdapter, run_blocking
from stretto.agent.prepared_models import PreparedModels
from stretto.communicator import Communicator
from stretto.core import Strategy
from stretto.core.round import BucketLayout
from stretto.errors import UsageError
from stretto.parameter_server.options import ServerOptions
from stretto.parameter_server.placement import ModelSpec
from stretto.strategies import allreduce
from stretto.training.buckets.bucket import BucketOptions, exchanged_parameters
from stretto.training.buckets.exchanged_models import unfrozen
from stretto.training.buckets.model_buffers import BufferAverage
from stretto.training.buckets.parameters import parameter_infos, push_intervals
from stretto.training.interface import status_tensors
from stretto.training.servers.gradient_changes import GradientChanges
from stretto.training.servers.gradients import ServerGradients
from stretto.training.servers.pseudo_gradients import ServerPseudoGradients
from stretto.training.servers.requests import MESSAGE_BYTES
from stretto.training.servers.sparse_embeddings import on_lookup
from stretto.training.servers.synchronizer import ParameterServerSynchronizer


def create_server_synchronizer(
    prepared: PreparedModels,
    strategy: Strategy,
    options: BucketOptions,
    communicator: Communicator,
    progress: AgentProgress,
    *,
    joining: bool,
) -> ParameterServerSynchronizer:
    """Return the synchronizer for parameter servers.

    Raises:
        UsageError: servers are to make the optimizer's steps, and there is not exactly one optimizer.
    """
    assert isinstance(strategy.exchange, ServerOptions)
    if strategy.signal == "pseudo_gradient":
        with unfrozen(prepared.models.exchanged.values()):
            gradients: ServerGradients | ServerPseudoGradients = ServerPseudoGradients(
                prepared.models, strategy, options
            )
    else:
        gradients = _create_server_gradients(prepared, strategy, strategy.exchange, options, communicator)
    status, messages = status_tensors(options), options.allocate(MESSAGE_BYTES)
    return ParameterServerSynchronizer(
        gradients,
        status,
        messages,
        CommunicatorAdapter(progress, communicator, prepared.index),
        progress,
        joining=joining,
        synchronous=strategy.exchange.staleness == 0,
        buffers=BufferAverage(prepared.models, options),
        loss_scales=lambda: [scaler.get_scale() for scaler in prepared.scalers],
    )


def start_serving(
    prepared: PreparedModels,
    strategy: Strategy,
    parameter_server: ParameterServerSynchronizer,
    communicator: Communicator,
    progress: AgentProgress,
) -> None:
    """Send the weights to the servers, which hold them from now on."""
    gradients, server = parameter_server.gradients, strategy.exchange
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
        _fetch_rows_on_lookup(prepared, parameter_server, gradients, progress)


def _create_server_gradients(
    prepared: PreparedModels,
    strategy: Strategy,
    server: ServerOptions,
    options: BucketOptions,
    communicator: Communicator,
) -> ServerGradients:
    """Return what is pushed if servers make the steps of the optimizer."""
    if len(prepared.optimizers) != 1:
        raise UsageError(
            f"{strategy}: {len(prepared.optimizers)} optimizers; servers step with one: give prepare() the model "
            "with its optimizer, with a param group for each of its parts"
        )
    gradients = ServerGradients(
        prepared.models,
        prepared.optimizers[0],
        options,
        communicator.allocate_local,
        every=push_intervals(strategy, prepared.models),
        lazy=server.lazy,
    )
    if not prepared.scalers:  # (a scaler also changes gradients)
        prepared.gradient_changes = changes = GradientChanges(exchanged_parameters(prepared.models))
        prepared.on_stop.callback(changes.close)
    return gradients


def _fetch_rows_on_lookup(
    prepared: PreparedModels,
    parameter_server: ParameterServerSynchronizer,
    gradients: ServerGradients,
    progress: AgentProgress,
) -> None:
    """Fetch the rows of sparse embeddings when the model looks them up."""
    missing_rows = gradients.row_cache.missing_rows

    def pull_rows(table: nn.Parameter, rows: Tensor) -> None:
        progress.run_exchange(parameter_server.pull_rows(*missing_rows(table, rows)))

    for hook in on_lookup(prepared.models, pull_rows):
        prepared.on_stop.callback(hook.remove)
