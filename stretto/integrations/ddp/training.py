"""The training of a DDP script on several machines, as one rank sees it.

A *step* is a backward pass in which DDP averages gradients: all ranks make equally many of these, whatever their
optimizers do. The step ends at the next forward pass, when the optimizers have used the gradients. ::

    model(x)            on_forward()     ends the step before; strategies with local steps exchange weights here
    loss.backward()     on_backward()    DDP averages the gradients of the machine;
                                         strategies that exchange gradients do so when the pass ends
    optimizer.step()
    model.eval()        on_use()         ends the step, and gives all machines the same weights

Rank 0 decides where a step ends, and the other ranks follow its commands (:mod:`stretto.integrations.ddp.commands`).
"""

from __future__ import annotations

import gc
import itertools
import logging
import os
import threading
from collections import defaultdict, deque
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, Literal
from weakref import WeakKeyDictionary, WeakSet

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from stretto.agent.fingerprint import fingerprint
from stretto.agent.implicit import find_replacement
from stretto.agent.own_device import keep_backward_in_this_thread
from stretto.autotune import Auto
from stretto.checkpoint.state_dict import load_local_state_dict
from stretto.core import Strategy
from stretto.core.devices import check_not_captured
from stretto.core.logging import logger
from stretto.core.torch_internals import call_after_backward, has_storage, tree_leaves
from stretto.errors import Disagreement, NetworkError, StrettoError, UsageError
from stretto.hooks.shared.master_weights import MasterWeights
from stretto.integrations.ddp import advice, outer_state, refusals, restarts
from stretto.integrations.ddp.commands import Command, Receiver, Sender
from stretto.integrations.ddp.leader import Leader
from stretto.integrations.ddp.machines import Machine
from stretto.integrations.ddp.own_collectives import OBSERVED_STEPS, OwnCollectives
from stretto.integrations.ddp.schedulers import RATES_DIFFER, Schedulers
from stretto.integrations.ddp.stand_ins import StandIns
from stretto.integrations.ddp.watchdog import Watchdog

type Use = Literal["eval()", "state_dict()", "torch.save()"]
_PATIENCE: Final = 300.0
"""Seconds that a rank waits for common weights. The other ranks may be waiting for the file that it is to write."""
_FREQUENT_USES, _FREQUENT_STEPS = 3, 5
"""A call that the script has made after three of the last five steps is a part of its step."""
_UNUSED_STEPS: Final = 3
"""After this number of optimizer steps it is certain that no backward pass goes through a wrapper."""
_PLACES: Final = {
    Command.BACKWARD: "makes a backward pass",
    Command.COLLECTIVE: "makes a collective",
    Command.END: "ends the training",
}
_numbers: Final = WeakKeyDictionary[DistributedDataParallel, int]()
"""Of the wrappers of all trainings, in the order of their construction, which is the same on all ranks."""
_new_numbers: Final = itertools.count()


