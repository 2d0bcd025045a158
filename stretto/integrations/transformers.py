"""Hugging Face's ``Trainer`` over Stretto: import it from here, and choose a strategy.

    from stretto.integrations.transformers import Trainer

    trainer = Trainer(model, args, train_dataset=..., strategy="diloco(every=8, codec=int4)")

For another subclass of ``transformers.Trainer``, inherit from both: ``class MyTrainer(Trainer, Seq2SeqTrainer): ...``

To Trainer each agent is a process of its own without ``torch.distributed``. Its ``Accelerator`` is that of
:mod:`stretto.integrations.accelerate`, which evaluates over all agents. The training data comes from ``agent.shard()``.
It decides when an epoch and the training end, since agents have more steps to make if one of them is lost.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, fields
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import torch
import transformers
from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR
from transformers.trainer_callback import ExportableState, ProgressCallback
from transformers.trainer_utils import get_last_checkpoint

from stretto.agent.agent import Agent
from stretto.agent.join import join_once
from stretto.checkpoint import packing
from stretto.core import Strategy
from stretto.core.frameworks import check_framework
from stretto.core.logging import logger
from stretto.core.torch_internals import has_process_group
from stretto.errors import UsageError
from stretto.integrations.accelerate import Accelerator, AgentLost
from stretto.integrations.trainer_data import TrainingData

if TYPE_CHECKING:
    from stretto.integrations.split_trainer import SplitTraining

_FILE: Final = "stretto.state"
"""The file in Trainer's checkpoints that says which samples are trained."""

check_framework(
    "transformers",
    {
        transformers.Trainer: """
            create_accelerator_and_postprocess evaluation_loop get_batch_samples get_resumed_dataloader
            get_train_dataloader log prediction_step save_model set_initial_training_values train training_step
            _globalstep_last_logged _track_num_input_tokens _load_best_model _load_from_checkpoint
            _load_optimizer_and_scheduler _save _save_optimizer_and_scheduler""",
        transformers.TrainingArguments: "main_process_first n_gpu _setup_devices",
        transformers.TrainerCallback: "on_epoch_end on_optimizer_step on_save on_step_end on_train_begin",
    },
)
_main_process_first: Final = transformers.TrainingArguments.main_process_first


@contextmanager
def main_process_first(self: Any, local: bool = True, desc: str = "work") -> Iterator[None]:
    """Let the first agent, or that of each machine (``local``), run the block before the others do."""
    if has_process_group():
        with _main_process_first(self, local, desc):
            yield
        return
    agent = join_once()
    hosts = agent.members.hosts
    is_first = agent.rank == 0 or (local and not agent.is_waiting and hosts.index(hosts[agent.rank]) == agent.rank)
    if not is_first:
        agent.barrier()
    yield
    if is_first:
        agent.barrier()


transformers.TrainingArguments.main_process_first = main_process_first


