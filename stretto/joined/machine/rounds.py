"""The loop of a machine process.

1. The machine waits until its script has made the steps of an interval, but only for a moment.
2. All machines gather their statuses. While a script is still making its steps, they go back to 1. Nobody waits for a
   script that is restarting or has ended.
3. A *round* follows. All machines compute the same plan from the statuses. The ranks write their weights into shared
   memory, the agent exchanges them, and the ranks read the result.
"""

from __future__ import annotations

import math
import socket
import statistics
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec
import torch
from msgspec.structs import replace

from stretto.agent.agent import Agent
from stretto.core.linux import free_memory
from stretto.core.logging import logger
from stretto.errors import Disagreement, StrettoError, UsageError
from stretto.hooks.settings import Options
from stretto.joined.launch import Launch
from stretto.joined.machine import working_folder
from stretto.joined.machine.command import names_machine
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.machine.model import Model, Record, fetch_record
from stretto.joined.machine.script import Script
from stretto.joined.protocol import checks, data_checks, frozen
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.notices import Notices
from stretto.joined.protocol.plan import (
    Plan,
    Training,
    assign_machines,
    find_final,
    find_new_slots,
    find_training,
    is_over,
    matching_slots,
    newest_progress,
    plan_round,
)
from stretto.joined.protocol.rate_factor import RateFactor
from stretto.joined.protocol.status import RUNNING, RoundProgress, Status
from stretto.joined.protocol.summary import describe_end
from stretto.joined.strategy import (
    Costs,
    first_strategy,
    next_strategy,
    steps_to_next_exchange,
)

_CALL: Final = "a round of stretto join"
_WAIT_SECONDS: Final = 0.3
"""Short enough that the membership does not take a machine whose script makes steps for a straggler."""
_IDLE_SECONDS: Final = 0.1
"""The pause between two statuses while no script makes steps."""
_SKETCHED_ROUNDS: Final = (1, 2)
"""Round 0 has only the first steps, whose batches a script may have drawn during its set-up."""
_MEASURED_ROUNDS: Final = 3
_MIN_OUTER_STEPS: Final = 8
"""By default, the end of a pass takes an outer step if it covers this number of steps, and else a plain mean."""


