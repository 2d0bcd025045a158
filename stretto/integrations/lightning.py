"""Lightning over Stretto: ``Trainer(strategy=StrettoStrategy("diloco(every=8, codec=int4)"))``.

Lightning trains each agent as a process of its own without ``torch.distributed``. The strategy gives it the data of
``agent.shard()``, and exchanges what metrics, callbacks and loggers have to agree on.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any

import torch
from lightning.fabric.plugins.environments import ClusterEnvironment
from lightning.fabric.utilities import move_data_to_device
from lightning.fabric.utilities.rank_zero import rank_zero_only
from lightning.pytorch import Callback, Trainer
from lightning.pytorch.overrides import distributed
from lightning.pytorch.strategies import ParallelStrategy, SingleDeviceStrategy
from torch import Tensor
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader, IterableDataset, SequentialSampler

from stretto.agent.agent import Agent
from stretto.agent.join import join_once
from stretto.core import Strategy
from stretto.core.frameworks import check_framework
from stretto.core.logging import logger
from stretto.data import Shard, describe_loader
from stretto.errors import UsageError
from stretto.integrations.checks import check_strategy, prepare
from stretto.integrations.evaluation import divide_evenly, read_batches, read_order, share_weights
from stretto.integrations.lightning_progress import LoggerConnector, Progress

_STATE = "stretto"
"""The key in Lightning's checkpoints that says which samples are trained."""

check_framework(
    "lightning",
    {
        ClusterEnvironment: """
            creates_processes_externally detect global_rank local_rank main_address main_port node_rank set_global_rank
            set_world_size world_size""",
        ParallelStrategy: """
            all_gather barrier block_backward_sync broadcast lightning_module_state_dict load_checkpoint
            model_to_device on_predict_start on_test_start on_validation_start optimizer_step
            process_dataloader reduce reduce_boolean_decision root_device save_checkpoint setup _layer_sync""",
        Callback: "on_train_batch_end on_train_end on_train_epoch_end on_train_start on_validation_epoch_end",
        Trainer: "_accelerator_connector _logger_connector",
        "lightning.pytorch.overrides.distributed:_IndexBatchSamplerWrapper": "seen_batch_indices",
        "lightning.pytorch.trainer.connectors.accelerator_connector:_AcceleratorConnector": "use_distributed_sampler",
        "lightning.pytorch.loops.fetchers:_DataFetcher": "done fetched length",
        "lightning.pytorch.loops:_EvaluationLoop": "_combined_loader",
        "lightning.pytorch.loops:_FitLoop": "_data_fetcher",
    },
)


