"""The script of this machine, across the restarts of its command."""

from __future__ import annotations

import math
import os
import signal
import socket
import statistics
import time
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final
from zlib import crc32

from stretto.core import user_messages
from stretto.core.logging import logger
from stretto.errors import UsageError
from stretto.hooks.encoding import decode
from stretto.hooks.files.first_start import read_new_files
from stretto.hooks.messages.gradients import AppliedSums, ApplySum, Gradients, MeasureSummand, Proceed, StartSum
from stretto.hooks.messages.leader import Answer, Briefing, Interrupt, Question, RecordPiece, TrainingHistory
from stretto.hooks.messages.rounds import (
    Add,
    Arrival,
    Buffer,
    DigestWeights,
    ListOptimizerState,
    Order,
    Read,
    RestoreStatistics,
    Resume,
    StateTensor,
    Write,
)
from stretto.hooks.settings import Settings
from stretto.hooks.shared.first_steps import Mismatch
from stretto.joined.launch import Launch
from stretto.joined.machine import working_folder
from stretto.joined.machine.command import Command, find_free_port
from stretto.joined.machine.continuation import Continuation
from stretto.joined.machine.crashes import IgnoredCrashes
from stretto.joined.machine.earlier_files import close_undo_log, open_undo_log
from stretto.joined.machine.first_steps import FirstSteps
from stretto.joined.machine.life_cycle import LifeCycle
from stretto.joined.machine.local_files import CopyFiles
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.machine.ranks import Ranks, Release
from stretto.joined.machine.shortcuts import ShortcutFailures
from stretto.joined.machine.state_holders import StateHolders, find_replicas
from stretto.joined.protocol import frozen
from stretto.joined.protocol.divisions import division_of
from stretto.joined.protocol.layout import Slot, find_slots, optimizer_of
from stretto.joined.protocol.ports import Block
from stretto.joined.protocol.retries import list_shortcuts
from stretto.joined.protocol.run_state import RunConfig
from stretto.joined.protocol.script_settings import settings_for
from stretto.joined.protocol.status import Effort, Overhead, Report, State

_POLL_SECONDS: Final = 0.1
_SEARCH_SECONDS: Final = 1.0
"""The pause between two searches for a process without hooks, until the ranks have arrived."""
# The time that ranks get for an order, and the bytes for which they get one more second.
_COPY_SECONDS: Final = 60.0
_COPY_RATE: Final = 1e8
_KILLED_STARTS: Final = 5
_MEASURED_ROUNDS: Final = 9
"""A step takes the median of this number of intervals, since some of them include an evaluation."""


