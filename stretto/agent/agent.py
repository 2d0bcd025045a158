"""The class ``Agent``: what a training script uses to train together with other processes."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from types import EllipsisType, TracebackType
from typing import TYPE_CHECKING, Any, Self, Unpack

import torch
from torch import Tensor, nn

from stretto.agent.components import AgentComponents
from stretto.agent.leaving import Departure
from stretto.agent.loaders import ShardRequest
from stretto.agent.logged_values import check_values, flatten
from stretto.agent.loop import Loop
from stretto.agent.own_device import warn_if_on_first_gpu
from stretto.agent.peers import Connected
from stretto.agent.preparation import Preparation
from stretto.agent.probation import PATIENCE
from stretto.agent.split_models import Replica
from stretto.agent.strategy_choice import StrategyChoice
from stretto.agent.written_weights import keeps_own_edits, mark_as_written
from stretto.checkpoint import Keep
from stretto.checkpoint.saver import DEFAULT_INTERVAL, Saver
from stretto.communicator import CommunicatorOptions
from stretto.communicator.channel import ProcessChannel
from stretto.core import Network, Strategy, World
from stretto.core.features import load_feature
from stretto.data import LoaderSettings, ShardedLoader, describe_loader
from stretto.errors import UsageError
from stretto.training.buckets.bucket import NEGLIGIBLE_WEIGHT, BufferRule
from stretto.training.buckets.nonfinite import NonFiniteRule
from stretto.training.model_state import model_tensors
from stretto.training.step import Meeting
from stretto.transport.report import Report

if TYPE_CHECKING:  # (features, for the types that scripts get)
    from stretto.parallel import Pipeline, ReplicaGroup
    from stretto.streams import MessageLoader, Start


class Agent:
    """One training process of a run. It keeps your model synchronized with the other agents.

    ``stretto.join()`` creates it. Your training loop stays plain PyTorch. If the script was started
    without ``stretto run`` or another launcher, the agent trains alone, and the same script works.

    Example:
        ```python
        agent = stretto.join()
        model, optimizer = agent.prepare(model, optimizer, strategy="allreduce")
        for x, y in agent.shard(dataset, batch_size=64, epochs=5):
            optimizer.zero_grad()
            loss = criterion(model(x), y)
            loss.backward()  # .grad is now the mean over all agents
            optimizer.step()
        ```

    The agent leaves the run when the process ends. To leave earlier, call ``leave()`` or use the agent in a ``with``
    statement.
    """

    def __init__(
        self,
        options: CommunicatorOptions | None = None,
        *,
        saver: Saver | None = None,
        on_leave: Callable[[], None] = lambda: None,
        patience: float = PATIENCE,
        components: AgentComponents | None = None,
    ) -> None:
        """Create an agent; scripts call ``stretto.join()`` instead.

        Args:
            options: How to communicate with the other agents. None if there are none.
            saver: Writes checkpoints, if the launcher asked for them.
            on_leave: Called when the agent has left the run.
            patience: Seconds for which this agent may keep the others waiting if it has joined them later.
            components: The parts of the agent, in place of ``options`` and ``saver``. The simulator passes its own.
        """
        if components is None:
            channel, track = (ProcessChannel(options), options.track) if options else (None, "")
            components = AgentComponents(channel, saver, track=track)
        self._components = components
        self._position, self._state, self._step = components.position, components.state, components.step
        self._strategy_choice = StrategyChoice(components)
        self._preparation = Preparation(components, self._strategy_choice)
        self.label = components.label
        """The number that the launcher gave to this agent. It never changes: use it for seeds and file names."""
        self.local_rank = 0
        """This agent's number on its machine, like ``LOCAL_RANK``. It never changes."""
        self.device = torch.device("cpu")
        """This agent's GPU, or the CPU if there is none. It never changes. ``.cuda()`` after ``join()`` uses it too."""
        self.link = components.link
        """The transport: ``"tcp"``, ``"shm"``, ..., or ``"none"`` if the agent trains alone."""
        self.team: ReplicaGroup | None = None
        """The processes of this agent if it has several (see ``stretto.parallel``), else None."""
        self.event_log = components.event_log
        """The event log of this agent, which ``stretto watch`` reads."""
        self.launched_size = 1
        """The number of agents that the launcher started. It does not change if agents fail."""
        self.prints_summary = False
        """Whether rank 0 reports at the end of a run which samples were trained."""
        self.loop = Loop(components)
        """For frameworks that run the training loop themselves. See :class:`stretto.agent.loop.Loop`."""
        self._start_time = time.monotonic()
        self._departure = Departure(components, on_leave, lambda: self.prints_summary)
        if options is not None:
            components.launcher_folder = options.state_path
            components.watch_for_hangs(patience)
        self._departure.register_at_exit()
        components.meet_others()
        if options is not None:
            components.take_over_process()

    # Training

    def prepare(
        self,
        *objects: Any,
        strategy: Strategy | str = "allreduce",
        buffers: BufferRule = "mean",
        grow: Callable[[], object] | None = None,
        nonfinite: NonFiniteRule = "warn",
        own_random: bool = True,
    ) -> Any:
        """Synchronize models and optimizers with the other agents from now on.

        Call it once, on all agents, before the training loop. All agents start from rank 0's weights.
        Afterwards the strategy decides what happens:

        * Strategies that exchange gradients (``allreduce``, ``demo``, ...): after ``backward()`` every ``.grad`` is the
          mean over all agents. Clip and scale gradients as usual.
        * Strategies with local steps (``diloco``, ``local_sgd``, gossip, ...): each agent trains its own weights, and
          ``optimizer.step()`` averages them periodically.

        An agent that joins during the training receives the current state of all objects given here.

        Example:
            ```python
            strategy = "diloco(16, outer=isotropic, codec=int4)"
            model, optimizer, scheduler = agent.prepare(model, optimizer, scheduler, strategy=strategy)
            ```

        Args:
            objects: Models, optimizers, and everything else with a state that must be equal on all agents, such as
                learning rate schedulers and a ``GradScaler``.
            strategy: How the agents synchronize, as text or as a value such as ``stretto.diloco(32)``. With ``"auto"``
                the agents choose a strategy themselves and may change it during the training; call ``observe()`` to
                tell them the loss.
            buffers: What happens to floating-point buffers, such as the running statistics of batch norm: ``"mean"``
                averages them over all agents, ``"broadcast"`` copies them from rank 0, ``"local"`` leaves
                them as they are.
            grow: Only for scripts that add layers during the training: a function that adds the next layer to the
                model and the optimizer. An agent that joins later, or resumes from a checkpoint, calls it until it has
                all layers that the others have.
            nonfinite: What to do if an optimizer is about to use gradients with NaN or infinity. Every setting logs the
                step and the parameter. ``"warn"`` then takes the step anyway, ``"skip"`` skips it on all agents, and
                ``"raise"`` ends the run. Steps that a ``GradScaler`` skips are not reported.
            own_random: Whether each agent draws other random numbers in loops over ``shard()``, also if all scripts
                set the same seed. If False, the generators are left to the script.

        Returns:
            The same objects in the same order: one object as itself, several as a tuple.

        Raises:
            Disagreement: The agents have different models, optimizers or strategies. The message says which agents
                differ, and where.
            UsageError: The strategy cannot be used with these objects.
        """
        self._departure.check_end_is_known()
        warn_if_on_first_gpu(objects, self.device, self.label)
        self._state.own_random &= own_random
        self._preparation.prepare(objects, strategy, buffers, grow, nonfinite)
        return objects[0] if len(objects) == 1 else objects

    def observe(self, loss: Tensor | float) -> None:
        """Report the loss of a batch.

        With ``strategy="auto"`` the agents need it to compare strategies. ``stretto watch`` shows it, and
        trackers get it as ``stretto/loss`` (see ``log()``).

        Example:
            ```python
            loss.backward()
            optimizer.step()
            agent.observe(loss)
            ```
        """
        self._components.metrics_logger.observe_loss(loss)
        if observers := self._components.loss_observers:
            value = float(loss.detach() if isinstance(loss, Tensor) else loss)
            for observe in observers:
                observe(value)

    def log(self, values: Mapping[str, Any] | None = None, /, **named: Any) -> None:
        """Record numbers at the current step, for ``stretto watch`` and for TensorBoard, MLflow or Weights & Biases.

        Each curve shows the mean over the agents that logged that name at that step. The call waits neither
        for other agents nor for a GPU, so any agent may make it at any time. What a restarted or resumed script logs
        while it passes through finished epochs is left out.

        Example:
            ```python
            agent.log(accuracy=(logits.argmax(1) == y).float().mean(), lr=scheduler.get_last_lr()[0])
            agent.log({"validation/loss": validation_loss})
            ```

        Args:
            values: Numbers, or tensors with one element, by name. Values in nested dicts are named ``outer/inner``.
            named: The same as keywords.

        Raises:
            UsageError: A value is not a number, or a name is not a short string.
        """
        if not isinstance(values, Mapping | None):
            raise UsageError("agent.log() takes names and values, as in agent.log(accuracy=0.9), or a dict of them")
        found = dict(flatten({**(values or {}), **named}))
        check_values(found)
        self._components.metrics_logger.add_values(found)

    def shard(
        self,
        dataset: Any,
        batch_size: int | EllipsisType | None = ...,
        epochs: int = 1,
        seed: int | None = None,
        *,
        workers: int | None = None,
        collate_fn: Callable[[list[Any]], Any] | None = None,
        shuffle: bool | None = None,
        balance: bool = False,
        max_batch_size: int | None = None,
        meet: int = 0,
        on_meet: Callable[[], object] = lambda: None,
        **settings: Unpack[LoaderSettings],
    ) -> ShardedLoader:
        """Return a data loader with this agent's part of a dataset.

        It replaces ``DataLoader`` and ``DistributedSampler``. Every sample is trained exactly once per epoch, even if
        agents join or fail. If the batches of the agents differ in size, their gradients are weighted, so that the
        result is the exact mean over samples.

        Example:
            ```python
            for epoch in range(5):
                for x, y in agent.shard(dataset, batch_size=64):
                    ...
            ```

            A script that has a ``DataLoader`` keeps all its settings:

            ```python
            loader = agent.shard(loader)
            for epoch in range(5):
                for x, y in loader:
                    ...
            ```

        Args:
            dataset: A PyTorch dataset, an iterable one included, a tuple of tensors, or a ``DataLoader``. Arguments
                given here override the settings of the ``DataLoader``.
            batch_size: The number of samples per step and agent; 1 by default, as for a ``DataLoader``.
            epochs: How many epochs one loop over the loader trains.
            seed: Determines the order of the samples. Use the same seed on all agents.
            workers: The number of worker processes that load samples; the same as ``num_workers``.
            collate_fn: Makes a batch from a list of samples, as for a ``DataLoader``.
            shuffle: Whether each epoch has a new random order: true by default, unless there is a sampler.
            balance: Give stragglers smaller batches, and the other agents larger ones, from the first exchanges on.
                The result then depends on timing, so runs are not reproducible bit for bit.
            max_batch_size: With ``balance``, the most samples that this agent gets in a batch. It may differ between
                agents, as the memory of their GPUs does, and must be at least ``batch_size``.
            meet: Only for parameter servers, where agents run asynchronously. Each time this many more samples are
                trained, all agents wait at a barrier and call ``on_meet()``.
            on_meet: The function for ``meet``. All agents have the same weights in it, and it may call ``mean()``.
            settings: The other arguments of ``DataLoader``, such as ``sampler``, ``num_workers`` and ``pin_memory``.

        Raises:
            UsageError: ``dataset`` is empty, or is not a dataset.
        """

        def create() -> ShardedLoader:
            self._components.own_batches.close()
            loader_options = describe_loader(
                dataset, batch_size, seed=seed, shuffle=shuffle, workers=workers, collate_fn=collate_fn, **settings
            )
            options = ShardRequest(loader_options, epochs, balance, Meeting(meet, on_meet), max_batch_size)
            return self._components.loaders.shard(options)

        replica = self._components.replica
        return create() if replica is None else replica.shard(dataset, create)

    def epochs(self, count: int) -> Iterator[int]:
        """Loop over the epochs from 0 to ``count - 1`` that the run has not finished.

        Unlike with ``range()``, a script that is resumed begins at the epoch of its checkpoint. A restarted agent draws
        one batch of epoch 0, rejoins with it, and continues in the other agents' epoch. Only loaders from ``shard()``
        can continue in the middle of an epoch.

        Example:
            ```python
            for epoch in agent.epochs(5):
                for x, y in loader:
                    ...
            ```
        """
        self.loop.plan(epochs=count)
        return (self._components.replica or self._step).epochs(count)

    def stream(
        self,
        source: Any,
        batch_size: int = 1,
        *,
        parse: Callable[[Any], Any] | None = None,
        collate_fn: Callable[[list[Any]], Any] | None = None,
        start: Start = "earliest",
        key: Callable[[Any], Any] | None = None,
        time: Callable[[Any], float] | None = None,
        late_after: float = 60.0,
        max_wait: float = 1.0,
        idle_timeout: float | None = None,
    ) -> MessageLoader:
        """Return a data loader for messages that arrive while the model is trained.

        Each message is trained exactly once, by one of the agents, even if agents join or fail. A run that
        resumes from a checkpoint continues after the last message that it contains.

        Example:
            ```python
            stream = agent.stream("redis://127.0.0.1:6379/clicks", batch_size=32, parse=to_tensors)
            for x, y in stream:
                loss = criterion(model(x), y)
                stream.evaluate(loss)  # on messages that the model has not seen
                loss.backward()
                ...
            ```

        Args:
            source: The path of a growing file, an address (``http://``, ``https://``, ``redis://``, ``kafka://``), or
                an iterable object with positions (:class:`stretto.streams.MessageSource`).
            batch_size: The number of messages per step and agent.
            parse: Makes a sample from a message. It raises an exception if the message is malformed.
            collate_fn: Makes a batch from a list of samples, as for a ``DataLoader``.
            start: Where to start without a checkpoint: with the ``"earliest"`` message, with the ``"latest"``, that is
                with those that arrive from now on, or after the last one that was ``"committed"`` to the source.
            key: Returns what identifies a message. Repeated messages are then left out.
            time: Returns the time of a message in seconds. Late messages are then counted.
            late_after: Seconds by which a message must be older than an earlier one to count as late.
            max_wait: Seconds after which an incomplete batch is trained.
            idle_timeout: Seconds without a message after which the loop ends. By default the loop waits forever.

        Raises:
            UsageError: The source is unknown, or its client is not installed.
        """
        if self.team is not None:
            raise UsageError("agent.stream(): an agent of several processes cannot read a stream: use agent.shard()")
        loader: MessageLoader = load_feature("streams")(
            self._components,
            source,
            batch_size,
            collate_fn,
            self.observe,
            start=start,
            parse=parse,
            key=key,
            time=time,
            late_after=late_after,
            max_wait=max_wait,
            idle_timeout=idle_timeout,
        )
        return loader

    # The weight of gradients, and when they are exchanged

    def weigh(self, share: float) -> None:
        """Set the weight of this agent's next gradients in the mean over agents.

        1 is the weight of an equal part. Call it before ``backward()``. You need it only if you load data without
        ``shard()``, which sets the weight for each batch.

        Example:
            ```python
            agent.weigh(len(x) * agent.size / samples_of_all_agents)
            loss.backward()
            ```
        """
        self._step.weight.set(share)

    @property
    def weight(self) -> float:
        """The weight of the present batch in the mean over agents: 1 for an equal part, 0 if it has no samples."""
        weight = self._step.weight.value
        return 0.0 if weight == NEGLIGIBLE_WEIGHT else weight

    def weigh_tokens(self, count: Tensor | float) -> None:
        """Average gradients over the tokens of all agents, for a loss that is a mean over tokens.

        If your loss is a mean over tokens, pixels or boxes, an agent with more of them should count for more. Call it
        on all agents, before each ``backward()``. Strategies with local steps ignore it.

        Example:
            ```python
            loss = cross_entropy(model(x)[mask], y[mask])
            agent.weigh_tokens(mask.sum())
            loss.backward()
            ```

        Args:
            count: The number of tokens of this agent.
        """
        count = count if self.team is None else self.team.weigh_tokens(float(count))
        if self._state.steps_together:
            own_count = 0.0 if self._position.data.repeats_samples else float(count)
            mean = self.mean(own_count)
            self.weigh(own_count / mean if mean > 0 else 1.0)

    def accumulate(self) -> AbstractContextManager[None]:
        """Accumulate gradients without exchanging them, like ``DistributedDataParallel.no_sync()``.

        The next ``backward()`` outside the context exchanges the sum.

        Example:
            ```python
            with agent.accumulate():
                loss_function(model(x1), y1).backward()
            loss_function(model(x2), y2).backward()  # exchanges the sum of both gradients
            optimizer.step()
            ```
        """
        return self._step.accumulate()

    def release(self) -> None:
        """Exchange the gradients accumulated under ``accumulate()`` now, without another ``backward()``."""
        self._step.release()

    @contextmanager
    def local(self) -> Iterator[None]:
        """Call ``backward()`` for a purpose other than training, such as a saliency map.

        Inside the context nothing is exchanged, so the other agents need not do the same. Afterwards every ``.grad`` is
        what it was before.

        Example:
            ```python
            with agent.local():
                model(image).max().backward()
                saliency = image.grad.abs()
            ```
        """
        gradients = [(p, p.grad) for model in self._components.modules for p in model.parameters()]
        values = self._components.values
        for p, _ in gradients:
            p.grad = None
        try:
            with self._step.weight.suspended(), self._step.accumulate(exchanged_later=False), values.local():
                yield
        finally:
            for p, gradient in gradients:
                p.grad = gradient

    # The run

    @property
    def members(self) -> World:
        """The agents that take part now, in the order of ranks.

        They change between two steps when agents join or leave.
        """
        return self._position.world

    @property
    def rank(self) -> int:
        """The rank of this agent, from 0 to ``size - 1``. Ranks are unique.

        If an agent fails, higher ranks move down, so there is always a rank 0. Do not cache the rank. A
        restarted agent gets its former rank unless another agent has it now. For seeds and file names use ``label``.
        """
        place = self._components.waiting_place
        self._departure.last_read_rank = rank = self._position.rank if place is None else place.rank
        return rank

    @property
    def size(self) -> int:
        """The current world size, like ``torch.distributed.get_world_size()``.

        An agent that waits to join counts all that were launched.
        """
        place = self._components.waiting_place
        return self._position.size if place is None else max(place.size, self.launched_size)

    @property
    def is_waiting(self) -> bool:
        """Whether this agent is still waiting to join a run that is in progress.

        It joins in its first backward pass. Until then ``mean()`` and ``gather()`` return without the others.
        """
        return self._position.is_waiting

    @property
    def is_catching_up(self) -> bool:
        """Whether this agent has joined, and its script has not reached the epoch of the others yet.

        Until then ``mean()`` and ``gather()`` return without them.
        """
        return self._position.catching_up

    @property
    def steps(self) -> int:
        """The number of steps of the run so far, the same on all agents. It also counts steps before a restart.

        With ``shard()`` each batch is a step, except that batches under ``accumulate()`` belong to the next one.
        Without it ``optimizer.step()`` counts, and the first reading resumes the run from its checkpoint. With ``asp``
        and ``ssp`` each batch of each agent is a step, and an agent estimates their number between synchronizations.

        With ``shard()`` a run resumes at its first batch. To read the steps before that, call ``resume()`` first.
        """
        self._components.own_batches.on_steps_read()
        self._components.early_steps.on_steps_read()
        return self._position.run_steps

    @property
    def network(self) -> Network:
        """The delay and the bandwidth between the agents, measured by ``prepare()``."""
        return self._state.network

    # Agreeing with the other agents

    def first(self, text: str) -> str:
        """Broadcast a string from rank 0 to all agents, and return it.

        For something that one agent decides, such as the name of a run. Call it on all agents before training starts.
        The text has at most 256 bytes. A restarted agent gets the same text as before.

        Example:
            ```python
            name = agent.first(f"run-{time.time():.0f}")
            ```
        """
        peers = self._components.peers
        if not peers.is_connected:
            return text
        return self.loop.agree(text, lambda: text if self.is_waiting else peers.broadcast_text(text) or "")

    def mean(self, value: Any, weight: Tensor | float | None = None) -> Any:
        """Return the mean over all agents. All agents get exactly the same result.

        Call it on all agents, between the same two steps: for a validation loss, or to decide something together.

        Example:
            ```python
            if agent.mean(losses.mean(), weight=len(losses)) > best_loss:  # all agents stop at the same time
                break
            ```

        After a resume or a restart, your loop passes through the finished epochs again. For those epochs, this method
        returns its original result, so the script makes the same decisions. An agent that still waits to join gets its
        own ``value``.

        Args:
            value: A number, a tensor, or dicts and lists of them. The result has the same form, and tensors keep their
                gradients, as in ``gather()``. But one element comes back as a ``float``, unless a backward pass can
                still go through it.
            weight: How much this agent's value counts, usually its number of samples.

        Raises:
            UsageError: The agents are not in step: parameter servers are used, and not all batches are trained.
        """
        return self._components.values.mean(value, weight)

    def sum(self, value: Any) -> Any:
        """Return the sum over all agents of a number, a tensor, or dicts and lists of them. See ``mean()``."""
        return self._components.values.sum(value)

    def barrier(self) -> None:
        """Wait until all agents reach this barrier, for example before they read a file that rank 0 has written."""
        self._components.values.barrier()

    def gather(self, value: Any, *, for_loss: bool | None = None) -> list[Any]:
        """Return the values that all agents pass, in the order of ranks, for example predictions or features.

        Call it on all agents, between the same two steps. If an agent is lost meanwhile, its value may be missing. An
        agent that still waits to join gets only its own value. Gradients flow back to the agent that a tensor came
        from, so a loss over gathered tensors trains as in one process. That needs a strategy without local steps.

        Example:
            ```python
            with torch.no_grad():
                outputs = [model(x) for x, _ in agent.shard(test_set, batch_size=64)]
            predictions = torch.cat(agent.gather(torch.cat(outputs)))  # in the order of test_set
            ```

        Args:
            value: A tensor, a number, a string, or lists, tuples and dicts of these.
            for_loss: Whether the rows of the tensors are samples for this step's loss. If so, the other agents don't
                get them from an agent that only repeats samples, whose :attr:`weight` is 0. By default this holds for
                tensors with gradients, and for their labels.
        """
        return self._components.values.gather_samples(value, for_loss)

    def broadcast(self, *models: nn.Module) -> None:
        """Copy rank 0's weights and buffers to all agents, for example after rank 0 has loaded a file.

        Call it on all agents, between the same two steps.

        Args:
            models: The models to copy, which need not be prepared. The default is all prepared models.
        """
        peers = self._components.peers_for("agent.broadcast()")
        peers.broadcast_tensors(model_tensors(models or self._state.models))
        mark_as_written(self._state, models or self._state.models)

    def digest(self) -> str:
        """Return a checksum of all parameters and buffers of the prepared models.

        Two agents with the same checksum have exactly the same weights.
        """
        return self._state.digest()

    def pull(self) -> None:
        """Fetch the current weights from the parameter servers, between two steps.

        The embedding layer fetches the rows that a batch needs. Call this if you need more, such as all rows of a table
        with the option ``lazy``. Without parameter servers it does nothing.
        """
        self._step.run(self._state.synchronizer.pull())

    def synchronize(self) -> None:
        """Give all agents the same weights now.

        With local steps (``diloco``, ``local_sgd``, ``asp``, ...) the weights of the agents differ between two
        exchanges. Call this on all agents, after the same batch, if the script leaves its loop early and then evaluates
        or saves the model. At the end of the data, the agents synchronize automatically.

        Between two exchanges of ``diloco`` it takes the plain mean, without an outer step. So it changes the training.

        Weights that the script has written since its last step, such as an EMA or a checkpoint, are never averaged. If
        they differ between agents, the call changes nothing, and each agent evaluates or saves its own weights.

        Example:
            ```python
            for x, y in loader:
                ...
                if agent.steps >= 1000:
                    break
            agent.synchronize()
            torch.save(model.state_dict(), "model.pt")
            ```
        """
        components = self._components
        if not keeps_own_edits(self._state, components.position, components.peers, self._step):
            self._step.synchronize()

    # Checkpoints

    def checkpoint(self, place: str, every: float = DEFAULT_INTERVAL, keep: Keep = Keep()) -> bool:  # noqa: B008
        """Write checkpoints regularly, and resume from the newest one if there is any.

        Call it after ``prepare()``, before the first batch. A checkpoint contains everything that
        was given to ``prepare()``, which samples are trained, and the random states of each agent. With the same number
        of agents the run continues exactly as if it had never stopped. With a different number, the remaining samples
        are redistributed.

        SIGTERM and SIGINT end the script after a checkpoint, unless it has handlers of its own. Another checkpoint is
        written when the agent leaves; if that fails, the process ends with a ``DataError``.

        Example:
            ```python
            model, optimizer = agent.prepare(model, optimizer)
            loader = agent.shard(dataset, batch_size=64, epochs=5)
            agent.checkpoint("s3://bucket/run", every=600)
            for x, y in loader:
                ...
            ```

        Args:
            place: The checkpoint directory, or a URL that fsspec supports. If the hosts do not share the directory,
                each host gets complete checkpoints.
            every: Seconds between two checkpoints.
            keep: Which older checkpoints are kept. By default the last three.

        Returns:
            Whether the run was resumed from a checkpoint.

        Raises:
            DataError: The directory is not writable, or the checkpoint is damaged or does not fit this script. (To
                change how a model is split over processes use ``stretto.parallel.save()`` and ``load()``.)
        """
        return self._components.checkpointer.save_to(place, every, keep)

    def resume(self) -> bool:
        """Resume from the launcher's ``--checkpoint`` directory now, instead of at the first batch.

        Call it on all agents, after ``prepare()``, if the script reads ``steps`` or evaluates the model before its
        first batch. It does nothing if the run has no checkpoint, or has resumed already.

        Returns:
            Whether this call has loaded a checkpoint.

        Raises:
            DataError: The checkpoint is damaged, or does not fit this script.
        """
        return self._components.checkpointer.resume()

    def state_dict(self) -> dict[str, Any]:
        """Return the progress of the run, for frameworks that write their own checkpoints.

        It contains which samples are trained and what the strategy remembers, such as outer momentum. Models,
        optimizers and schedulers are saved by the script. Otherwise use ``checkpoint()``, which saves everything.

        Example:
            ```python
            agent.synchronize()
            if agent.rank == 0:
                torch.save({"model": model.state_dict(), "run": agent.state_dict()}, "model.pt")
            ```
        """
        return self._state.progress_state()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Continue from where ``state_dict()`` was called, even with a different number of agents.

        Call it on all agents, after ``prepare()`` and before the first batch. Models and optimizers are loaded before
        ``prepare()``. If the strategy has changed, the new one starts without momentum.
        """
        self._step.wait_for_exchange()
        own = self._state.progress_state()
        if state_dict["strategies"] != own["strategies"]:
            state_dict = {**state_dict, "outers": own["outers"], "beside": own["beside"]}
        self._state.load_progress_state(state_dict)

    # The strategy

    def switch(self, strategy: Strategy | str) -> None:
        """Change the strategy of all agents during the training.

        Any agent may call it at any time. All agents change together, at the next full synchronization, and training
        continues meanwhile. Weights, optimizer states and outer momentum are kept. If agents ask for different
        strategies, these are used one after another, in the order of ranks.

        Example:
            ```python
            if agent.steps == 1000:
                agent.switch("diloco(32, outer=isotropic, codec=int4)")
            ```

        Raises:
            UsageError: The strategy cannot be used here, ``prepare()`` was called several times, or the agents choose
                the strategy themselves (``strategy="auto"``).
        """
        self._strategy_choice.request_switch(strategy)

    @property
    def strategy(self) -> Strategy:
        """The strategy that all agents use now.

        Raises:
            UsageError: ``prepare()`` was not called yet.
        """
        return self._strategy_choice.current

    # Models on several processes

    def parallelize(
        self, model: nn.Module, plan: Mapping[str, str] | None = None, example: Any = None, schedule: str = "1f1b"
    ) -> nn.Module:
        """Split a model over the processes of this agent, and return the part of this process.

        For models that do not fit into one process: start the agent with ``stretto.join(replica="tensor=2")``. Call
        this before the optimizer is created. An agent with one process gets the whole model back. The arguments are
        those of ``stretto.parallel.parallelize()``.

        Example:
            ```python
            agent = stretto.join(replica="tensor=2")
            model = agent.parallelize(model)
            optimizer = torch.optim.AdamW(model.parameters())
            model, optimizer = agent.prepare(model, optimizer)
            ```
        """
        replica = self._components.replica
        return model if replica is None else replica.parallelize(model, plan, example, schedule)

    def pipeline(self, stage: nn.Module, loss: Any, microbatches: int = 4) -> Pipeline:
        """Return a function that trains one batch on a model whose layers are split over processes.

        It computes the forward and the backward pass, and returns the loss.

        Example:
            ```python
            agent = stretto.join(replica="pipeline=2")
            stage = agent.parallelize(model)
            optimizer = torch.optim.AdamW(stage.parameters())
            stage, optimizer = agent.prepare(stage, optimizer)
            step = agent.pipeline(stage, torch.nn.functional.cross_entropy)
            for x, y in agent.shard(dataset, batch_size=64):
                loss = step(x, y)
                optimizer.step()
                optimizer.zero_grad()
            ```

        Args:
            stage: What ``parallelize()`` returned.
            loss: Computes the mean loss of a batch from the output and the targets.
            microbatches: How many parts a batch is split into.

        Raises:
            UsageError: The agent was not started with ``replica="pipeline=..."``.
        """
        if self.team is None or not self.team.has("pipeline"):
            raise UsageError("agent.pipeline(): there is no pipeline: call stretto.join(replica='pipeline=2')")
        assert self._components.replica is not None
        pipeline: Pipeline = self._components.replica.pipeline(stage, loss, microbatches)
        return pipeline

    def _split(self, team: ReplicaGroup, create_replica: Callable[[AgentComponents], Replica]) -> None:
        """Make this process one of several that hold the agent's model together."""
        self.team, self._components.replica = team, create_replica(self._components)
        self._departure.register_at_exit()  # (leave before the group is closed)

    # The end

    def report(self) -> Report:
        """Return how many bytes were sent and received so far, and where the time went.

        Example:
            ```python
            report = agent.report()
            print(f"sent {report.bytes_sent / 1e6:.1f} MB, waited {report.waiting:.1f} of {report.seconds:.1f} s")
            ```
        """
        peers, seconds = self._components.peers, time.monotonic() - self._start_time
        if not (isinstance(peers, Connected) and peers.is_connected):
            return Report(seconds=seconds)
        return replace(
            peers.statistics(), waiting=peers.waiting_seconds, seconds=seconds, staleness=self._position.staleness
        )

    def leave(self) -> None:
        """Leave the run. The other agents continue without this one.

        When the process exits, its agent leaves automatically.
        """
        self._departure.on_request()

    def __enter__(self) -> Self:
        self._departure.is_in_block = True
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._departure.at_end_of_block(error)