class Rounds:
    """One machine of a run.

    Args:
        speaks_for_all: whether the user sees only the output of this machine. Otherwise the oldest machine speaks.

    Attributes:
        script: None while this machine has no share of the data.
        is_stopping: set when a signal has asked the command to end.
    """

    def __init__(self, agent: Agent, launch: Launch, *, speaks_for_all: bool) -> None:
        self._agent, self._launch, self._speaks_for_all = agent, launch, speaks_for_all
        self._memory, self._progress = SharedMemory(), RoundProgress()
        self._progress_of_script: RoundProgress | None = None
        self._has_read_shared_weights = False
        self.script: Script | None = None
        self.is_stopping = False
        self._host = socket.gethostname() if launch.gpus is None else ""
        self._mark = ""
        self._sketch: list[float] = []
        self._exchange_seconds: list[float] = []
        self._notices = Notices(self._say)
        self._factor = RateFactor(self._say)
        if agent.is_waiting:
            self._join_late()
        else:
            self._model = Model(agent, self._memory, Record(options=self._agree(), machines=agent.launched_size))

    def _join_late(self) -> None:
        self._model = Model(self._agent, self._memory, fetch_record(self._agent))
        self._check_memory([slot for stage in self._model.record.stages for slot in stage], machines=1)
        self._model.prepare_to_join()
        self._model.wait_for_admission()

    def _agree(self) -> Options:
        """Return the options of the first machine."""
        own = msgspec.msgpack.encode(self._launch.options)
        return msgspec.msgpack.decode(self._agent.loop.peers_for(_CALL).gather(own, _CALL)[0], type=Options)

    def run(self) -> int | None:
        """Train until the run ends, and return the exit code; None if a signal has stopped the command.

        Raises:
            StrettoError: the machines cannot train together.
        """
        self._mark = "" if self._model.parameters else working_folder.put_mark()
        pause = 0.0
        try:
            while True:
                statuses = self._gather(self._wait(pause))
                if self.is_stopping and (self.script is None or self.script.has_exited):
                    return None
                self._progress = newest_progress(statuses)
                statuses = self._follow_assignment(statuses)
                self._notices.on_statuses(statuses)
                self._check(statuses)
                if is_over(statuses, self._progress):
                    return self._end(statuses)
                training = self._find_ready(statuses)
                if training:
                    if self.script is not None:
                        self.script.restart_if_failed()
                    self._train(statuses, training)
                pause = 0.0 if training or any(s.state == "stepping" for s in statuses) else _IDLE_SECONDS
        finally:
            working_folder.remove_mark(self._mark)
            if self.script is not None:
                self.script.close()

    def _say(self, text: str) -> None:
        if self._speaks_for_all or self._agent.rank == 0:
            logger.info(text)

    # 1. and 2. The statuses

    def _wait(self, seconds: float) -> Status:
        own = Status(
            label=self._agent.label,
            machine=None,
            state="spare",
            host=self._host,
            progress=self._progress,
            sketch=self._sketch,
            exchange_seconds=statistics.median(self._exchange_seconds) if len(self._exchange_seconds) > 1 else 0.0,
            cores=torch.get_num_threads(),
            has_gpu=self._launch.exchange_gpu is not None and not self._agent.loop.device_lacks_room,
            mark=self._mark,
        )
        self._sketch, script = [], self.script
        if script is None:
            time.sleep(seconds)
            return own
        try:
            script.wait(_WAIT_SECONDS if script.state == "stepping" else seconds)
        except UsageError as e:
            own = replace(own, error=f"on machine {script.machine}, {e}")
        state = "ending" if self.is_stopping and script.exit_code is not None else script.state
        own = replace(own, quiet_seconds=script.quiet_seconds)
        if state == "finished":
            is_shared = self._has_read_shared_weights and not self._memory.has_stepped
            own = replace(own, progress_of_script=self._progress_of_script, has_shared_weights=is_shared)
        code, position = script.exit_code or 0, script.position
        return replace(
            own, machine=script.machine, state=state, position=position, exit_code=code, report=script.report
        )

    def _gather(self, own: Status) -> list[Status]:
        """Return the statuses of all machines, the oldest first. A machine that was cut off returns to them first."""
        while True:
            peers = self._agent.loop.peers_for(_CALL)
            found = peers.gather(msgspec.msgpack.encode(own), _CALL)
            if len(found) > 1 or peers.sum([0], _CALL) is not None:
                return [msgspec.msgpack.decode(one, type=Status) for one in found]
            if self._model.parameters:
                self._model.wait_for_admission()
            else:
                self._join_late()

    def _follow_assignment(self, statuses: Sequence[Status]) -> list[Status]:
        """Start the command if this machine has got a share of the data. Return the statuses with these shares."""
        record = self._model.record
        assigned = assign_machines(statuses, record.machines)
        machine = assigned.get(self._agent.label)
        if self.script is not None and self.script.machine != machine:
            logger.warning(f"another machine has taken the place of machine {self.script.machine} while it was away")
            self.script.close()
            self.script = None
        if self.script is None and machine is not None and not self.is_stopping:
            if self._speaks_for_all:
                logger.info(f"this is machine {machine} of machines 0 to {record.machines - 1}")
            self.script = Script(self._launch, record.options, machine, record.machines, self._memory)
        return [_with_share(status, assigned.get(status.label)) for status in statuses]

    def _check(self, statuses: Sequence[Status]) -> None:
        for status in statuses:
            if status.error:
                raise UsageError(status.error)
            if status.state in ("finished", "failed") and not self._model.parameters:
                raise _ended_early(status)
        data_checks.check_updates(statuses)

    def _find_ready(self, statuses: Sequence[Status]) -> list[Training]:
        """Return the scripts of the next round; none if it is not due yet. The first round waits for all."""
        training, has_begun = find_training(statuses), bool(self._model.parameters)
        awaited = [s for s in statuses if s.state == "stepping" or (s.state == "starting" and not has_begun)]
        if awaited and training:
            self._notices.on_waiting(awaited)
        if awaited or not training:
            return []
        if has_begun:
            return [one for one in training if self._fits(one)]
        self._check_start(statuses, training)
        return training

    def _fits(self, one: Training) -> bool:
        problem = checks.find_misfit(one, self._model.parameters, self._model.record.frozen)
        if problem and self.script is not None and self.script.machine == one.machine:
            logger.warning(f"{problem}. The others continue without it")
            self.script.give_up(Disagreement.exit_code)
        return problem is None

    def _check_start(self, statuses: Sequence[Status], training: Sequence[Training]) -> None:
        record, first = self._model.record, training[0].report
        checks.check_first_reports(training)
        if warning := data_checks.check_resume(training, record.machines):
            self._say(warning)
        if any(frozen.find_difference(first.frozen, one.report.frozen) for one in training):
            self._say("the resumed scripts have different frozen weights. That is right only for a moving average")
        sharing = [s.machine for s in statuses if s.mark not in ("", self._mark) and Path(s.mark).exists()]
        may_collide = sharing and not names_machine(self._launch.command)
        if may_collide and self.script is not None and all(self.script.machine < (other or 0) for other in sharing):
            logger.warning(
                f"machines {self.script.machine} and {sharing[0]} share their working folder, and each script takes "
                "itself for rank 0; if they write the same files, put {machine} into the output path"
            )
        working_folder.save_machines(record.machines)
        record.strategy = record.options.strategy or first_strategy(_measure(statuses, training, dict(first.new)))
        record.frozen = b"" if first.has_loaded_state else first.frozen

    @staticmethod
    def _check_memory(slots: Sequence[Slot], *, machines: int) -> None:
        """Only warn: the need is an estimate, and there may be swap space."""
        if warning := checks.find_lack_of_memory(slots, free_memory(), machines):
            logger.warning(warning)

    # 3. The weights

    def _train(self, statuses: Sequence[Status], training: Sequence[Training]) -> None:
        data_checks.check_data(training, self._progress)
        self._notices.on_round(training)
        new = find_new_slots(training, self._model.parameters)
        if new:
            self._add_slots(statuses, training, new)
        plan = plan_round(self._progress, training, new, self._interval)
        script = self.script if self.script is not None and self.script.report is not None else None
        weight = plan.weights.get(script.machine, 0.0) if script is not None else 0.0
        begun, is_due = time.monotonic(), plan.steps == self._interval
        if script is not None and weight:
            self._write(script, plan, new)
        is_together = True
        if plan.steps:
            share = weight * len(statuses) / sum(plan.weights.values())
            source = None
            if plan.replaced_by is not None:
                source = next(status.label for status in statuses if status.machine == plan.replaced_by)
                self._say(f"the script of machine {plan.replaced_by} has loaded other weights; all machines get them")
            is_default = self._model.record.options.strategy is None
            steps = self._interval if is_default and plan.is_last and plan.steps >= _MIN_OUTER_STEPS else plan.steps
            is_together = self._model.exchange(steps, share, is_last=plan.is_last, source=source)
        if script is not None:
            script.read(script.slots, self._memory.offsets)
            self._progress_of_script, self._has_read_shared_weights = plan.progress, not self._agent.loop.weights_differ
        if is_together and is_due and plan.replaced_by is None:
            self._exchange_seconds = [*self._exchange_seconds, time.monotonic() - begun][-_MEASURED_ROUNDS:]
            self._adapt_strategy(statuses, training)
        self._progress = plan.progress
        options, is_divided = self._model.record.options, training[0].report.data.is_divided
        factor = self._factor.after_round(options, plan.steps, len(plan.weights), is_divided=is_divided)
        if script is not None:
            self._resume(script, plan, factor)

    @property
    def _interval(self) -> int:
        return steps_to_next_exchange(self._agent.strategy, self._agent.steps)

    def _add_slots(
        self, statuses: Sequence[Status], training: Sequence[Training], new: Mapping[Slot, tuple[int, int]]
    ) -> None:
        """Give all machines the initial values of new slots. Values that all machines have already do not travel."""
        is_start, slots = not self._model.parameters, list(new)
        self._check_memory(slots, machines=1 if self._launch.gpus is None else len(statuses))
        self._model.add(slots)
        matching = {one.machine: matching_slots(one.report, new) for one in training}
        if self.script is not None and self.script.machine in matching:
            self.script.write(matching[self.script.machine], self._memory.offsets, initial=True)
            if not self.script.is_waiting:
                raise StrettoError(f"the script of machine {self.script.machine} ended while its weights were read")
        everywhere = set.intersection(*matching.values()) if len(matching) == len(statuses) else set()
        for status in statuses:
            if missing := [slot for slot in slots if new[slot][0] == status.machine and slot not in everywhere]:
                if is_start and any(len(own) < len(slots) for own in matching.values()):
                    self._say(f"the scripts begin with different weights; all get those of machine {status.machine}")
                self._model.spread(missing, status.label)
        self._model.begin_exchanging(slots)
        if is_start:
            working_folder.remove_mark(self._mark)
            self._mark, count = "", sum(p.numel() for p in self._model.parameters.values())
            machines = self._model.record.machines
            present = f"{len(training)} of {machines}" if len(training) < machines else machines
            self._say(f"{present} machines train {count:,} weights together, with {self._agent.strategy}")

    def _write(self, script: Script, plan: Plan, new: Mapping[Slot, tuple[int, int]]) -> None:
        """Take the script's update.

        It has none for slots that it has begun to train from other values than the run. A script that lags has none for
        slots that the run has frozen.
        """
        assert script.report is not None
        left_out = {slot for slot, _ in script.report.new} - matching_slots(script.report, new)
        if plan.progress.machines[script.machine].missed:
            left_out |= {slot for slot in script.slots if slot.tensor in plan.idle}
        before = self._model.sketch() if self._progress.round in _SKETCHED_ROUNDS else None
        script.write([slot for slot in script.slots if slot not in left_out], self._memory.offsets)
        if before is not None:
            self._sketch = (self._model.sketch() - before).tolist()

    def _adapt_strategy(self, statuses: Sequence[Status], training: Sequence[Training]) -> None:
        costs = _measure(statuses, training, self._model.parameters)
        if self._model.record.options.strategy is not None or not costs.exchange_seconds:
            return
        if (strategy := next_strategy(self._agent.strategy, costs, self._agent.steps)) != str(self._agent.strategy):
            self._model.change_strategy(strategy)
            self._exchange_seconds = []
            self._say(
                f"a step takes {costs.step_seconds:.2g} s and an exchange {costs.exchange_seconds:.2g} s, so the "
                f"machines now use {strategy}"
            )

    def _resume(self, script: Script, plan: Plan, factor: float) -> None:
        progress, own = self._progress, self._progress.machines[script.machine]
        lags = own.missed > 0 and script.position < progress.position
        if own.is_warming_up:
            logger.info(
                f"machine {script.machine} has the current weights. Its script is {own.missed:,} steps behind, so it "
                "trains with the learning rates of the furthest machine"
            )
        script.resume(self._interval, progress.rates if lags else {}, factor, are_limits=not plan.has_leader)

    # The end

    def _end(self, statuses: Sequence[Status]) -> int:
        """Say what the run has produced. A failure counts unless a finished script has trained on after it."""
        record = self._model.record
        for line in describe_end(statuses, self._progress, record.machines, has_own_data=record.options.data == "own"):
            self._say(line)
        own = next(status for status in statuses if status.label == self._agent.label)
        if own.state in RUNNING:
            logger.info(f"the command of machine {own.machine} is ended, because it lags behind the finished run")
        final = find_final(statuses, self._progress)
        return own.exit_code if own.state == "failed" and (final is None or final.position <= own.position) else 0