class StrettoEnvironment(ClusterEnvironment):  # type: ignore[misc]
    """Tells Lightning who this agent is."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent

    @property
    def creates_processes_externally(self) -> bool:
        """``stretto run`` or another launcher starts the agents."""
        return True

    @property
    def main_address(self) -> str:
        """Not used: the agents find each other."""
        return "127.0.0.1"

    @property
    def main_port(self) -> int:
        """Not used."""
        return 0

    @staticmethod
    def detect() -> bool:
        """It is only used if the script asks for it."""
        return False

    def world_size(self) -> int:
        """Return the number of agents."""
        return self._agent.size

    def set_world_size(self, size: int) -> None:
        """Do nothing: the agents know their number."""

    def global_rank(self) -> int:
        """Return the rank."""
        return self._agent.rank

    def set_global_rank(self, rank: int) -> None:
        """Do nothing: the agents know their ranks."""

    def local_rank(self) -> int:
        """Return the rank among the agents of this machine."""
        hosts, rank = self._agent.members.hosts, self.global_rank()
        return hosts[:rank].count(hosts[rank]) if rank < len(hosts) else self._agent.label

    def node_rank(self) -> int:
        """Return the number of this machine."""
        hosts, rank = self._agent.members.hosts, self.global_rank()
        return sorted(set(hosts)).index(hosts[rank]) if rank < len(hosts) else 0


class StrettoStrategy(ParallelStrategy):  # type: ignore[misc]
    """Trains a ``LightningModule`` with other agents.

    Args:
        strategy: How the agents synchronize; see ``agent.prepare()``.
        agent: The agent, if the script has called ``stretto.join()`` itself.
        options: Further arguments of ``lightning.pytorch.strategies.ParallelStrategy``.

    Raises:
        UsageError: The strategy cannot be used.
    """

    strategy_name = "stretto"
    is_distributed = True
    """Lightning asks for it before it calls :meth:`reduce` for ``self.log(sync_dist=True)``."""

    def __init__(self, strategy: Strategy | str = "allreduce", agent: Agent | None = None, **options: Any) -> None:
        check_strategy(strategy)
        self.agent, self._strategy = agent or join_once(), strategy
        self._data: TrainingData | None = None
        self._resumed: dict[str, Any] | None = None
        self._prepared: Any = None
        super().__init__(cluster_environment=StrettoEnvironment(self.agent), **options)
        self.follow_members()

    def follow_members(self) -> None:
        """Let the present first agent write logs."""
        rank_zero_only.rank = self.global_rank

    @property
    def root_device(self) -> torch.device:
        """The device of this agent: one of those that ``Trainer(devices=...)`` names, or its own with ``devices=1``."""
        devices: list[torch.device] = self.parallel_devices or [torch.device("cpu")]
        own: torch.device = self.agent.device
        return own if devices == [torch.device(own.type, 0)] else devices[self.agent.local_rank % len(devices)]

    def model_to_device(self) -> None:
        """Move the model to the device."""
        self.model.to(self.root_device)

    def setup(self, trainer: Trainer) -> None:
        """Prepare the model, before anything is trained or evaluated."""
        if self._layer_sync is not None:
            self.model = self._layer_sync.apply(self.model)  # type: ignore[has-type]
        super().setup(trainer)
        trainer._accelerator_connector.use_distributed_sampler = False  # (agent.shard() divides the samples)
        trainer._logger_connector.__class__ = LoggerConnector
        trainer._logger_connector.gather = self._gather
        trainer._logger_connector.pass_on = self.agent.loop.log
        if not any(isinstance(callback, AgentCallback) for callback in trainer.callbacks):
            trainer.callbacks.insert(0, AgentCallback(self))

    def begin_training(self, trainer: Trainer) -> None:
        """Synchronize everything from now on. It is loaded from a checkpoint already, if the run is resumed."""
        self.agent.loop.plan(epochs=trainer.max_epochs, steps=trainer.max_steps)
        progress = Progress(trainer)
        progress.versions = self.broadcast(progress.versions)
        if self._prepared is not self.lightning_module:
            self._prepared = self.lightning_module
            schedulers = [config.scheduler for config in self.lr_scheduler_configs]
            scaler = getattr(self.precision_plugin, "scaler", None)
            others = [*schedulers, *([] if scaler is None else [scaler]), progress]
            prepare(self.agent, [self.lightning_module, *self.optimizers, *others], self._strategy)
        averages = (getattr(callback, "_average_model", None) for callback in trainer.callbacks)  # (WeightAveraging)
        self.agent.loop.set_followers([model for model in averages if isinstance(model, AveragedModel)])
        if self._resumed is not None:
            self.agent.load_state_dict(self._resumed)
            self._resumed = None

    def process_dataloader(self, dataloader: Any) -> Any:
        """Divide the samples of a loader among the agents."""
        trainer = self.lightning_module.trainer
        if not isinstance(dataloader, DataLoader):
            raise UsageError(
                f"StrettoStrategy divides the samples of a DataLoader, and this is a {type(dataloader).__name__}: pass "
                "a DataLoader"
            )
        if not trainer.training:
            return EvaluationData(self.agent, dataloader)
        if isinstance(dataloader.dataset, IterableDataset):
            raise UsageError(
                f"StrettoStrategy needs to know the last batch of an epoch before it is trained, and "
                f"{type(dataloader.dataset).__name__} has no length: take a map-style dataset"
            )
        self._data = TrainingData(self.agent, dataloader, trainer)
        return self._data

    # Training

    def block_backward_sync(self) -> AbstractContextManager[None]:
        """Accumulate gradients without exchanging them."""
        return self.agent.accumulate()

    def optimizer_step(self, optimizer: Any, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        """Make an optimizer step, and find out whether it was the last one of the epoch."""
        output = super().optimizer_step(optimizer, closure, model, **kwargs)
        if self.lightning_module.automatic_optimization and self._data is not None:
            self._data.after_batch()
        return output

    def on_validation_start(self) -> None:
        """Give all agents the same weights, so that they evaluate the same model."""
        if self._prepared is self.lightning_module:
            self.agent.synchronize()
        else:
            share_weights(self.agent, [self.lightning_module])

    def on_test_start(self) -> None:
        """Do the same."""
        self.on_validation_start()

    def on_predict_start(self) -> None:
        """Do the same."""
        self.on_validation_start()

    # Checkpoints

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Return the state of the model, which is equal on all agents."""
        self.agent.synchronize()
        state: dict[str, Any] = super().lightning_module_state_dict()
        return state

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Write a checkpoint on the first agent, with the samples that are trained."""
        super().save_checkpoint({**checkpoint, _STATE: self.agent.state_dict()}, filepath, storage_options)

    def load_checkpoint(self, checkpoint_path: Any, weights_only: bool | None = None) -> dict[str, Any]:
        """Read a checkpoint."""
        checkpoint: dict[str, Any] = super().load_checkpoint(checkpoint_path, weights_only)
        self._resumed = checkpoint.get(_STATE)
        return checkpoint

    # Between the agents

    def _gather(self, value: Any) -> list[Any]:
        """Return the values of all agents, on this agent's device."""
        number, trainer = self.agent.members.number, self.lightning_module and self.lightning_module.trainer
        values = move_data_to_device(self.agent.gather(value), self.root_device)
        if self.agent.members.number != number and trainer and trainer.evaluating:
            logger.warning("an agent was lost during an evaluation, and the results for its samples are missing")
        return list(values)

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Return the mean, sum, maximum or minimum over all agents."""
        if not isinstance(tensor, Tensor):
            return tensor
        values = torch.stack(self._gather(tensor.detach()))
        name = str(reduce_op).rsplit(".", 1)[-1].lower()
        if name in ("mean", "avg", "none"):
            return values.float().mean(0) if not values.is_floating_point() else values.mean(0)
        return {"sum": lambda: values.sum(0), "max": lambda: values.amax(0), "min": lambda: values.amin(0)}[name]()

    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        """Return the tensors of all agents, stacked."""
        parts = self._gather(tensor if sync_grads else tensor.detach())
        parts = [part for part in parts if part.numel()] or parts  # (without the agents that have no samples)
        if len({part.shape for part in parts}) > 1:
            raise UsageError(
                f"all_gather(): the agents pass the shapes {[list(part.shape) for part in parts]}: take a DataLoader "
                "with drop_last=True, or write torch.cat(self.trainer.strategy.agent.gather(x))"
            )
        return torch.stack(parts)

    def barrier(self, name: str | None = None) -> None:
        """Return when all agents have called this."""
        self.agent.gather(None)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Return the object of one agent on all agents."""
        agent = self.agent
        is_alone = agent.is_waiting or agent.is_catching_up
        return agent.loop.agree(obj, lambda: obj if is_alone else agent.gather(obj)[src])

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        """Return whether all agents, or any of them, decide for something."""
        decisions = self.agent.gather(bool(decision))
        return False not in decisions if all else True in decisions


