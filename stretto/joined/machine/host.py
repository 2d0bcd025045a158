"""The clock, the terminal and the disk of a machine process."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from stretto.core.event_log import EventLog
from stretto.core.linux import free_memory
from stretto.core.logging import logger
from stretto.core.user_messages import CommonWarning, Detail, HostWarning, UserMessage, report
from stretto.hooks.files.first_start import log_of_first_start
from stretto.hooks.messages.leader import Briefing
from stretto.hooks.messages.rounds import Buffer
from stretto.joined.launch import Launch
from stretto.joined.machine import working_folder
from stretto.joined.machine.command import names_machine
from stretto.joined.machine.continuation import Continuation
from stretto.joined.machine.earlier_files import are_small, remove_unused_folders, set_aside
from stretto.joined.machine.first_steps import FIRST_STEPS, FirstSteps
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.machine.script import RunningScript
from stretto.joined.machine.speeds import Speeds
from stretto.joined.protocol.checks import find_lack_of_memory
from stretto.joined.protocol.divisions import division_of
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.run_state import RunConfig
from stretto.joined.protocol.shares import Speed
from stretto.joined.protocol.status import State, Status
from stretto.launch.hosts.run_folder import HOST_VARIABLE, RUN_VARIABLE, SCRIPT_FOLDER, RunFolder
from stretto.launch.roles import Role, RoleFile
from stretto.monitoring.overview import Overview


class ThisHost:
    """Implements :class:`stretto.joined.protocol.ports.Host`.

    Attributes:
        name: empty on a machine of ``--local``.
        mark: until the training begins, a file by which other machines notice that they share the working folder.
        speaks_for_all: whether the user sees only the output of this machine.
        script: the one that was started last.
        saved_buffers: those that have come with the weights, for the first script.
    """

    def __init__(
        self, launch: Launch, memory: SharedMemory, label: int, machines: int, events: EventLog, role_file: RoleFile
    ) -> None:
        self._events = events
        self._launch = launch
        self._memory = memory
        self._speeds = Speeds(launch, label, machines)
        self._sharing_memory = 1 if launch.gpus is None else machines
        self.name = os.environ.get(HOST_VARIABLE, socket.gethostname()) if launch.gpus is None else ""
        self.mark = ""
        self.script: RunningScript | None = None
        run = os.environ.get(RUN_VARIABLE)
        own = RunFolder(run, label).path if run else Path(os.environ["STRETTO_STATE"], f"machine-{label}")
        self.continuation = Continuation(launch, own / SCRIPT_FOLDER)
        self._first_steps_folder = own / SCRIPT_FOLDER / FIRST_STEPS
        self.saved_buffers: dict[str, Buffer] = {}
        self.speaks_for_all = launch.is_invited
        self._role = Role()
        self._role_file = role_file
        self._state: State = "starting"
        self._files_of_set_up: list[Path] = []
        self._started = time.time()
        self._training_begun_at = 0.0
        self._former_run = working_folder.load_machines(), not working_folder.has_unfilled_shares()

    def now(self) -> float:
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def say(self, message: UserMessage | str) -> None:
        report(message)

    def warn(self, text: str) -> None:
        logger.warning(text)

    def show(self, overview: Overview) -> None:
        self._events.write("training", {"overview": overview})

    def show_output(self, is_shown: bool, machine: int | None) -> None:
        """Tell the supervisor whether a terminal for all machines shows the output of this one, and so its files."""
        if self.script is not None:
            self.script.set_leading(is_shown)
        self._set_role(replace(self._role, is_shown=is_shown, machine=machine))

    def on_script(self, state: State) -> None:
        if state == "failed" != self._state:
            self._set_role(replace(self._role, failures=self._role.failures + 1))
        self._state = state

    def _set_role(self, role: Role) -> None:
        if role != self._role:
            self._role = role
            self._role_file.save(role)

    def find_speed(self) -> Speed:
        return replace(self._speeds.find(), has_unfilled_shares=working_folder.has_unfilled_shares())

    def keep_speed(self, machine: int, config: RunConfig, measured: float) -> None:
        self._speeds.keep(machine, config, measured)

    def start_script(
        self, machine: int, config: RunConfig, briefing: Briefing, values: Mapping[str, str] | None = None
    ) -> RunningScript:
        if self.speaks_for_all and config.machines > 1:
            report(Detail(f"this is machine {machine} of machines 0 to {config.machines - 1}"))
        if config.machines > 1 and not (config.stages or self.mark):
            self.mark = working_folder.put_mark()
        if config.stages and briefing.has_begun:
            self._keep_run(machine, config)
        reached = 0 if self.script is None else self.script.global_step
        script = RunningScript(
            self._launch,
            config,
            machine,
            self._memory,
            briefing,
            continuation=self.continuation,
            first_steps=None if values is None else self._prepare_first_steps(values, config),
            leads=self._role.is_shown,
            failed_at=reached,
            crashes=None if self.script is None else self.script.crashes,
            predecessors=0 if self.script is None else self.script.predecessors + bool(self.script.exit_code),
        )
        script.buffers = self.buffers
        self.script = script
        return script

    def _prepare_first_steps(self, values: Mapping[str, str], config: RunConfig) -> FirstSteps:
        accepts = self._launch.accepts_changes
        return FirstSteps(self._first_steps_folder, values, config.options.seed, accepts_changes=accepts)

    @property
    def has_files_of_first_start(self) -> bool:
        """Whether the set-up of a discarded start has left any."""
        return any(map(os.path.lexists, self._files_of_set_up))

    def discard_first_start(self, *, with_set_up: bool = False) -> None:
        """Clear the way for a new start. Large files of the set-up may be downloads, and stay at first."""
        if (script := self.script) is None:
            return
        if not self.continuation.has_earlier_trainings:
            self.continuation.remove_journal()
        self._files_of_set_up += script.files_of_set_up
        set_aside(script.undo_log, script.files_of_training, since=self._started)
        if with_set_up or (self._training_begun_at and are_small(self._files_of_set_up)):
            set_aside(script.undo_log, self._files_of_set_up)
            self._files_of_set_up = []
        elif self._training_begun_at:  # (such as a log that the set-up has opened)
            set_aside(script.undo_log, self._files_of_set_up, since=self._training_begun_at)
        remove_unused_folders(self._files_of_set_up)
        machines, fills_shares = self._former_run
        working_folder.save_machines(machines, fills_shares=fills_shares)

    def keep_first_start(self) -> None:
        """Call it at the end, to drop the originals that another start would have needed."""
        if self.script is not None:
            log_of_first_start(self.script.undo_log.config).remove()

    @property
    def buffers(self) -> dict[str, Buffer]:
        return self.saved_buffers if self.script is None else self.script.buffers

    def on_training_begun(self, machine: int | None, statuses: Sequence[Status], config: RunConfig) -> None:
        self._training_begun_at = time.time()
        sharing = [s.machine for s in statuses if s.mark not in ("", self.mark) and Path(s.mark).exists()]
        may_collide = sharing and self._launch.gpus is None and not names_machine(self._launch.command)
        if may_collide and machine is not None and all(machine < (other or 0) for other in sharing):
            logger.warning(
                f"machines {machine} and {sharing[0]} share their working folder, and each script takes itself for "
                "rank 0; if they write the same files, put {machine} into the output path"
            )
        self._keep_run(machine, config)

    def _keep_run(self, machine: int | None, config: RunConfig) -> None:
        """Record for a later resume how the data of this folder's checkpoints was divided."""
        has_shards = division_of(config).has_shards
        working_folder.save_machines(config.machines if has_shards else 1, fills_shares=config.fills_shares)
        if machine is not None and has_shards:
            self._speeds.keep(machine, config, 0.0)

    def remove_mark(self) -> None:
        working_folder.remove_mark(self.mark)
        self.mark = ""

    def check_memory(self, slots: Sequence[Slot], *, has_local_steps: bool) -> None:
        """Only warn: the need is an estimate, and there may be swap space."""
        if warning := find_lack_of_memory(slots, free_memory(), self._sharing_memory, has_local_steps=has_local_steps):
            report(CommonWarning(warning) if self._sharing_memory > 1 else HostWarning(warning))