def _measure(statuses: Sequence[Status], training: Sequence[Training], slots: Iterable[Slot]) -> Costs:
    """The slowest script sets the pace. The shortest exchange is that of the machine that waited for nobody."""
    cores = [status.cores for status in statuses if not status.has_gpu]
    return Costs(
        step_seconds=max(one.report.step_seconds for one in training),
        exchange_seconds=min((status.exchange_seconds for status in statuses if status.exchange_seconds), default=0.0),
        matrix_elements=sum(math.prod(slot.shape) for slot in slots if len(slot.shape) > 1 and cores),
        cores=min(cores, default=1),
    )


def _with_share(status: Status, machine: int | None) -> Status:
    if machine == status.machine:
        return status
    return replace(status, machine=machine, state="spare" if machine is None else "starting", report=None)


def _ended_early(status: Status) -> StrettoError:
    if status.exit_code:
        return CommandFailed(status.machine, status.exit_code)
    return UsageError(
        f"the command of machine {status.machine} ended before its second optimizer step, so nothing was trained "
        "together. stretto join needs a torch.optim.Optimizer, in a Python that gets the command's PYTHONPATH: not in "
        "a container, and not with python -I, -E or -S"
    )


class CommandFailed(StrettoError):
    """A command has failed before the training began. ``code`` is its exit code."""

    def __init__(self, machine: int | None, code: int) -> None:
        super().__init__(f"the command of machine {machine} ended with exit code {code} before the training began")
        self.code = code