class Training:
    """Follows the calls of the script, and lets the machine's leader exchange.

    Attributes:
        wrappers: the models in DDP, each with the parameters that DDP averages.
        collectives: those that the script makes itself.
        trains_locally: whether each machine trains its own weights now.
    """

    def __init__(self, machine: Machine, strategy: Strategy | Auto) -> None:
        self.machine, self.strategy = machine, strategy
        self.wrappers = WeakKeyDictionary[DistributedDataParallel, list[Tensor]]()
        self._leader = Leader(machine, strategy) if machine.is_leader else None
        self._watchdog = Watchdog(machine.rank, machine.timeout.total_seconds())
        if self._leader is not None:
            self._leader.agent.loop.call_after_rounds(self._after_round)
        self._patience = min(_PATIENCE, machine.timeout.total_seconds() / 2)
        self._slices: list[StandIns] = []
        self._stand_ins: StandIns | None = None
        """Those of the machine's :attr:`~Machine.slice_index`."""
        self._modules = WeakKeyDictionary[nn.Module, bool]()
        """All modules of the models, each with whether it has all trained parameters of its model."""
        self._optimizers = WeakKeyDictionary[Optimizer, None]()
        self._scalers: list[torch.amp.GradScaler] = []
        self._schedulers: Schedulers | None = None
        self._master_weights = MasterWeights([])
        self.collectives = OwnCollectives(dist.get_world_size())
        self._steps_without_backward = WeakKeyDictionary[DistributedDataParallel, int]()
        """For each wrapper that no backward pass has gone through, the steps of an optimizer of its parameters."""
        self._caller = os.getpid(), threading.get_ident()
        self._is_busy = self._is_after_backward = self._has_postponed = self.trains_locally = self._is_saved = False
        self._common_weights: int | None = None
        """The fingerprint of the weights after ``SYNCHRONIZE``; None if there was a backward pass since."""
        self._keeps_edits = False
        """Whether that ``SYNCHRONIZE`` has exchanged nothing, because the script has written other weights."""
        self._error: BaseException | None = None
        self._steps = self._asked_in_vain = 0
        self._awaiting_backward, self._reached = WeakSet[DistributedDataParallel](), list[DistributedDataParallel]()
        self._uses: dict[Use, deque[int]] = defaultdict(lambda: deque(maxlen=_FREQUENT_USES))
        self._said: set[str] = set()
        self._replacement, self._measured = "", (0.0, 0.0)

    @property
    def has_begun(self) -> bool:
        """Whether the models are fixed, since there was a step."""
        return self._stand_ins is not None

    @property
    def is_listening(self) -> bool:
        """Whether a call comes from the script's loop, and not from another thread, a worker process, or from here."""
        return not self._is_busy and self._caller == (os.getpid(), threading.get_ident())

    def add(self, wrapper: DistributedDataParallel, parameters: list[Tensor]) -> None:
        """Exchange these parameters of a model, from the first step on."""
        if wrapper not in _numbers:
            _numbers[wrapper] = next(_new_numbers)
        self.wrappers[wrapper], self._steps_without_backward[wrapper] = parameters, 0
        trained = set(map(id, parameters))
        self._modules |= {module: trained.issubset(map(id, module.parameters())) for module in wrapper.modules()}

    # The calls of the script

    def on_forward(self, wrapper: DistributedDataParallel) -> None:
        """A forward pass begins. The thread that trains is the one whose calls count."""
        broadcasts = wrapper.will_sync_module_buffers()
        if self._is_busy or not (broadcasts or torch.is_grad_enabled()):
            return
        self._caller = self._caller[0], threading.get_ident()
        keep_backward_in_this_thread()  # (all ranks must see the collectives that the script makes in backward)
        # A GAN calls its critic between the forward and the backward pass of its generator, whose weights should stay
        # as they are meanwhile. Some forward passes never get a backward pass, so an end is postponed only once.
        postpones = not self._has_postponed and any(other is not wrapper for other in self._awaiting_backward)
        evaluates = not torch.is_grad_enabled() or (self._keeps_edits and not wrapper.module.training)
        if torch.is_grad_enabled():
            self._awaiting_backward.add(wrapper)
        with self._acting():
            if self._is_after_backward and evaluates and (self.machine.rank != 0 or self._has_written_weights()):
                self._meet(Command.EVALUATE)
            elif self._is_after_backward:
                self._meet(Command.POSTPONE if postpones else Command.STEP)
            if broadcasts:
                self._meet(Command.COLLECTIVE)

    def on_backward(self, wrapper: DistributedDataParallel, *, is_first: bool, is_last: bool) -> None:
        """DDP is about to average a bucket of gradients in the machine.

        Raises:
            UsageError: the backward pass is captured in a CUDA graph.
        """
        if is_first:
            check_not_captured("backward()")
            with self._acting():
                self._meet(Command.BACKWARD)
        if is_last:
            self._reached.append(wrapper)
            call_after_backward(lambda: call_after_backward(self._after_backward))  # (after the callback of DDP)

    def before_optimizer_step(self, optimizer: Optimizer) -> None:
        """An optimizer is about to make a step.

        Raises:
            UsageError: its parameters are sharded over machines, or are copies of those of the model. Or the step
                is captured in a CUDA graph.
        """
        check_not_captured("optimizer.step()")
        if optimizer not in self._optimizers:
            self._optimizers[optimizer], self._replacement = None, find_replacement()
            refusals.check_not_sharded(optimizer)
            trained = {id(p): p for parameters in self.wrappers.values() for p in parameters}
            refusals.check_master_weights(self._optimizers, trained.values(), self.strategy)
        self.collectives.before_optimizer_step()
        if self._leader is not None:
            self._leader.before_optimizer_step()

    def after_optimizer_step(self, optimizer: Optimizer) -> None:
        """An optimizer has made a step. What changes weights after it counts as an edit by hand.

        Raises:
            UsageError: the optimizer cannot make local steps.
        """
        refusals.check_updates_are_own(optimizer, self.strategy, self.collectives)
        self._report_unused_wrappers(optimizer)
        if self.trains_locally:
            self._master_weights.find(self._optimizers)
        if self._leader is not None and self._stand_ins is not None:
            self._stand_ins.follow_script()
            self._leader.after_optimizer_step()

    def on_collective(self, name: str, ranks: Collection[int], tensors: Sequence[Tensor]) -> None:
        """The script makes a collective of these ranks. Rank 0 may want to save before it comes there.

        Args:
            name: the method of the process group.
            tensors: its largest argument.
        """
        numel = sum(x.numel() for x in tensors)
        crosses = any(rank not in self.machine.ranks for rank in ranks)
        self.collectives.on_collective(name, numel, numel and numel * tensors[0].itemsize, crosses_machines=crosses)
        if 0 in ranks:
            with self._acting():
                self._meet(Command.COLLECTIVE, ranks)

    def on_use(self, use: Use, argument: Any) -> None:
        """The script is about to evaluate or to save. If rank 0 does, all machines get the same weights first.

        They do not if the script has written weights that differ between machines, such as an EMA on rank 0.

        Args:
            argument: the module, or what is saved.
        """
        if not self.trains_locally or self._error is not None:
            return
        if use == "state_dict()" and argument not in self._modules:
            return
        if use == "eval()" and not self._modules.get(argument):  # (scripts call eval() of single layers to freeze them)
            return
        has_weights = use == "state_dict()" or (use == "torch.save()" and self._has_weights(argument))
        if self._is_frequent(use) and not (use == "torch.save()" and has_weights):
            self._say_once(f"the script calls {use} in almost every step, so that call does not synchronize machines")
            return
        try:
            with self._acting():
                is_whole = use != "state_dict()" or self._modules[argument]
                if self._needs_synchronization(is_whole=is_whole, is_used=has_weights or use == "eval()"):
                    self._synchronize_for(use)
                if has_weights and not self._keeps_edits:
                    self._save_outer_state()
        except NetworkError as e:  # (the script may be saving because a rank has failed; the next step raises it)
            logger.warning(f"{use} has the weights of this machine alone: {e}")

    def end(self) -> None:
        """Give all machines the same weights, and leave the run. All ranks call this."""
        self._watchdog.close()  # (under DDP, a rank may work on for any time after the others have ended)
        with self._acting():
            if isinstance(self.machine.commands, Sender):
                self.machine.commands.ask(None)
                self._meet(Command.SYNCHRONIZE)
            self._meet(Command.END)
            if self.machine.rank == 0 and self._leader is not None and self._steps:
                agent, in_collectives = self._leader.agent, self.collectives.seconds
                logger.info(advice.describe_waiting(agent, self._steps, *self._measured, in_collectives))

    def close(self, error: BaseException | None) -> None:
        """Leave the run. ``error``: what has ended the script, if anything."""
        self._is_busy = True
        self._watchdog.close()
        if error is not None and self._error is None and self.trains_locally and self._common_weights is None:
            self._say_once(f"the training ends with {type(error).__name__}, so each machine keeps its own last steps")
        if self._leader is not None:
            if error is None:
                self._leader.agent.leave()
            else:
                self._leader.agent.__exit__(type(error), error, None)
        self.machine.close()

    # Acting together

    @contextmanager
    def _acting(self) -> Iterator[None]:
        """Ignore the calls that this class makes itself. After an error, all further actions fail with that error."""
        if self._error is not None:
            raise self._error
        was_busy, self._is_busy = self._is_busy, True
        try:
            with (
                self._watchdog.waiting(),
                torch.inference_mode(False),
                torch.no_grad(),
                torch.autocast("cpu", None, False),
            ):
                yield
        except StrettoError as e:
            self._error = e
            raise
        finally:
            self._is_busy = was_busy

    def _after_round(self) -> None:
        """The leader has finished a round with the other machines, while its ranks wait for :meth:`_share_flags`."""
        if self._watchdog.needs_progress:
            self._watchdog.on_progress()
            self.machine.report_progress()

    def _share_flags(self, flags: Sequence[bool]) -> list[bool]:
        return self.machine.share_flags(flags, self._watchdog.on_progress)

    def _meet(self, place: Command, ranks: Collection[int] | None = None) -> None:
        """Rank 0 tells the others where it is, and acts. Another rank does what rank 0 has done up to that place.

        Args:
            ranks: those that pass this place; by default all.
        """
        commands = self.machine.commands
        if isinstance(commands, Receiver):
            self._follow(commands, place)
        else:
            commands.send(place, ranks)
            self._execute(place)

    def _follow(self, commands: Receiver, place: Command) -> None:
        """Execute commands up to that of this place.

        Raises:
            Disagreement: rank 0 is at another place that all ranks must pass.
        """
        while True:
            command = commands.peek(self._patience if place is Command.SYNCHRONIZE else None)
            if command is Command.SAVE:
                commands.pop()
                self._save_slice()
                continue
            if command is None or (place not in _PLACES and command in _PLACES):
                return  # (only this rank makes this forward pass, or saves)
            if place is Command.SYNCHRONIZE and command is not place:
                return
            if command in _PLACES and command is not place:
                resumed = f"{restarts.RESUMED_APART}. " if Command.END in (place, command) else ""
                raise Disagreement(
                    f"after step {self._steps:,}, rank {self.machine.rank} {_PLACES[place]}, and rank 0 "
                    f"{_PLACES[command]}: give all ranks equally many batches. With local steps the losses of "
                    "machines differ, so stop early only by a value that dist.all_reduce() has combined, and "
                    f"also count the steps that a GradScaler skips. {resumed}{refusals.WAY_OUT}"
                )
            commands.pop()
            self._execute(command)
            if command is place or (place not in _PLACES and not self._is_after_backward):
                return

    def _execute(self, command: Command) -> None:
        if command in _PLACES or command is Command.EVALUATE or self._stand_ins is None:
            return
        if command is Command.POSTPONE:
            self._is_after_backward, self._has_postponed = False, True
            return
        self._stand_ins.follow_script()
        if command is Command.SYNCHRONIZE:
            self._synchronize()
        elif self._leader is not None:
            self._leader.end_steps(self._steps)
        if command is Command.STEP or not self._keeps_edits:  # (else the step ends as if nothing had happened)
            self._is_after_backward = self._has_postponed = False
        has_trained_locally = self.trains_locally
        self._share_weights()
        if has_trained_locally and not self.trains_locally:
            self._copy_optimizers_of_rank_0()
        if command is Command.SYNCHRONIZE:
            self._common_weights, self._is_saved = fingerprint(self._stand_ins.models), False

    def _synchronize(self) -> None:
        is_exchanged = self._leader is not None and self._leader.synchronize(self._steps)
        (self._keeps_edits,) = self._share_flags([not is_exchanged])
        if self._leader is not None:
            self._measured = self._leader.measure()

    def _share_weights(self) -> None:
        """Give the ranks of the machine what the agents have changed, and the kind of their present strategy."""
        trains_locally = self._leader is not None and self._leader.trains_locally
        own = [is_changed for stand_ins in self._slices for is_changed in stand_ins.find_changed()]
        self.trains_locally, *changed = self._share_flags([trains_locally, *own])
        flags = iter(changed)
        for number, stand_ins in enumerate(self._slices):
            if any(of_slice := list(itertools.islice(flags, len(stand_ins.tensors)))):
                if stand_ins is not self._stand_ins:
                    stand_ins.follow_script()
                self.machine.share_tensors(list(itertools.compress(stand_ins.tensors, of_slice)), number)
            stand_ins.write_back(of_slice)
        if self.trains_locally and any(changed):
            self._master_weights.follow()

    def _copy_optimizers_of_rank_0(self) -> None:
        """``auto`` has changed from local steps to common gradients, with which all ranks must make the same steps."""
        parts: list[Any] = [*self._optimizers, *self._scalers]
        states = self.machine.broadcast_from_rank_0([part.state_dict() for part in parts], self._watchdog.on_progress)
        for part, state in zip(parts, states, strict=False):
            load_local_state_dict(part, state)

    # The end of a backward pass

    def _after_backward(self) -> None:
        """DDP has set each ``.grad`` to the mean of the machine."""
        reached, self._reached = self._reached, []
        if not reached:  # (the pass has reached several models, and this is a further call)
            return
        with self._acting():
            stand_ins = self._stand_ins or self._begin()
            self._steps += 1
            self.collectives.on_step()
            if not self.trains_locally:
                self._exchange_gradients(stand_ins, reached)
            elif self._schedulers is not None and self._schedulers.is_due(self._steps):
                self._keep_rates_together(self._schedulers)
            self._report_collectives()
        for unused in list(self._steps_without_backward):  # (a script may have wrapped the same model again)
            if not set(map(id, self.wrappers[unused])).isdisjoint(id(p) for one in reached for p in self.wrappers[one]):
                del self._steps_without_backward[unused]
        self._awaiting_backward -= set(reached)
        self._is_after_backward, self._common_weights, self._keeps_edits = True, None, False

    def _begin(self) -> StandIns:
        """Let the agent exchange the models that are wrapped by now.

        Raises:
            UsageError: the models are too small for slices.
        """
        restarts.check_epochs(self.machine.gather(restarts.current_epoch()))
        wrappers = self._find_common_wrappers()
        trained = {id(p) for wrapper in wrappers for p in self.wrappers[wrapper]}
        count = self.machine.slices
        self._slices = [StandIns(wrappers, trained, number, count) for number in range(count)]
        if not self._slices[-1].parameters:
            raise UsageError(f"--slices divides parameters by rows, and none has {count} rows: leave it out")
        self._stand_ins = stand_ins = self._slices[self.machine.slice_index]
        parameters = [p for p, _ in self._slices[0].parameters]
        found = [x for x in gc.get_objects() if issubclass(type(x), torch.amp.GradScaler | LRScheduler)]
        self._scalers = [x for x in found if isinstance(x, torch.amp.GradScaler) and x.is_enabled()]
        if self._scalers:
            self._schedulers = Schedulers([x for x in found if isinstance(x, LRScheduler)], parameters, self.strategy)
        self._master_weights = MasterWeights(parameters)
        if self._leader is not None:
            self._leader.prepare(stand_ins, self._scalers)
        self._share_weights()
        return stand_ins

    def _find_common_wrappers(self) -> list[DistributedDataParallel]:
        """Return the wrappers that all ranks still have. No other wrapper can be trained."""
        gc.collect()  # (a wrapper that the script has dropped may be in a reference cycle)
        own = {_numbers[wrapper]: wrapper for wrapper in self.wrappers}
        of_ranks = self.machine.gather(list(own))
        return [wrapper for number, wrapper in own.items() if all(number in numbers for numbers in of_ranks)]

    def _keep_rates_together(self, schedulers: Schedulers) -> None:
        schedulers.catch_up(self.machine)
        rates = sorted(float(one.param_groups[0].get("lr") or 0.0) for one in self._optimizers)
        if any(other != rates for other in self.machine.gather(rates) if len(other) == len(rates)):
            self._say_once(RATES_DIFFER, logging.WARNING)

    def _exchange_gradients(self, stand_ins: StandIns, reached: list[DistributedDataParallel]) -> None:
        ids = {id(p) for wrapper in reached for p in self.wrappers[wrapper]}
        has_mean = [id(p) in ids for p, _ in stand_ins.parameters]
        stand_ins.follow_script()
        if self._leader is not None:
            has_mean = self._leader.exchange_gradients(has_mean)
        gradients = []
        for (p, _), is_set in zip(stand_ins.parameters, self._share_flags(has_mean), strict=True):
            if is_set:
                p.grad = torch.empty_like(p) if p.grad is None else p.grad
                gradients.append(p.grad)
        self.machine.share_tensors(gradients)
        self._share_weights()  # (buffers travel with the gradients)

    # Evaluating and saving

    def _has_weights(self, saved: Any) -> bool:
        """Return whether a module or the memory of a parameter of the models is among the saved values."""
        addresses = {p.data_ptr() for parameters in self.wrappers.values() for p in parameters}
        return any(
            x in self._modules if isinstance(x, nn.Module) else has_storage(x) and x.data_ptr() in addresses
            for x in tree_leaves(saved)
            if isinstance(x, nn.Module | Tensor)
        )

    def _is_frequent(self, use: Use) -> bool:
        """Record a call, and return whether it is a part of the script's step, as for a moving average of weights."""
        steps = self._uses[use]
        if not steps or steps[-1] != self._steps:
            steps.append(self._steps)
        return len(steps) == _FREQUENT_USES and self._steps - steps[0] < _FREQUENT_STEPS

    def _needs_synchronization(self, *, is_whole: bool, is_used: bool) -> bool:
        """Return whether a call is to synchronize, although an earlier one after the same step may have done that.

        Args:
            is_whole: whether the call concerns a whole model. ``state_dict()`` is also called for each layer.
            is_used: whether the call evaluates or saves any weights.
        """
        if self._common_weights is None:
            return True
        if self._keeps_edits and is_whole and is_used:  # (the script may have put its own weights back)
            return self.machine.rank != 0 or not self._has_written_weights()
        return is_used and self._has_changed_weights()

    def _has_written_weights(self) -> bool:
        assert self._stand_ins is not None and self._leader is not None
        self._stand_ins.follow_script()
        return self._leader.has_written_weights

    def _synchronize_for(self, use: Use) -> None:
        commands = self.machine.commands
        if self._asked_in_vain == self._steps:
            return
        if isinstance(commands, Sender) and (absent := commands.ask(self._patience)) is not None:
            logger.warning(
                f"{use} has the weights of this machine alone, because rank {absent} was busy for {self._patience:g} "
                "s. If that rank waits for rank 0, let it wait in dist.barrier()"
            )
            self._asked_in_vain = self._steps
            return
        self._meet(Command.SYNCHRONIZE)
        if not self._keeps_edits:
            self._say_once(
                "with local steps the machines have different weights between two exchanges. When rank 0 evaluates or "
                "saves the model, they average them first, so that it has the common model; that costs one more "
                "exchange"
            )

    def _has_changed_weights(self) -> bool:
        """Return on rank 0 whether the script has changed the common weights, for example restored earlier ones."""
        assert self._stand_ins is not None
        self._stand_ins.follow_script()
        return self.machine.rank == 0 and fingerprint(self._stand_ins.models) != self._common_weights

    def _save_outer_state(self) -> None:
        commands, is_due = self.machine.commands, self._common_weights is not None and not self._is_saved
        if is_due and isinstance(commands, Sender) and self._leader is not None:
            self._is_saved = True
            commands.send(Command.SAVE, self.machine.ranks[: self.machine.slices])
            outer_state.save(self._leader.agent, self.machine)

    def _save_slice(self) -> None:
        """Rank 0 has saved the common weights. This rank learns of it later, and may have loaded others since."""
        assert self._stand_ins is not None and self._leader is not None
        self._stand_ins.follow_script()
        if fingerprint(self._stand_ins.models) == self._common_weights:
            outer_state.save(self._leader.agent, self.machine)

    # Messages

    def _report_collectives(self) -> None:
        if self.collectives.were_in_each_observed_step and self.trains_locally and self._leader is not None:
            count, nbytes = self.collectives.count / OBSERVED_STEPS, self.collectives.nbytes / OBSERVED_STEPS
            self._say_once(advice.describe_collectives(self._leader.agent, count, nbytes, self._replacement))

    def _report_unused_wrappers(self, optimizer: Optimizer) -> None:
        for wrapper in list(self._steps_without_backward):
            with_gradient = {id(p) for group in optimizer.param_groups for p in group["params"] if p.grad is not None}
            self._steps_without_backward[wrapper] += not with_gradient.isdisjoint(map(id, self.wrappers[wrapper]))
            if self._steps_without_backward[wrapper] == _UNUSED_STEPS:
                del self._steps_without_backward[wrapper]
                self._say_once(refusals.UNUSED_WRAPPER.format(self.strategy), logging.WARNING)

    def _say_once(self, text: str, level: int = logging.INFO) -> None:
        if self.machine.rank == 0 and text not in self._said:
            self._said.add(text)
            logger.log(level, text)