class Trainer(transformers.Trainer):  # type: ignore[misc]
    """A drop-in replacement for ``transformers.Trainer`` that trains with any Stretto strategy.

    Args:
        strategy: How the agents synchronize; see ``agent.prepare()``.
        agent: The agent, if the script has called ``stretto.join()`` itself. With ``replica="sharded=N"`` (FSDP) or
            ``"tensor=N"`` the model is divided over the processes of the agent.
        args, kwargs: The arguments of ``transformers.Trainer``. ``per_device_train_batch_size`` is the batch size per
            agent, or per process with ``sharded=N``.

    Raises:
        UsageError: A training argument is not supported with Stretto.
    """

    accelerator: Accelerator

    def __init__(
        self, *args: Any, strategy: Strategy | str = "allreduce", agent: Agent | None = None, **kwargs: Any
    ) -> None:
        self._strategy, self._given_agent = strategy, agent
        self._data: TrainingData | None = None
        self._resumed_from: Path | None = None
        self._last_batch: dict[str, Any] = {}
        self._first_step = self._logged_step = 0
        self._missed_steps: list[tuple[int, int]] = []
        """The ranges of steps that the run has made without this process."""
        self._split: SplitTraining | None = None
        super().__init__(*args, **kwargs)
        self.args.average_tokens_across_devices = False  # (agent.weigh_tokens() does it)
        self.callback_handler.callbacks.insert(0, AgentCallback(self))

    @property
    def agent(self) -> Agent:
        """The agent of this process."""
        return self.accelerator.agent

    def create_accelerator_and_postprocess(self) -> None:
        """Create the ``Accelerator``, and join the run."""
        if self._given_agent is not None and self._given_agent.team is not None:
            from stretto.integrations.split_trainer import SplitTraining  # noqa: PLC0415  (slow to import)

            self._split = SplitTraining(self, self._given_agent.team)
        check_arguments(self.args)
        super().create_accelerator_and_postprocess()
        self.accelerator.__class__ = Accelerator  # (Trainer creates it by name)
        self.accelerator.join(self._strategy, self._given_agent)
        self.accelerator.repeats_evaluation = True
        self.args._n_gpu = min(1, self.args.n_gpu)  # (else Trainer takes all GPUs of the machine)
        if self.args.device.type == self.agent.device.type != "cpu":
            self.args._setup_devices = self.agent.device

    def train(self, resume_from_checkpoint: str | bool | None = None, *args: Any, **kwargs: Any) -> Any:
        """Train on all agents; see ``transformers.Trainer.train()``."""
        if self._data is not None:
            raise UsageError(
                "Trainer.train() was called a second time: the agents can train once in a process. Start the script "
                "again, with resume_from_checkpoint"
            )
        if self._split is not None:
            self._split.check_optimizer()
        if resume_from_checkpoint:
            found = (
                get_last_checkpoint(self.args.output_dir) if resume_from_checkpoint is True else resume_from_checkpoint
            )
            self._resumed_from = None if found is None else Path(found)
        output = super().train(resume_from_checkpoint, *args, **kwargs)
        if self.args.load_best_model_at_end:  # (the checkpoint may be on the machine of the first agent only)
            self.agent.broadcast()
        return output._replace(training_loss=output.metrics["train_loss"])

    # Training data

    def get_train_dataloader(self) -> TrainingData:
        """Return this agent's part of the training data."""
        args, loader = self.args, super().get_train_dataloader().loader
        seed = args.seed if args.data_seed is None else args.data_seed
        epochs = sys.maxsize if args.max_steps > 0 else math.ceil(args.num_train_epochs)
        self._data = TrainingData(self.agent, loader, args.gradient_accumulation_steps, epochs, seed)
        return self._data

    def get_resumed_dataloader(self, dataloader: TrainingData, num_batches: int) -> TrainingData:
        """Return the training data, which continues with the samples that are not trained yet."""
        return dataloader

    def set_initial_training_values(self, args: Any, dataloader: TrainingData) -> Any:
        """Return how long the training is. The limits of epochs are so high that the data decides when they end."""
        if not isinstance(dataloader, TrainingData):
            raise UsageError(
                f"{type(self).__name__}.get_train_dataloader() returned a {type(dataloader).__name__}, which gives all "
                "samples to each agent: override _get_train_sampler() instead, or pass another train_dataset"
            )
        epochs, _, *numbers, max_steps = super().set_initial_training_values(args, dataloader)
        return (sys.maxsize if args.max_steps > 0 else epochs, max_steps * self.agent.size + 1, *numbers, max_steps)

    def get_batch_samples(self, epoch_iterator: Iterator[Any], num_batches: int, device: Any) -> Any:
        """Return the batches for the next step, and how many tokens they have.

        There are always as many as ``gradient_accumulation_steps``, since Trainer counts them. Empty ones come first.
        """
        batches = next(epoch_iterator, None)
        if batches is None:
            assert self._data is not None
            self.control.should_epoch_stop = True
            self.control.should_training_stop |= self._data.is_finished
            return [], None
        found, tokens = super().get_batch_samples(iter(batches), len(batches), device)
        if tokens is not None:
            self.agent.weigh_tokens(tokens if self.agent.weight else 0)
        self._batches_in_step, self._last_batch = len(found), found[-1]
        return [{}] * (num_batches - len(found)) + found, tokens

    def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Tensor:
        """Train a batch. Returns its loss, weighted so that the mean over agents is that over all samples."""
        if not inputs:
            return torch.zeros((), device=self.args.device)
        self.current_gradient_accumulation_steps = self._batches_in_step
        with self.accelerator.as_one_process():
            train: Callable[[Any, Any], Tensor] = partial(super().training_step, model)
            train = train if self._split is None else partial(self._split.train_part, train)
            loss = train(inputs, num_items_in_batch)
        return loss * self.agent.weight

    def prediction_step(self, *args: Any, **kwargs: Any) -> Any:
        """Evaluate a batch."""
        with self.accelerator.as_one_process():
            return super().prediction_step(*args, **kwargs)

    def _track_num_input_tokens(self, inputs: Any) -> None:
        """Count the tokens of a batch. Trainer sums them over agents, so one without a batch takes part, too."""
        if not inputs:
            inputs = {name: x[:0] for name, x in self._last_batch.items() if isinstance(x, Tensor)}
        super()._track_num_input_tokens(inputs)

    # What all agents do together

    def evaluation_loop(self, *args: Any, **kwargs: Any) -> Any:
        """Evaluate over all agents. If one is lost meanwhile, the others begin again."""
        self.agent.synchronize()
        while True:
            if self._split is not None:  # (so that all its processes know the same members)
                self.accelerator.wait_for_everyone()
            self.gather_function = partial(  # (Seq2SeqTrainer takes one that returns some samples twice)
                self.accelerator.gather_for_metrics, use_gather_object=self.args.eval_use_gather_object
            )
            try:
                return super().evaluation_loop(*args, **kwargs)
            except AgentLost:
                logger.info("an agent was lost during an evaluation, which begins again")

    def log(self, logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        """Log values. The loss is the mean over all agents."""
        for name, first in ("loss", self._logged_step), ("train_loss", self._first_step):
            if name in logs:
                logs[name] = self._mean_loss(logs[name], first)
        self._logged_step = self.state.global_step if "loss" in logs else self._logged_step
        self.agent.loop.log({_in_section(name): value for name, value in logs.items()})
        super().log(logs, *args, **kwargs)

    def _mean_loss(self, loss: float, first: int) -> float:
        """Return the mean over agents of the mean loss since step ``first``.

        Trainer divides by all steps. An agent that has missed some of them counts only if all agents have.
        """
        steps = self.state.global_step - first
        own_steps = steps - sum(max(0, end - max(begin, first)) for begin, end in self._missed_steps)
        weight = 1.0 if own_steps == steps else 1e-9
        mean: float = self.agent.mean(loss * steps / own_steps if own_steps > 0 else loss, weight=weight)
        return mean

    def save_model(self, output_dir: str | None = None, _internal_call: bool = False) -> None:
        """Save the model on the first agent."""
        if _internal_call:
            self.agent.synchronize()
        super().save_model(output_dir, _internal_call)
        if _internal_call:  # (the other agents look for the files)
            self.accelerator.wait_for_everyone()

    def _save(self, output_dir: str | None = None, *args: Any, **kwargs: Any) -> None:
        output_dir = output_dir or self.args.output_dir
        (super()._save if self._split is None else self._split.save_model)(output_dir, *args, **kwargs)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        (super()._save_optimizer_and_scheduler if self._split is None else self._split.save_optimizer)(output_dir)

    def _load_from_checkpoint(self, checkpoint: str, *args: Any) -> None:
        (super()._load_from_checkpoint if self._split is None else self._split.load_model)(checkpoint, *args)

    def _load_optimizer_and_scheduler(self, checkpoint: str) -> None:
        (super()._load_optimizer_and_scheduler if self._split is None else self._split.load_optimizer)(checkpoint)

    def _load_best_model(self) -> None:
        super()._load_best_model() if self._split is None else self._split.load_model(self.state.best_model_checkpoint)

    @property
    def _run_file(self) -> str:
        return _FILE if self._split is None else self._split.file_of_part(_FILE)

    def begin_run(self) -> None:
        """Synchronize the model, the optimizer and the progress of Trainer from now on."""
        self._first_step = self._logged_step = self.state.global_step
        self.accelerator.connect(self.lr_scheduler, Progress(self))
        self.agent.loop.plan(epochs=self.args.num_train_epochs * (self.args.max_steps <= 0), steps=self.args.max_steps)
        if self._resumed_from is None:
            return
        file = self._resumed_from / self._run_file
        if file.exists():
            packed = torch.frombuffer(bytearray(file.read_bytes()), dtype=torch.uint8)
            self.agent.load_state_dict(packing.unpack(packed))
        elif not self.args.ignore_data_skip:
            raise UsageError(
                f"{self._resumed_from} was not written by Stretto's Trainer, so it does not say which samples are "
                "trained: set ignore_data_skip=True to train all of them again"
            )

    def save_run(self) -> None:
        """Write into the last checkpoint which samples are trained."""
        folder = Path(self.args.output_dir) / f"checkpoint-{self.state.global_step}"
        if (self.args.should_save if self._split is None else self._split.saves) and folder.exists():
            (folder / self._run_file).write_bytes(packing.pack_new(self.agent.state_dict()).numpy().data)

    def follow_run(self) -> None:
        """Adapt the number of steps, and the learning rate with it, to the present number of agents.

        Called after each optimizer step, before the scheduler's.
        """
        args, state, data = self.args, self.state, self._data
        assert data is not None
        self.accelerator.follow_members()
        was_first, state.is_world_process_zero = state.is_world_process_zero, self.is_world_process_zero()
        state.is_local_process_zero = self.is_local_process_zero()
        if state.is_world_process_zero and not was_first:
            self._show_progress()
        if args.max_steps > 0 or data.steps_per_epoch is None:
            return
        steps_left = data.steps_until(args.num_train_epochs)
        state.max_steps = state.global_step + 1 + steps_left
        if isinstance(self.lr_scheduler, LambdaLR):
            planned = math.ceil(args.num_train_epochs * len(data) / args.gradient_accumulation_steps)
            advance = (planned - self.lr_scheduler.last_epoch) / (steps_left + 1)
            if advance != 1:
                self.lr_scheduler.last_epoch += advance - 1

    def _show_progress(self) -> None:
        """Show the progress bar of the first agent, which was lost."""
        for callback in self.callback_handler.callbacks:
            if isinstance(callback, ProgressCallback) and callback.training_bar is None:
                callback.on_train_begin(self.args, self.state, self.control)


class Progress:
    """What Trainer and its callbacks count, for agents that join later. It is equal on all agents."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer

    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain values."""
        trainer = self._trainer
        counts: dict[str, Any] = asdict(trainer.state) | {"stateful_callbacks": {}}
        callbacks = [callback.state()["attributes"] for callback in self._callbacks]
        return {"state": json.dumps([counts, callbacks]), "logged": trainer._globalstep_last_logged}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load what :meth:`state_dict` returned."""
        trainer = self._trainer
        counts, callbacks = json.loads(state_dict["state"])
        trainer._missed_steps.append((trainer.state.global_step, counts["global_step"] + trainer.agent.is_waiting))
        trainer._logged_step = state_dict["logged"]
        own = {"stateful_callbacks", "is_local_process_zero", "is_world_process_zero"}
        for field in fields(trainer.state):
            if field.name in counts and field.name not in own:
                setattr(trainer.state, field.name, counts[field.name])
        for callback, attributes in zip(self._callbacks, callbacks, strict=True):
            vars(callback).update(attributes)
        trainer._globalstep_last_logged = state_dict["logged"]

    @property
    def _callbacks(self) -> list[ExportableState]:
        return [one for one in self._trainer.callback_handler.callbacks if isinstance(one, ExportableState)]


class AgentCallback(transformers.TrainerCallback):  # type: ignore[misc]
    """Tells the agent where Trainer is. It comes before all other callbacks."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer

    def on_train_begin(self, *args: Any, **kwargs: Any) -> None:
        """Model, optimizer and scheduler are there, and loaded from a checkpoint."""
        self._trainer.begin_run()

    def on_optimizer_step(self, *args: Any, **kwargs: Any) -> None:
        """The optimizer has made a step, and the scheduler has not."""
        self._trainer.follow_run()

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Trainer has counted the step."""
        data = self._trainer._data
        state.epoch = state.epoch if data is None or data.progress is None else data.progress

    def on_epoch_end(self, *args: Any, **kwargs: Any) -> None:
        """An epoch or the training ends. Trainer may not have exhausted its data."""
        self._trainer.agent.synchronize()

    def on_save(self, *args: Any, **kwargs: Any) -> None:
        """Trainer has written a checkpoint."""
        self._trainer.save_run()


def _in_section(name: str) -> str:
    """Return the name that Trainer gives a value in TensorBoard, such as ``eval/loss`` for ``eval_loss``."""
    section, _, rest = name.partition("_")
    return f"{section}/{rest}" if section in ("eval", "test") and rest else f"train/{name}"


def check_arguments(args: Any) -> None:
    """Refuse what Trainer cannot do over Stretto.

    Raises:
        UsageError: The message says what to use instead.
    """
    refused = {
        "fsdp in an agent of one process": (bool(args.fsdp), "pass agent=stretto.join(replica='sharded=2')"),
        "deepspeed": (args.deepspeed is not None, "leave it out; optimizer states can be sharded inside an agent"),
        "auto_find_batch_size": (args.auto_find_batch_size, "set per_device_train_batch_size"),
        "split_batches": (
            args.accelerator_config.split_batches,
            "leave it out, and divide per_device_train_batch_size by the number of agents",
        ),
        "train_sampling_strategy='batch_rebalance'": (
            args.train_sampling_strategy == "batch_rebalance",
            "take 'group_by_length'",
        ),
    }
    for name, (is_used, advice) in refused.items():
        if is_used:
            raise UsageError(f"Trainer: {name} does not work over Stretto: {advice}")