SingleDeviceStrategy.register(StrettoStrategy)
"""Lightning compiles modules only for some strategies. To PyTorch each agent is a process of its own, as with this one.
"""


class TrainingData:
    """This agent's part of the training data, one epoch in each loop.

    Lightning counts batches to find the last one. How many there are changes if agents are lost or come back, so this
    object corrects the numbers. An agent that joins or resumes a run continues in the epoch of the others.
    """

    def __init__(self, agent: Agent, loader: DataLoader[Any], trainer: Trainer) -> None:
        self._trainer, self._loader = trainer, agent.shard(loader)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        if self._trainer.train_dataloader is not self:
            raise UsageError(
                "StrettoStrategy trains with one DataLoader: combine the datasets, for example with "
                "torch.utils.data.StackDataset"
            )
        has_begun = False
        while not self._loader.shard.closed and (not has_begun or self._loader.shard.finished_by_others):
            for batch in self._loader:
                has_begun = True
                self._correct_length(1 + self._steps_left())
                yield batch
        self._trainer.should_stop |= self._loader.shard.closed  # (all other agents have finished)

    def after_batch(self) -> None:
        """The batch is trained, and it is known who took part."""
        self._correct_length(self._steps_left())

    def _steps_left(self) -> int:
        """Return how many batches follow in this epoch."""
        shard = self._loader.shard
        assert isinstance(shard, Shard)  # (there are no parameter servers)
        return 0 if shard.is_between_epochs else shard.steps_until(shard.completed_epochs + 1)

    def _correct_length(self, left: int) -> None:
        """Tell Lightning how many batches follow in this epoch."""
        trainer, fit_loop = self._trainer, self._trainer.fit_loop
        fetcher = fit_loop._data_fetcher
        if trainer.limit_train_batches != 1.0:
            return
        fetcher.length, fetcher.done = fetcher.fetched + left, not left
        progress = fit_loop.epoch_loop.batch_progress
        progress.is_last_batch, fit_loop.max_batches = not left, progress.current.ready + left
        if isinstance(trainer.val_check_interval, float):
            trainer.val_check_batch = max(1, int(fit_loop.max_batches * trainer.val_check_interval))