class RunningScript:
    """The command of one machine. ``failed_at`` is the step in which the last of its ``predecessors`` has ended.

    Attributes:
        config: with which each start of the command begins.
        briefing: what its ranks are told at their start, or when they next go on.
        report: what its ranks have sent, while they wait in an optimizer step.
        history: what its framework remembered at the last sync point.
        record: what any other loop has read before that.
        buffers: the latest copies, which each start of the command gets back.
        undo_log: has the originals of the files that this start of the command has replaced.
        files: None unless it shares its paths with other copies of ``--local``.
        files_of_set_up, files_of_training: what the first start of a default run has created, once it has ended.
        replaced_files: the earlier files that it has replaced or deleted, once it has ended.
    """

    def __init__(
        self,
        launch: Launch,
        config: RunConfig,
        machine: int,
        memory: SharedMemory,
        briefing: Briefing,
        *,
        continuation: Continuation | None = None,
        first_steps: FirstSteps | None = None,
        is_dry_run: bool = False,
        leads: bool = False,
        failed_at: int = 0,
        predecessors: int = 0,
        crashes: IgnoredCrashes | None = None,
    ) -> None:
        self.predecessors = predecessors
        self._continuation = continuation
        self._failed_at = failed_at
        self.crashes = crashes or IgnoredCrashes(memory)
        self._leads = leads
        self._is_dry_run = is_dry_run
        self.briefing = briefing
        self.machine = machine
        self._launch = launch
        self.config = config
        self._memory = memory
        self.folder = os.getcwd()
        self._state_holders = StateHolders({}, [])
        self._life = LifeCycle(machine, launch.restarts, time.monotonic)
        self._shortcuts = ShortcutFailures()
        self._has_micro_batches = False
        self._is_terminated = False
        self._released_at = time.monotonic()
        self.replaced_files: set[Path] = set()
        self.files_of_set_up: list[Path] = []
        self.files_of_training: list[Path] = []
        self.names: dict[str, str] = {}
        self.buffers: dict[str, Buffer] = {}
        self._step_seconds = deque[float](maxlen=_MEASURED_ROUNDS)
        self.start(first_steps)

    def start(self, first_steps: FirstSteps | None = None) -> None:
        self._first_steps = first_steps
        self._ranks = Ranks(self._memory.file, lambda: bool(self._memory.checksum_of(0)))
        port = 0 if self._launch.gpus is None else find_free_port()
        self._told: Briefing | None = None
        self._memory.reset_flags()
        settings = settings_for(self.config, self.machine, self.briefing, self._ranks.address, port)
        self._shortcuts.on_start()
        disabled = (*settings.disabled_shortcuts, *self._shortcuts.disabled)
        settings = replace(settings, shortcut_file=self._shortcuts.path, disabled_shortcuts=disabled)
        settings = replace(settings, first_steps=None if first_steps is None else first_steps.config)
        if self._is_dry_run:
            settings = replace(settings, is_dry_run=True, begins_apart=False, fractions=(1.0,))
        self._memory.reset_steps()
        settings, appended = self._prepare_files(settings)
        begins_alone = self.briefing.is_alone and not self.briefing.has_begun and self.config.machines > 1
        self.undo_log = open_undo_log(
            self._launch,
            self.machine,
            is_restart=self.briefing.has_begun and not self.is_rewound,
            is_only_copy=self._launch.machines == 1,
            is_dry_run=self._is_dry_run,
            appended=appended,
            may_start_again=self.config.options.divide == "auto" and (not self.config.division or begins_alone),
        )
        sharing = self.undo_log.config.sharing
        self.files = None if sharing is None else CopyFiles(sharing, self._archive_if_in_doubt)
        if self.files is not None and self.is_rewound:
            self.files.forget_earlier_copies()
        self.set_leading(self._leads)
        self._command = Command(self._launch, replace(settings, undo_log=self.undo_log.config))
        self._life.on_start()
        self._search_at = time.monotonic()
        self._holders: dict[Slot, list[int]] = {}
        self._global_step = 0
        self.history: TrainingHistory | None = None
        self.record: RecordPiece | None = None
        self._adopted: TrainingHistory | None = None
        self._effort = Effort()
        self._process = ""
        self.crashes.on_start()
        self.report: Report | None = None

    def _prepare_files(self, settings: Settings) -> tuple[Settings, str]:
        """Return the settings of a start that may train alone, and the folder for the notes on its logs."""
        if self._continuation is None:
            return settings, ""
        seed = self.config.options.seed
        may_train_alone = self._launch.machines == 1 or self.config.may_train_alone
        resume = self._continuation.prepare(self.machine, seed, is_alone=may_train_alone and self.briefing.is_alone)
        appended = str(self._continuation.open_appended(seed, self.machine)) if self.config.machines > 1 else ""
        return replace(settings, resume=resume) if may_train_alone else replace(settings, journal=resume), appended

    @property
    def is_rewound(self) -> bool:
        """Whether the run's files are hidden while it replays. Any thread may ask."""
        return self._continuation is not None and self._continuation.is_rewound

    @property
    def reason_to_train_again(self) -> str:
        return "" if self._continuation is None or self._is_terminated else self._continuation.read_request()

    @property
    def mismatch(self) -> Mismatch | None:
        return None if self._first_steps is None else self._first_steps.read_mismatch()

    def set_leading(self, leads: bool) -> None:
        """Say whether the paths that all copies of ``--local`` write show the files of this one."""
        self._leads = leads
        if self.files is not None:
            self.files.set_leading(leads)

    @property
    def state(self) -> State:
        return self._life.find_state(
            has_arrived=bool(self._holders), has_report=self.report is not None, have_ranks_ended=self._ranks.have_ended
        )

    @property
    def exit_code(self) -> int | None:
        """The command's exit code, if it has ended."""
        return self._life.exit_code

    @property
    def global_step(self) -> int:
        """The steps that the script has made."""
        return self._global_step + (0 if self.report else self._memory.steps)

    @property
    def has_stepped(self) -> bool:
        """Whether an optimizer has changed weights since the last sync point."""
        return self._memory.has_stepped

    @property
    def slots(self) -> Collection[Slot]:
        return self._holders.keys()

    @property
    def checksum(self) -> int:
        """The checksum of the model with which it has ended; 0 if a rank has not told, as after ``os._exit()``."""
        found = [self._memory.checksum_of(ranks[0]) for ranks in find_replicas(self._holders)]
        return sum(found) if all(found) else 0

    @property
    def evaluation(self) -> tuple[int, float] | None:
        return self._memory.evaluation

    @property
    def has_false_past(self) -> bool:
        return self._memory.has_false_past

    @property
    def suspects(self) -> frozenset[str]:
        """The shortcuts that may have made it fail, unless it is not to start again."""
        return self._shortcuts.suspects if self._launch.restarts != 0 and not self._is_terminated else frozenset()

    @property
    def may_have_successor(self) -> bool:
        """Whether it has failed in a way that need not repeat, and ``--restarts`` allows one more start."""
        is_killed_elsewhere = (self.exit_code or 0) > 128 and self.global_step != self._failed_at
        is_elsewhere = is_killed_elsewhere or self.crashes.is_new
        is_new = self.global_step > self._failed_at or (is_elsewhere and self.predecessors < _KILLED_STARTS)
        if self.state != "failed" or self._life.is_given_up or not is_new:
            return False
        return self._launch.restarts is None or self.predecessors < self._launch.restarts

    def set_fetching(self, is_fetching: bool) -> None:
        """Meanwhile, the script waits before it loads a file that it has missed."""
        self._memory.set_fetching(is_fetching)

    @property
    def changed_buffers(self) -> list[StateTensor]:
        return self._state_holders.offered

    # Between two rounds

    def wait(self, seconds: float) -> None:
        """Wait until the ranks have arrived or the command has ended, but at most this long."""
        deadline = time.monotonic() + seconds
        state = self.state
        if self.exit_code is not None:
            time.sleep(seconds)
            return
        self._poll(0.0)
        while self.state == state and not self._has_request and (left := deadline - time.monotonic()) > 0:
            self._poll(min(left, _POLL_SECONDS))
        self._life.see_steps(self._memory.steps)
        self._life.see_heartbeat(self._memory.heartbeat)

    @property
    def quiet_seconds(self) -> float:
        return self._life.quiet_seconds

    @property
    def _has_request(self) -> bool:
        return bool(self._ranks.gradients or self.question)

    def _poll(self, seconds: float) -> None:
        self._ranks.poll(seconds)
        if (arrivals := self._ranks.arrivals) is not None:
            self.report = self.report or self._combine(arrivals)
            return
        if self.report is not None:  # (a rank has ended while it waited)
            self.report = None
            self._memory.reset_steps(has_stepped=True)
        has_ended = self._ranks.have_ended or self._command.exit_code is not None
        if has_ended and (self.reason_to_train_again or self.mismatch):  # (a shell script would go on)
            self._kill(os.EX_TEMPFAIL)
        elif (code := self._find_exit_code()) is not None:
            if self._memory.pop_unfinished() and not code:
                if not self._is_terminated and self.config.machines > 1:
                    logger.warning(
                        f"the script of machine {self.machine} has left its training in step {self.global_step:,}, as "
                        "after a preemption notice. The leader has not stopped the training, so that is a failure"
                    )
                code = os.EX_TEMPFAIL
            self._life.on_exit(code)
            self._shortcuts.on_exit(code)
            self._ranks.close()
            if code:
                self._command.kill()
                self._mention_shared_files()
            self._close_undo_log(had_nothing_to_train=not (code or self._holders or self._is_dry_run))
        elif not self._holders and time.monotonic() >= self._search_at:
            self._search_for_escape()

    def _find_exit_code(self) -> int | None:
        if self._is_terminated or self._is_dry_run:
            return self._command.exit_code
        return self.crashes.find_exit_code(self._command.exit_code, self._command.pid, self.machine, self.global_step)

    def _search_for_escape(self) -> None:
        self._search_at = time.monotonic() + _SEARCH_SECONDS
        if (escape := self._command.escapes.find()) is not None:
            event = "is stopped, because it would train alone. Stretto's hooks do not reach it"
            logger.error(f"the command of machine {self.machine} {event}, since {escape.cause}")
            self.give_up(UsageError.exit_code)

    def _combine(self, arrivals: list[Arrival]) -> Report:
        first = arrivals[0]
        self._has_micro_batches = first.data.recipe.micro_batches > 1
        found = find_slots(arrivals)
        finished = ""
        if is_first := bool(first.frozen):
            self._holders.clear()
            self.crashes.on_training()
            finished = self._process if self._process != first.process else ""
            self._process = first.process
        if finished:
            self.names = {}
            self.buffers = {}
            self._step_seconds.clear()
        self._holders |= {slot: ranks for slot, (_, ranks) in found.items()}
        self._global_step = max(arrival.global_step for arrival in arrivals)
        self.names = self.names | {place: name for arrival in arrivals for place, name in arrival.names.items()}
        self.buffers = self.buffers | first.buffers
        earlier = self.history.logs[: first.history.first_log] if self.history and first.history else ()
        self.history = first.history and replace(first.history, first_log=0, logs=earlier + first.history.logs)
        trained = {name for arrival in arrivals for name in arrival.trained}
        if first.pause_seconds and first.steps > 1:  # (a script evaluates and saves between two epochs)
            self._step_seconds.append((first.seconds - first.pause_seconds) / (first.steps - 1))
        elif (timed := first.steps - is_first) > 0:
            self._step_seconds.append(first.seconds / timed)
        distinct = arrivals if any(slot.part for slot in found) else [first]
        changed_buffers = {arrival.rank: arrival.changed_buffers for arrival in arrivals}
        self._state_holders = StateHolders(changed_buffers, find_replicas(self._holders))
        self.record = _combine_records(arrivals)
        before = Effort() if is_first else self._effort
        self._effort = Effort(
            before.steps + first.steps, before.working + first.seconds, first.waited_seconds, first.spared_seconds
        )
        losses = [arrival.loss for arrival in arrivals if arrival.loss is not None]
        return Report(
            steps=first.steps,
            step_seconds=statistics.median(self._step_seconds or [0.0]),
            effort=self._effort,
            overhead=Overhead(first.hook_seconds, first.sync_seconds, first.copy_seconds),
            loss=sum(losses) / len(losses) if losses else None,
            loss_weight=max(arrival.loss_weight for arrival in arrivals),
            used_rate=first.used_rate,
            ignores_factor=first.ignores_factor,
            is_first=is_first,
            needs_full_sync=first.needs_full_sync,
            written=frozenset(name for arrival in arrivals for name in arrival.written),
            has_changed_buffers=bool(self.changed_buffers),
            new=[(slot, checksum) for slot, (checksum, _) in found.items()],
            unequalized=frozenset(name for arrival in arrivals for name in arrival.unequalized),
            idle=sorted({slot.tensor for slot in self._holders} - trained),
            optimizers=frozenset(map(optimizer_of, trained)),
            rates={name: rates for arrival in reversed(arrivals) for name, rates in arrival.rates.items()},
            optimizers_since=first.optimizers_since,
            optimizer_calls=first.optimizer_calls,
            data=first.data,
            frozen=frozen.pack(arrival.frozen for arrival in distinct) if is_first else b"",
            has_loaded_state=any(arrival.has_loaded_state for arrival in arrivals),
            has_replayed_checkpoint=is_first and any(arrival.has_replayed_checkpoint for arrival in arrivals),
            lacks_past=first.lacks_past,
            is_unannounced=first.is_unannounced,
            takes_past_after=first.takes_past_after,
            work=first.work,
            whole_seconds=first.whole_seconds,
            parts=first.parts,
            deviation=next((arrival.deviation for arrival in arrivals if arrival.deviation), None),
            finished_process=finished,
            first_steps={} if self._first_steps is None else self._first_steps.read_records(),
            hides_gradients=any(arrival.hides_gradients for arrival in arrivals),
            former_machines=working_folder.load_machines() if is_first else 0,
        )

    # In a round

    def digest_weights(self) -> int | None:
        """Return a checksum of the trained weights; None if they are not finite, or if a rank has ended."""
        ranks = [replicas[0] for replicas in find_replicas(self._holders)]
        self._order(dict.fromkeys(ranks, DigestWeights()))
        if not self.is_waiting:
            return None
        found = [decode(self._ranks.answers[rank]).checksum for rank in ranks]
        return None if None in found else crc32(str(found).encode())

    def write(self, blocks: Iterable[Block], *, initial: bool = False) -> None:
        """Let the ranks write these blocks into the shared memory. Ranks that hold the same slots take turns."""
        orders: dict[int, Write] = {}
        for turn, (slot, rows) in enumerate(_merge(blocks).items()):
            ranks = self._holders[slot]
            order = orders.setdefault(ranks[turn % len(ranks)], Write({}, initial=initial, rows={}))
            order.offsets[slot.tensor] = self._memory.offsets[slot]
            order.rows.update({slot.tensor: rows} if rows else {})
        self._order(orders)

    def read(self, slots: Iterable[Slot], *, repairs: bool = False) -> None:
        """Let the ranks overwrite these slots with the values in the shared memory."""
        orders: dict[int, Read] = {}
        for slot in slots:
            for rank in self._holders[slot]:
                orders.setdefault(rank, Read({}, repairs=repairs)).offsets[slot.tensor] = self._memory.offsets[slot]
        self._order(orders)
        if self.buffers and self.report is not None and self.report.is_first:
            self._order(dict.fromkeys(find_replicas(self._holders)[0], RestoreStatistics(self.buffers)))

    def add(self, offsets: Mapping[Block, int]) -> None:
        """Let the ranks add the values at these offsets. The blocks of a slot lie side by side."""
        orders: dict[int, Add] = {}
        starts = {block.slot: offset for block, offset in reversed(list(offsets.items()))}
        for slot, rows in _merge(offsets).items():
            for rank in self._holders[slot]:
                order = orders.setdefault(rank, Add({}, rows={}))
                order.offsets[slot.tensor] = starts[slot]
                order.rows.update({slot.tensor: rows} if rows else {})
        self._order(orders)

    def copy_state(self, offsets: Mapping[str, int], *, writes: bool) -> None:
        """Let the ranks write these tensors into the shared memory, or read them."""
        self._order(self._state_holders.orders(offsets, writes=writes))

    def adopt_history(self, history: TrainingHistory) -> None:
        """The framework takes this history when it has fast-forwarded to its step."""
        self._order(dict.fromkeys(range(len(self._ranks.arrivals or ())), history))
        own = self.history
        self._adopted = replace(history, folders=own.folders if own and own.training == history.training else ())

    def pop_adopted(self) -> TrainingHistory | None:
        """Return the history that it has got in this round, with its own folders."""
        adopted = self._adopted
        self._adopted = None
        return adopted

    def list_optimizer_state(self) -> list[StateTensor]:
        """Return the state of the optimizers. From now on, :meth:`copy_state` copies that."""
        replicas = find_replicas(self._holders)
        self._order({rank: ListOptimizerState() for ranks in replicas for rank in ranks})
        if not self.is_waiting:
            return []
        found = {rank: decode(self._ranks.answers[rank]).found for ranks in replicas for rank in ranks}
        self._state_holders = StateHolders(found, replicas)
        return self._state_holders.offered

    def _order(self, orders: Mapping[int, Order]) -> None:
        """A rank that hangs while it copies could write into the shared memory at any time, so it is killed."""
        seconds = _COPY_SECONDS + self._memory.size / _COPY_RATE
        if not self._ranks.order(orders, seconds):
            logger.warning(f"the script of machine {self.machine} has not copied its weights in {seconds:.0f} s")
            self._kill(128 + signal.SIGKILL)

    @property
    def is_waiting(self) -> bool:
        """Whether all ranks are still in their optimizer step."""
        return self._ranks.arrivals is not None

    def resume(self, order: Resume) -> None:
        """Let the script train on."""
        self.report = None
        self._life.on_release()
        self._memory.reset_steps()
        self._released_at = time.monotonic()
        self._release(order)

    def _release(self, order: Release, ports: Sequence[socket.socket] = ()) -> None:
        if self._told != self.briefing:
            self._told = self.briefing
            self._order(dict.fromkeys(range(len(self._ranks.arrivals or self._ranks.gradients or ())), self.briefing))
        self._ranks.release(order, ports)

    # In an all-reduce

    @property
    def gradients(self) -> Gradients | None:
        """What the ranks have sent, in one, while they wait for an all-reduce."""
        if (sent := self._ranks.gradients) is None:
            return None
        if len(sent) == 1:
            return sent[0]
        are_equal = len({(x.sizes, x.content) for x in sent}) == 1
        first, *others = (x.measures for x in sent)
        return replace(
            sent[0],
            measures=first if are_equal or first is None else sum(filter(None, others), first),
            sizes=sent[0].sizes if are_equal else tuple(x.sizes[0] for x in sent),
            held=sent[0].held if len({x.held for x in sent}) == 1 else None,
            norm=sent[0].norm if are_equal else math.hypot(*(x.norm for x in sent)),
            origin=tuple(map(sum, zip(*(x.origin for x in sent), strict=False))),
            loss=sum(x.loss for x in sent) / len(sent),
        )

    @property
    def applied_sums(self) -> AppliedSums | None:
        return self._memory.applied_sums

    @property
    def released_at(self) -> float:
        """When its ranks last went on after a sync point or an all-reduce, by ``time.monotonic``."""
        return max(self._released_at, self._memory.applied_at)

    @property
    def sum_wait(self) -> tuple[float, float] | None:
        return self._memory.sum_wait if self.exit_code is None else None

    def start_sum(self, order: StartSum, ports: Sequence[socket.socket]) -> None:
        self._life.on_release(self._memory.steps)
        self._release(order, ports)
        for port in ports:
            port.close()

    def proceed(self, order: Proceed | ApplySum | MeasureSummand) -> None:
        self._life.on_release(self._memory.steps)
        self._released_at = time.monotonic()
        self._release(order)

    def interrupt(self) -> None:
        """Let the ranks drop their gradients, and begin their training again."""
        self._life.on_release(self._memory.steps)
        self._release(Interrupt())

    # Questions

    @property
    def question(self) -> Question | None:
        return self._ranks.question

    def answer(self, answer: Answer) -> None:
        self._life.on_release(self._memory.steps)
        self._told = None  # (only some ranks may have asked)
        self._ranks.answer(replace(answer, briefing=self.briefing))

    # Failures

    def _mention_shared_files(self) -> None:
        if self.files is not None and self.files.has_collided and self._life.is_first_failure:
            logger.warning(
                f"the command of machine {self.machine} has failed. If it works alone, the cause may be that with "
                "--local, all machines write the same files. Give each its own output, as with out-{machine}, or its "
                "own copy of the working folder, as with: env -C ../copy-{machine} COMMAND"
            )

    def restart_if_failed(self) -> None:
        """Other scripts are training, so this one can rejoin them, unless it has ended for lack of its past."""
        if self.has_false_past and self.exit_code == os.EX_DATAERR:
            self._life.give_up()
        if not (warning := self._life.plan_restart(self.global_step)):
            return
        blamed = self._shortcuts.disable_suspects(has_micro_batches=self._has_micro_batches)
        if (blamed := blamed.difference(self.config.disabled_shortcuts)) and self.state == "starting":
            warning += f" without {list_shortcuts(blamed)}, which may have caused the error. That may be slower"
        user_messages.report(user_messages.HostWarning(warning))

    @property
    def is_start_due(self) -> bool:
        return self._life.is_start_due

    def give_up(self, exit_code: int) -> None:
        """End the command for good."""
        self._life.give_up()
        self._kill(exit_code)

    def _kill(self, exit_code: int) -> None:
        self.close()
        self.report = None
        self._life.on_exit(exit_code)

    def terminate(self, number: int) -> None:
        """Ask the command to end for good, with this signal. Any thread may call this."""
        self._is_terminated = True
        self._life.give_up()
        self._memory.announce_end()
        self._command.terminate(number)

    def kill_if_stuck(self) -> None:
        """A rank that hangs in compiled code cannot run the handler that would end it. Any thread may call this."""
        if self._memory.ends_by_default and not self._ranks.have_ended:
            self._command.kill()

    def warn(self, number: int) -> None:
        """Pass on a scheduler's warning. Any thread may call this."""
        self._command.warn(number)

    @property
    def is_over(self) -> bool:
        """Whether no further step is to be expected. Any thread may ask."""
        return self._is_terminated or self.exit_code is not None

    @property
    def has_exited(self) -> bool:
        """Any thread may ask."""
        return self._command.exit_code is not None

    def close(self) -> None:
        """Leave nothing running."""
        self._command.kill()
        self._ranks.close()
        self._close_undo_log()

    def _archive_if_in_doubt(self, path: Path) -> None:
        """A script that lacks its past may have taken a worse model for its best."""
        if self.has_false_past or (self.undo_log.config.is_needed_at_once and division_of(self.config).has_shards):
            self.undo_log.add_to_archive(path)

    def _close_undo_log(self, *, had_nothing_to_train: bool = False) -> None:
        if self.exit_code != 0 and self.files is not None:
            self.files.discard()
        if self._continuation is not None:
            self._continuation.put_back()
        of_set_up, of_training = read_new_files(self.undo_log.config)
        self.files_of_set_up += of_set_up
        self.files_of_training += of_training
        self.replaced_files |= self.undo_log.list_replaced()
        is_retry = bool(self.config.disabled_shortcuts) or self.briefing.is_alone
        was_in_vain = bool(self.exit_code) and is_retry and 0 < self.global_step <= self._failed_at
        close_undo_log(self.undo_log, had_nothing_to_train=had_nothing_to_train, was_in_vain=was_in_vain)


def _combine_records(arrivals: Sequence[Arrival]) -> RecordPiece | None:
    texts = tuple(arrival.record.ranks[0] if arrival.record else "" for arrival in arrivals)
    return arrivals[0].record and replace(arrivals[0].record, ranks=texts)


def _merge(blocks: Iterable[Block]) -> dict[Slot, tuple[int, int] | None]:
    """Return the rows of each slot. Its blocks follow each other."""
    merged: dict[Slot, tuple[int, int] | None] = {}
    for slot, rows in blocks:
        before = merged.get(slot)
        assert before is None or (rows is not None and before[1] == rows[0])
        merged[slot] = (before[0], rows[1]) if before and rows else rows
    return merged
