"""``agent.loop``: the interface for code that runs the training loop in place of the script.

In a script, the loader of ``agent.shard()`` tells the agent where steps begin, and when to resume and to save. Three
kinds of code have no such loader, or need more than it does. They use :class:`Loop`, and no private part of an agent:

* :mod:`stretto.integrations` run the loop of a framework, and need only sections 1 and 2 of the class.
* :mod:`stretto.rl` has no dataset, so it marks the steps itself (section 3)::

      loop.drive()
      loop.resume()
      while training:
          loop.begin_step()
          ...  # backward() and optimizer.step()
          loop.save_if_due()

* :mod:`stretto.joined` trains in other processes. Its agent only holds the weights, and exchanges them when
  :meth:`Loop.exchange` is called (section 4).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.swa_utils import AveragedModel

from stretto.agent.components import AgentComponents
from stretto.agent.logged_values import flatten, is_name, is_number
from stretto.agent.peers import Connected
from stretto.checkpoint.state_dict import Stateful
from stretto.communicator import Communicator
from stretto.core import Network, Strategy
from stretto.hooks.shared.manual_edits import ManualEdits
from stretto.training.clock import Clock
from stretto.training.local.synchronizer import ExchangeOrder, LocalTrainingSynchronizer
from stretto.training.peers import Peers


class Loop:
    """Forwards a framework's calls to the parts of an agent. It has no state of its own, and is not public.

    A method that exchanges with the other agents blocks until all have called it. If one of them fails meanwhile, the
    others finish or repeat the exchange without it, as they do in a script.
    """

    def __init__(self, components: AgentComponents) -> None:
        self._components = components
        self._position = components.position
        self._state = components.state
        self._step = components.step

    # 1. What was given to prepare()

    @property
    def models(self) -> Sequence[nn.Module]:
        """The models that were given to ``prepare()``."""
        return self._components.modules

    @property
    def optimizers(self) -> list[Optimizer]:
        """The optimizers that were given to ``prepare()``."""
        return self._state.optimizers

    @property
    def requested_strategy(self) -> str:
        """The strategy that ``prepare()`` was given first, as text. It may be ``"auto"``."""
        return self._state.requested_strategy

    def strategy_of(self, model: nn.Module) -> Strategy:
        """Return the current strategy of a model, which must have been given to ``prepare()``."""
        return next(prepared.strategy for prepared in self._state.prepared if model in prepared.models)

    @property
    def steps_together(self) -> bool:
        """Whether there are other agents, and each optimizer step uses the mean of all their gradients."""
        return not self._components.peers.is_alone and self._state.steps_together

    @property
    def exchanges_between_steps(self) -> bool:
        """Whether the strategy exchanges outside of the backward pass, as ``diloco`` does."""
        return self._state.synchronizer.exchanges_between_steps

    @property
    def weights_differ(self) -> bool:
        """Whether the agents have trained since their weights were last made equal."""
        return self._state.synchronizer.weights_differ

    @property
    def uses_servers(self) -> bool:
        """Whether parameter servers hold the weights."""
        return self._state.synchronizer.uses_servers

    # 2. Calls for any framework

    def leave_setup_to_script(self) -> None:
        """Turn off the agent's checks of the script, and its handling of seeds. Call it right after ``join()``.

        This is for scripts that are already distributed, as with DDP. They must make the initial weights equal, divide
        the data and seed their generators themselves.
        """
        self._components.leave_process_to_script()

    def peers_for(self, call: str) -> Peers:
        """Return the other agents, for a gather or broadcast that all agents make between the same two steps.

        An agent that has left the run, or is still catching up with it, gets peers that contain only itself.

        Args:
            call: what error messages call the exchange.

        Raises:
            UsageError: the agents are at different steps, because they use asynchronous parameter servers.
        """
        return self._components.peers_for(call)

    def agree[T](self, own: T, broadcast: Callable[[], T]) -> T:
        """Return the result of ``broadcast()``, and record it for agents that start later.

        A restarted script makes its calls when the others are long past them. So it gets the result that the same call
        had at the start of the run. Only calls before the first optimizer step are recorded.

        Args:
            own: this agent's value. It is returned in place of a recorded one of another type.
            broadcast: returns the value of one agent on all agents.
        """
        return self._components.setup_values.agree(own, broadcast)

    def synchronize_weights(self) -> None:
        """Give all agents the same trained weights. Unlike ``agent.synchronize()``, it leaves frozen ones alone."""
        self._step.synchronize(followers=False)

    @property
    def edits(self) -> ManualEdits | None:
        """The detector of weights that the script writes by hand; None if the strategy needs none.

        For an optimizer that was not given to ``prepare()``, call its ``compare()`` before each step and its
        ``record()`` after it. Otherwise the step counts as such a write.
        """
        return self._state.synchronizer.edits

    def call_after_rounds(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` after each round of messages with the other agents, as a sign of progress.

        A large exchange has many rounds. The callback replaces the previous one. The agent must be connected.
        """
        assert self._components.communicator is not None
        self._components.communicator.after_round = callback

    def set_followers(self, copies: Sequence[AveragedModel]) -> None:
        """Have these EMA or SWA models averaged across agents, after each epoch and in ``agent.synchronize()``."""
        self._state.followers = list(copies)

    def log(self, values: Mapping[Any, Any]) -> None:
        """Log the numbers among ``values``, as ``agent.log()`` does. Texts, images and invalid names are ignored."""
        found = {name: value for name, value in flatten(values) if is_name(name) and is_number(value)}
        self._components.metrics_logger.add_values(found)

    def plan(self, *, epochs: float | None = None, steps: int | None = None) -> None:
        """Set the length of the training, from which the time left is estimated. It does not stop the training."""
        metrics = self._components.metrics_logger
        metrics.planned_epochs = max(0, epochs or 0)
        metrics.planned_steps = max(0, steps or 0)

    def count_shared_bytes(self) -> int:
        """Return the bytes that this agent has exchanged through shared memory. ``agent.report()`` lacks them."""
        peers = self._components.peers
        return peers.count_shared_bytes() if isinstance(peers, Connected) and peers.is_connected else 0

    # 3. Loops without a loader: stretto.rl

    def drive(self) -> None:
        """Take over from the loader. From now on the agent does not begin a step, resume or save by itself.

        The caller does that with :meth:`begin_step`, :meth:`resume` and :meth:`save_if_due`.
        """
        self._step.loops.drive()

    def resume(self) -> bool:
        """Load the newest checkpoint, and return whether there was one. All agents call it before their first step.

        Raises:
            DataError: the checkpoint is damaged, or does not fit the script.
        """
        return self._components.resume()

    def save_if_due(self) -> None:
        """Save a checkpoint if one is due. All agents call it between the same two steps.

        After SIGTERM or Ctrl-C, it ends the script once all steps are saved.
        """
        self._components.save_if_due()

    def keep(self, part: Stateful) -> None:
        """Add an object to all checkpoints. Each agent saves and restores its own state of it."""
        if all(part is not kept for kept in self._state.own_parts):
            self._state.own_parts.append(part)

    def begin_step(self) -> None:
        """Begin a step. Its first exchange of gradients counts the step, and lets waiting agents join."""
        self._step.begin()

    def extend_step(self) -> None:
        """Make the next exchange of gradients a part of the current step. No agent joins in it."""
        self._step.extend()

    def count_step(self) -> None:
        """Add one to ``agent.steps``, for a step that has no exchange. All agents must count it."""
        self._position.on_step_without_exchange()

    @contextmanager
    def step_without_exchange(self) -> Iterator[None]:
        """Count a step, and exchange no gradients inside the context. All agents must compute the same step."""
        self.count_step()
        with self._step.accumulate(exchanged_later=False):
            yield

    def leave_out(self, steps: int) -> None:
        """Skip the exchanges of the next ``steps`` optimizer steps.

        An agent that joins in the middle of an update uses it for the steps that the others have already made.
        """
        self._step.leave_out(steps)

    def fall_behind(self) -> None:
        """Mark the script as behind the run: it repeats code that the other agents have finished.

        Until :meth:`catch_up`, its gathers and broadcasts involve only itself, since nobody would answer them.
        """
        self._position.on_trained_part_reached()

    def catch_up(self) -> None:
        """Mark the script as level with the run, so that its gathers and broadcasts reach the others again."""
        self._position.on_caught_up()

    @property
    def has_requests(self) -> bool:
        """Whether this agent needs an exchange of gradients or weights to deliver a request, as for a checkpoint."""
        return self._step.requests().need_exchange

    def request_full_synchronization(self) -> None:
        """Ask for the mean of all agents' weights soon. Only strategies that average with a few peers need that."""
        self._state.synchronizer.request_full_synchronization()

    def common_value(self, buffer: Tensor) -> Tensor | None:
        """Return the value that a buffer had on all agents after the last exchange; None if it is not exchanged."""
        shared = (buffers.shared_tensors() for buffers in self._state.exchanged_buffers)
        return next((tensors[id(buffer)] for tensors in shared if id(buffer) in tensors), None)

    def mark_buffers_as_common(self) -> None:
        """Record the current buffers of the models as their common values. They must be equal on all agents."""
        self._state.mark_buffers_as_common()

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Add the time inside the context to ``agent.report().waiting``, which omits gathers and broadcasts."""
        begin = time.perf_counter()
        yield
        if self._components.communicator is not None:
            self._components.communicator.waiting_seconds += time.perf_counter() - begin

    # 4. Training in other processes: stretto.joined

    @property
    def communicator(self) -> Communicator:
        """It moves the gradients of those processes. Even the only agent of such a run has one."""
        assert self._components.communicator is not None
        return self._components.communicator

    def allow_other_builds(self) -> None:
        """Accept agents with another build of this PyTorch release. That is safe if only weights are exchanged."""
        self._components.needs_same_build = False

    def allow_idle_agents(self) -> None:
        """Leave agents without an update out of the outer step. All agents call it before ``prepare()``."""
        self._components.synchronizers.has_idle_agents = True

    def assume_network(self, network: Network) -> None:
        """Make ``prepare()`` use these link speeds, and not measure them. All agents must pass the same values."""
        self._components.known_network = network

    def compute_exchanges_on(self, device: torch.device) -> None:
        """Compute the exchanges of parameters in CPU memory on this GPU. Call it before ``prepare()``.

        The CPU computes what does not fit there; see :attr:`device_lacks_room`.
        """
        self._components.synchronizers.device = device

    @property
    def device_lacks_room(self) -> bool:
        """Whether the CPU has computed a part of an exchange because the GPU was out of memory."""
        synchronizer = self._state.synchronizer
        return (
            isinstance(synchronizer, LocalTrainingSynchronizer) and synchronizer.pseudo_gradients.on_device.lacks_room
        )

    @property
    def local_steps(self) -> LocalTrainingSynchronizer:
        """The synchronizer of the current strategy, which must have local steps."""
        synchronizer = self._state.synchronizer
        assert isinstance(synchronizer, LocalTrainingSynchronizer)
        return synchronizer

    def exchange(
        self,
        clock: Clock,
        steps: int,
        share: float,
        order: ExchangeOrder | None = None,
        *,
        written: Sequence[Tensor] = (),
    ) -> bool:
        """Count ``steps`` local steps that were made elsewhere, and make the exchanges that are due after them.

        The caller has already copied the trained weights into the prepared model.

        Args:
            clock: the optimizer that was given to ``prepare()``. It is stepped once for each step.
            share: the weight of this agent in the mean. The shares of all agents have the mean 1.
            order: the exchange after the last step. It replaces all exchanges of the strategy's schedule.
            written: parameters into which all agents have written the same values. These become the shared values
                exactly, without an outer step.

        Returns:
            False if an agent has joined. The remaining steps are then not counted.
        """
        self._mark_written(written)
        last_join = self._position.last_join_step
        no_exchange = None if order is None else ExchangeOrder(range(0))
        for step in range(1, steps + 1):
            self.local_steps.pseudo_gradients.share = share
            self.local_steps.order = order if step == steps else no_exchange
            clock.step()
            if self._position.last_join_step != last_join:
                return False
        return True

    def _mark_written(self, written: Sequence[Tensor]) -> None:
        """Mark these parameters as written by hand. The changes of all others count as training."""
        edits = self.local_steps.edits
        if ids := set(map(id, written)):
            edits.load(None)  # (forgets earlier writes: repeated ones would be taken for a part of each step)
            edits.mark(index for index, p in enumerate(edits.parameters) if id(p) in ids)
        edits.clear()

    @property
    def states_received(self) -> int:
        """How often this agent has loaded the others' state, because it has joined or was cut off and returned."""
        return self._step.states_received

    def switch_now(self, strategy: str) -> None:
        """Change to ``strategy`` at once, and include the parameters that were added since ``prepare()``.

        All agents must call it at the same step, with equal weights.
        """
        self._components.switcher.switch_now(strategy)

    def keep_record(self, record: bytes) -> None:
        """Store bytes that agents can fetch while they wait to join. The agent must be connected.

        They replace the results that :meth:`agree` has recorded.
        """
        assert self._components.communicator is not None
        self._components.communicator.keep_setup_record(record)

    def fetch_record(self) -> bytes:
        """Return what the other agents have passed to :meth:`keep_record`, or no bytes if none of them answers."""
        assert self._components.communicator is not None
        return self._components.communicator.fetch_setup_record()