class EvaluationData:
    """This agent's part of a dataset for evaluation: together the agents have each sample once.

    All agents get the same number of batches, so they can exchange values in each, except of an iterable dataset.
    ``agent.shard()`` would count these loaders among those that train.

    Attributes:
        batch_sampler: where Lightning finds the ``batch_indices`` for a ``BasePredictionWriter``.
    """

    def __init__(self, agent: Agent, loader: DataLoader[Any]) -> None:
        self._agent, self._loader = agent, loader
        self.batch_sampler = distributed._IndexBatchSamplerWrapper(SequentialSampler([])) if self._has_order else None

    def __len__(self) -> int:
        return len(self._own_batches() if self._has_order else self._shard())

    def __iter__(self) -> Iterator[Any]:
        if self.batch_sampler is not None:
            self.batch_sampler.seen_batch_indices = batches = self._own_batches()
            return iter(read_batches(self._loader, batches))
        shares: list[float] = []
        return (batch for batch in self._shard(shares.append) if shares[-1])

    @property
    def _has_order(self) -> bool:
        return self._loader.batch_sampler is not None and not isinstance(self._loader.dataset, IterableDataset)

    @property
    def _rank_and_size(self) -> tuple[int, int]:
        agent = self._agent
        return (0, 1) if agent.is_waiting or agent.is_catching_up else (agent.rank, agent.size)

    def _own_batches(self) -> list[list[Any]]:
        return divide_evenly(read_order(self._loader), *self._rank_and_size)

    def _shard(self, on_batch: Callable[[float], None] | None = None) -> Shard:
        rank, size = self._rank_and_size
        return Shard(describe_loader(self._loader), rank=rank, size=size, on_batch=on_batch)


class AgentCallback(Callback):  # type: ignore[misc]
    """Tells the strategy where the training is. It comes before all other callbacks."""

    def __init__(self, strategy: StrettoStrategy) -> None:
        self._strategy, self._members = strategy, strategy.agent.members

    def on_train_start(self, trainer: Trainer, pl_module: Any) -> None:
        """Model, optimizers and schedulers are there, and loaded from a checkpoint."""
        self._strategy.begin_training(trainer)

    def on_train_batch_end(self, trainer: Trainer, pl_module: Any, outputs: Any, *args: Any) -> None:
        """A batch is trained."""
        if isinstance(outputs, dict) and isinstance(loss := outputs.get("loss"), Tensor) and loss.numel() == 1:
            self._strategy.agent.observe(loss * trainer.accumulate_grad_batches)  # (Lightning has divided it)
        self._take_over_logs(trainer)
        if self._members != self._strategy.agent.members:
            self._members = self._strategy.agent.members
            trainer.fit_loop.epoch_loop.val_loop._combined_loader = None  # (Lightning has counted its batches)
        if not pl_module.automatic_optimization and self._strategy._data is not None:
            self._strategy._data.after_batch()

    def on_train_epoch_end(self, trainer: Trainer, pl_module: Any) -> None:
        """The metrics of an epoch are about to be logged."""
        self._take_over_logs(trainer)

    def on_train_end(self, trainer: Trainer, pl_module: Any) -> None:
        """Give all agents the same weights, if the training ended early, before other callbacks use them."""
        self._strategy.agent.synchronize()

    def on_validation_epoch_end(self, trainer: Trainer, pl_module: Any) -> None:
        """The metrics of an evaluation are about to be logged."""
        self._take_over_logs(trainer)

    def _take_over_logs(self, trainer: Trainer) -> None:
        """Write the logs, if the agent that did so was lost."""
        self._strategy.follow_members()
        if trainer.is_global_zero:
            Progress(trainer).continue_logs()
