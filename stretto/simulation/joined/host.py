"""The clock and the terminal of a simulated machine."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from stretto.core.user_messages import UserMessage
from stretto.hooks.messages.leader import Briefing
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.run_state import RunConfig
from stretto.joined.protocol.script_settings import settings_for
from stretto.joined.protocol.shares import Speed
from stretto.joined.protocol.status import State, Status
from stretto.monitoring.overview import Overview
from stretto.simulation.joined.command import ToyCommand
from stretto.simulation.joined.disk import Files
from stretto.simulation.joined.epoch_loop import EpochLoop
from stretto.simulation.joined.observer import Observer
from stretto.simulation.joined.script import ToyScript
from stretto.simulation.joined.step_loop import StepLoop
from stretto.simulation.joined.timer import Timer
from stretto.simulation.process import SimulatedProcess


class ToyHost:
    """Implements :class:`stretto.joined.protocol.ports.Host`.

    Attributes:
        lines: what the machine has said.
        script: the one that it has started last.
    """

    def __init__(
        self, process: SimulatedProcess, timer: Timer, memory: SharedMemory, observer: Observer, files: Files
    ) -> None:
        self._files = files
        self._process = process
        self._timer = timer
        self._memory = memory
        self._observer = observer
        self.name = f"process {process.uid}"
        self.mark = ""
        self.has_files_of_first_start = False
        self.speaks_for_all = True
        self.lines: list[str] = []
        self.script: ToyScript | None = None

    def now(self) -> float:
        return self._timer.now

    def sleep(self, seconds: float) -> None:
        self._timer.sleep(seconds)

    def say(self, message: UserMessage | str) -> None:
        text = str(message)
        self.lines.append(text)
        self._process.log_message(text)
        if "no machine has a copy" in text:
            self._observer.on_missing_copy(self.name)

    def warn(self, text: str) -> None:
        self.say(text)

    def show(self, overview: Overview) -> None:
        """Nobody watches."""

    def show_output(self, is_shown: bool, machine: int | None) -> None:
        """The scripts print nothing."""

    def on_script(self, state: State) -> None:
        """The observer sees the commands themselves."""

    def find_speed(self) -> Speed:
        return Speed(given=self._observer.training.shares[self._process.label])

    def start_script(self, machine: int, config: RunConfig, briefing: Briefing, values: object = None) -> ToyScript:
        self.script = ToyScript(
            machine, config, briefing, partial(self._start_command, machine), self._memory, self._timer
        )
        return self.script

    def _start_command(self, machine: int, config: RunConfig, briefing: Briefing) -> ToyCommand:
        training = self._observer.training
        steps = self._observer.steps
        command = ToyCommand(
            self._process,
            training,
            settings_for(config, machine, briefing),
            self._files,
            self._memory,
            self._timer.notify,
        )
        shared = training.shared if command.controller.division.is_in_lockstep else None
        loop = StepLoop(command, steps, shared) if shared else EpochLoop(command, steps)
        command.run(loop.run())
        self._observer.commands.append(command)
        return command

    def discard_first_start(self, *, with_set_up: bool = False) -> None:
        self._files.checkpoint = None
        self._observer.on_discarded_training()

    def keep_speed(self, machine: int, config: RunConfig, measured: float) -> None:
        """No later run reads it."""

    def check_memory(self, slots: Sequence[Slot], *, has_local_steps: bool) -> None:
        """There is enough."""

    def remove_mark(self) -> None:
        """There is no working folder."""

    def on_training_begun(self, machine: int | None, statuses: Sequence[Status], config: RunConfig) -> None:
        """There is no working folder."""
