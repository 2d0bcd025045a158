"""Hugging Face Accelerate over Stretto: ``Accelerator`` as before, with a strategy.

    from stretto.integrations.accelerate import Accelerator

    accelerator = Accelerator(strategy="diloco(every=8, codec=int4)")
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)

To Accelerate each agent is a process of its own without ``torch.distributed``. This subclass overrides the methods that
need the other processes. Gradients are exchanged by the hooks of ``agent.prepare()``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import chain, islice
from types import EllipsisType
from typing import Any

import accelerate
import torch
from accelerate.data_loader import DataLoaderStateMixin
from accelerate.scheduler import AcceleratedScheduler
from accelerate.state import PartialState
from accelerate.utils import (
    DistributedType,
    concatenate,
    extract_model_from_parallel,
    find_batch_size,
    recursively_apply,
    send_to_device,
)
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from stretto.agent.agent import Agent
from stretto.agent.join import join_once
from stretto.core import Strategy
from stretto.core.frameworks import check_framework
from stretto.core.logging import logger
from stretto.errors import UsageError
from stretto.integrations.checks import check_strategy, prepare
from stretto.integrations.evaluation import read_batches, read_order, share_weights
from stretto.integrations.nested_tensors import combine, holds_samples, pad_equally

check_framework(
    "accelerate",
    {
        accelerate.Accelerator: """
            backward free_memory gather gather_for_metrics init_trackers local_main_process_first log main_process_first
            no_sync pad_across_processes prepare_data_loader prepare_scheduler reduce save_state skip_first_batches
            use_distributed wait_for_everyone _custom_objects _dataloaders _models _optimizers _schedulers""",
        AcceleratedScheduler: "step",
        DataLoaderStateMixin: "begin end end_of_dataloader remainder",
        PartialState: "distributed_type local_process_index num_processes process_index use_distributed",
    },
)


class Accelerator(accelerate.Accelerator):  # type: ignore[misc]
    """A drop-in replacement for ``accelerate.Accelerator`` that trains with any Stretto strategy.

    Args:
        strategy: How the agents synchronize; see ``agent.prepare()``.
        agent: The agent, if the script has called ``stretto.join()`` itself.
        args, kwargs: The arguments of ``accelerate.Accelerator``.

    Raises:
        UsageError: Accelerate uses FSDP or DeepSpeed, or the strategy cannot be used.

    Attributes:
        agent: The agent of this process.
        repeats_evaluation: Whether the caller repeats an evaluation during which an agent failed.
    """

    agent: Agent
    repeats_evaluation: bool

    def __init__(
        self, *args: Any, strategy: Strategy | str = "allreduce", agent: Agent | None = None, **kwargs: Any
    ) -> None:
        super().__init__(*args, **kwargs)
        self.join(strategy, agent)

    def join(self, strategy: Strategy | str, agent: Agent | None = None) -> None:
        """Make this process an agent."""
        check_strategy(strategy)
        if self.distributed_type != DistributedType.NO and not self.distributed_type.value.startswith("MULTI_"):
            raise UsageError(
                f"Accelerate has started {self.distributed_type.value} training, and Stretto would exchange everything "
                "a second time: configure Accelerate without it, or start the script with stretto run"
            )
        for state in self.state, PartialState():  # (under torchrun, Accelerate would wrap the models in DDP)
            state.distributed_type = DistributedType.NO
        # Without it, on_main_process() and its like run on every agent, and so do all trackers.
        PartialState.use_distributed = property(lambda state: state.num_processes > 1)
        self.agent, self._strategy = agent or join_once(), strategy
        if self.device.type == self.agent.device.type != "cpu":  # (Accelerate may have used the first GPU already)
            torch.accelerator.set_device_index(self.agent.device)
        self._connected: list[Any] = []
        self._start_trackers: Callable[[], None] | None = None
        """The script's call of ``init_trackers()``, while this is not the main process."""
        self.repeats_evaluation = False
        self._run_state = RunState(self)
        self.register_for_checkpointing(self._run_state)
        self.follow_members()

    def follow_members(self) -> None:
        """Tell Accelerate the present rank and number of agents."""
        rank, size, hosts = self.agent.rank, self.agent.size, self.agent.members.hosts
        local_rank = 1 if self.agent.is_waiting or rank >= len(hosts) else hosts[:rank].count(hosts[rank])
        if (team := self.agent.team) is not None:  # (only the first process of an agent can be the main one)
            count = team.layout.size
            rank, size, local_rank = rank * count + team.rank, size * count, local_rank * count + team.rank
        for state in self.state, PartialState():
            state.process_index, state.num_processes, state.local_process_index = rank, size, local_rank
        if rank == 0 and self._start_trackers is not None:
            start, self._start_trackers = self._start_trackers, None
            start()

    @property
    def use_distributed(self) -> bool:
        """False, because there is no process group, and the models are not wrapped in DDP."""
        return False

    @property
    def is_connected(self) -> bool:
        """Whether the agents synchronize the models of the present training."""
        return bool(self._connected)

    def connect(self, *more: Any) -> None:
        """Synchronize everything that was given to ``prepare()``, and ``more``. It is done before the first batch."""
        scaler = [] if self.scaler is None else [self.scaler]
        optimizers = [optimizer.optimizer for optimizer in self._optimizers]
        custom = [one for one in self._custom_objects if one is not self._run_state]
        objects = [*self._own_models(), *optimizers, *self._schedulers, *custom, *scaler, *more]
        new = [one for one in objects if not any(one is other for other in self._connected)]
        if not any(isinstance(one, torch.nn.Module) for one in new):
            return
        self._connected += new
        prepare(self.agent, new, self._strategy)
        self._run_state.apply()

    def free_memory(self, *objects: Any) -> Any:
        """Forget the objects of a training that has ended."""
        self._connected = []
        return super().free_memory(*objects)

    def _own_models(self) -> list[torch.nn.Module]:
        return [extract_model_from_parallel(model, keep_torch_compile=False) for model in self._models]

    def prepare_data_loader(
        self, data_loader: Any, device_placement: bool | None = None, slice_fn_for_dispatch: Any = None
    ) -> Any:
        """Divide the samples of a loader among the agents."""
        if isinstance(data_loader, AgentLoader):
            return data_loader
        loader = AgentLoader(data_loader, self, self.device if device_placement is not False else None)
        self._dataloaders.append(loader)
        return loader

    def prepare_scheduler(self, scheduler: Any) -> Any:
        """Prepare a scheduler. It makes a step for each agent, so their number must be the same on all."""
        prepared = super().prepare_scheduler(scheduler)
        prepared.__class__, prepared.follow_members = AgentScheduler, self.follow_members
        return prepared

    def backward(self, loss: Tensor, **kwargs: Any) -> None:
        """Compute gradients. Afterwards they are the mean over all agents, unless the strategy trains locally."""
        active = self.gradient_state.active_dataloader
        if isinstance(active, AgentLoader) and not active.trains:
            raise UsageError(
                "backward() in a loop over evaluation data: call model.train() before the loop, so that each sample is "
                "trained once"
            )
        super().backward(loss, **kwargs)
        self.agent.observe(loss)

    def init_trackers(self, *args: Any, **kwargs: Any) -> None:
        """Start the trackers on the first agent. Another agent starts them if it takes that place."""
        self._start_trackers = partial(super().init_trackers, *args, **kwargs)
        self.follow_members()

    def log(self, values: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Log values to Accelerate's trackers, and the numbers among them with ``agent.log()``, at the agent's step."""
        self.agent.loop.log(values)
        super().log(values, *args, **kwargs)

    @contextmanager
    def no_sync(self, model: Any = None) -> Iterator[None]:
        """Accumulate gradients without exchanging them."""
        with self.agent.accumulate():
            yield

    def save_state(self, *args: Any, **kwargs: Any) -> Any:
        """Save everything on the first agent, with the samples that are trained."""
        self.agent.synchronize()
        place = super().save_state(*args, **kwargs)
        self.wait_for_everyone()
        return place

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        """Return the loader: after ``load_state()`` it continues with the samples that are not trained yet."""
        if num_batches and not self._run_state.is_loaded:
            raise UsageError(
                "skip_first_batches(): the agents know which samples are trained only after accelerator.load_state(): "
                "call that first"
            )
        return dataloader

    # Between the agents

    def gather(self, tensor: Any) -> Any:
        """Return the tensors of all agents, concatenated in the order of ranks."""
        rows = recursively_apply(lambda x: x if x.ndim else x[None], tensor)
        return send_to_device(concatenate(self._exchange(rows)), self.device)

    def gather_for_metrics(self, input_data: Any, use_gather_object: bool = False) -> Any:
        """Return the values of all agents for the present batch: each sample once, in the order of the dataset."""
        loader = self.gradient_state.active_dataloader
        count = loader.samples if isinstance(loader, AgentLoader) else None
        if isinstance(input_data, list) and (use_gather_object or holds_samples(input_data)):
            return send_to_device(list(chain(*self._exchange(input_data[:count]))), self.device)
        try:
            rows = recursively_apply(
                lambda x: x[:count] if x.ndim else x[None][:count], input_data, error_on_other_type=True
            )
        except TypeError:
            return list(chain(*self._exchange(input_data[:count])))
        return send_to_device(concatenate(self._exchange(rows)), self.device)

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        """Return the sum, the mean or the maximum over all agents."""
        if reduction == "none":
            return tensor
        return send_to_device(combine(self._exchange(tensor), reduction), self.device)

    def pad_across_processes(self, tensor: Any, dim: int = 0, pad_index: int = 0, pad_first: bool = False) -> Any:
        """Pad tensors to the same size on all agents."""
        return pad_equally(tensor, self._exchange, dim, pad_index, pad_first)

    @contextmanager
    def as_one_process(self) -> Iterator[None]:
        """Let a model compute the loss of this agent's samples alone.

        Models that detect objects divide it by the number of processes, of which they ask Accelerate.
        """
        state = PartialState()
        number, state.num_processes = state.num_processes, 1
        try:
            yield
        finally:
            state.num_processes = number

    def wait_for_everyone(self) -> None:
        """Return when all agents have called this."""
        self.agent.mean(0.0)

    def main_process_first(self) -> AbstractContextManager[None]:
        """Let the first agent run the block before the others do."""
        return self._first(self.is_main_process)

    def local_main_process_first(self) -> AbstractContextManager[None]:
        """Let the first agent of each machine run the block before the others do."""
        return self._first(self.is_local_main_process)

    @contextmanager
    def _first(self, is_first: bool) -> Iterator[None]:
        if not is_first:
            self.wait_for_everyone()
        yield
        if is_first:
            self.wait_for_everyone()

    def _exchange(self, value: Any) -> list[Any]:
        number = self.agent.members.number
        with torch.no_grad():  # (as in Accelerate)
            values = self.agent.gather(value)
        self.follow_members()
        loader = self.gradient_state.active_dataloader
        has_changed = self.agent.members.number != number
        if self.agent.team is not None:  # (its processes may notice a loss in different calls)
            has_changed = any(row[0] for row in self.agent.team.gather([has_changed]))
        if has_changed and isinstance(loader, AgentLoader) and not loader.trains:
            if self.repeats_evaluation:
                raise AgentLost()
            logger.warning(
                "an agent was lost during an evaluation, and the results for its samples are missing: evaluate again"
            )
        return values


class AgentScheduler(AcceleratedScheduler):  # type: ignore[misc]
    """Counts the agents before each step. An agent may have joined or left in the last exchange."""

    follow_members: Callable[[], None]

    def step(self, *args: Any, **kwargs: Any) -> None:
        """Make a step for each agent."""
        self.follow_members()
        super().step(*args, **kwargs)


class RunState:
    """How far the run is, for ``save_state()`` and ``load_state()``.

    Attributes:
        is_loaded: Whether the run continues from a saved state.
    """

    def __init__(self, accelerator: Accelerator) -> None:
        self._accelerator, self._loaded, self.is_loaded = accelerator, dict[str, Any](), False

    def state_dict(self) -> dict[str, Any]:
        """Return the samples that are trained, and what the strategy remembers."""
        return self._accelerator.agent.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Continue from there, once the models are prepared."""
        self._loaded, self.is_loaded = state_dict, True
        if self._accelerator.is_connected:
            self.apply()

    def apply(self) -> None:
        """The models are prepared."""
        if self._loaded:
            self._accelerator.agent.load_state_dict(self._loaded)
            self._loaded = {}


def _is_trained(model: torch.nn.Module) -> bool:
    return model.training and any(p.requires_grad for p in model.parameters())


class AgentLost(Exception):
    """An agent was lost during an evaluation, so the results for its samples are missing."""


class AgentLoader(DataLoaderStateMixin):  # type: ignore[misc]
    """The samples of a ``DataLoader``, divided among the agents.

    Whether a loop trains or evaluates is decided when it begins, by whether the model is in training mode. For training
    it is ``agent.shard()``. For evaluation all agents get the same number of batches, so that they can gather the
    results of each.

    Attributes:
        loader: The loader that was given to ``prepare()``.
        trains: Whether the present loop trains.
        samples: The number of samples in the present batch. 0 if it only repeats samples of other agents.
    """

    def __init__(self, loader: DataLoader[Any], accelerator: Accelerator, device: torch.device | None) -> None:
        self.loader, self._accelerator, self._device = loader, accelerator, device
        self.gradient_state = accelerator.gradient_state
        self.trains = False
        self.samples: int | None = None
        self._shard: Any = None
        self._epochs_before = 0
        """The epochs that were trained when the state was saved from which the script continues."""

    def __getattr__(self, name: str) -> Any:
        if name == "loader":
            raise AttributeError(name)
        return getattr(self.loader, name)

    def __len__(self) -> int:
        """The number of batches of each agent in an epoch, if all take part that were launched."""
        accelerator = self._accelerator
        return math.ceil(len(self.loader) / (1 if accelerator.split_batches else accelerator.agent.launched_size))

    def set_epoch(self, epoch: int) -> None:
        """Do nothing: the agents know the epoch."""

    def __iter__(self) -> Iterator[Any]:
        accelerator = self._accelerator
        self.trains = torch.is_grad_enabled() and any(map(_is_trained, accelerator._models))
        self.begin()
        try:
            for batch in self._training_batches() if self.trains else self._evaluation_batches():
                accelerator.follow_members()
                yield batch if self._device is None else send_to_device(batch, self._device)
        finally:
            self.end()

    @property
    def _batch_size(self) -> int | EllipsisType:
        """The number of samples of each agent in a step, if it is not that of the loader."""
        size, agents = self.loader.batch_size, self._accelerator.agent.launched_size
        if not self._accelerator.split_batches or size is None:
            return ...
        if size % agents:
            raise UsageError(
                f"split_batches=True: {agents} agents cannot share batches of {size} samples evenly: take a "
                f"batch_size that is a multiple of {agents}"
            )
        return size // agents

    def _training_batches(self) -> Iterator[Any]:
        accelerator = self._accelerator
        accelerator.connect()
        if self._shard is None:
            self._shard = accelerator.agent.shard(self.loader, self._batch_size)
            self._epochs_before = self._shard.ledger.completed_epochs if accelerator._run_state.is_loaded else 0
        while True:
            for batch in self._shard:
                self.samples = find_batch_size(batch) if self._shard.shard.batch_samples else 0
                self.end_of_dataloader = self._shard.is_last_batch
                yield batch
            if self._shard.shard.closed or self._shard.shard.epochs_after_pass > self._epochs_before:
                return  # (a script that continues begins with the epoch in which it was saved)

    def _evaluation_batches(self) -> Iterator[Any]:
        """Yield this agent's batches: the first agent has the first batch of the loader, and so on."""
        agent, loader = self._accelerator.agent, self.loader
        if not self._accelerator.is_connected:
            share_weights(agent, self._accelerator._own_models())
        is_alone = agent.is_waiting or agent.is_catching_up
        rank, size = (0, 1) if is_alone else (agent.rank, agent.size)
        if loader.batch_sampler is None or isinstance(loader.dataset, IterableDataset):
            yield from self._evaluation_stream(rank, size)
            return
        order = read_order(loader)
        steps = [order[start : start + size] for start in range(0, len(order), size)]
        own = [step[min(rank, len(step) - 1)] for step in steps]
        for number, batch in enumerate(read_batches(loader, own), 1):
            self.samples = len(own[number - 1]) if rank < len(steps[number - 1]) else 0
            self.end_of_dataloader = number == len(steps)
            yield batch

    def _evaluation_stream(self, rank: int, size: int) -> Iterator[Any]:
        """Do the same for a dataset that can only be read as a whole."""
        batches = iter(self.loader)
        step = list(islice(batches, size))
        while step:
            following = list(islice(batches, size))
            self.end_of_dataloader = not following
            own = step[min(rank, len(step) - 1)]
            self.samples = find_batch_size(own) if rank < len(step) else 0
            yield own
            step = following
