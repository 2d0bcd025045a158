"""Event logs of ``stretto join``, measured on a training whose times are given."""

import msgspec
from msgspec.structs import replace

from stretto.hooks.messages.data import DataState, Reading
from stretto.hooks.settings import Options
from stretto.joined.protocol.divisions import division_of
from stretto.joined.protocol.plan import plan_round
from stretto.joined.protocol.reporting.progress import Progress
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import Effort, Overhead, Report, Status, find_participants


class TimedRun:
    """A round has 10 steps of 8 samples and sends 1 MB, and an epoch has 20 rounds. All write to ``events``."""

    def __init__(
        self, step_seconds=(0.1, 0.1, 0.1), *, exchange=0.0, pause=0.0, hooks=0.0, is_divided=True, last_step=None
    ):
        self.step_seconds, self.pause, self.is_divided = step_seconds, pause, is_divided
        self.overhead = Overhead(step=hooks)
        self.round_seconds = 10 * max(step_seconds) + pause + exchange
        self.config = RunConfig(options=Options(last_step=last_step), machines=len(step_seconds))
        self.state, self.time, self.events = RunState(), 0.0, []
        self.rounds = [0] * len(step_seconds)
        self.observers = [self._start(machine) for machine in range(len(step_seconds))]

    def _start(self, machine):
        self.write("join", machine, hosts=[])
        return Progress(lambda: self.time, lambda overview: self.write("training", machine, overview=overview))

    def restart(self, machine, *, sender=None):
        self.observers[machine] = self._start(machine)
        self.write("training", machine, overview={})
        if sender is not None:
            self.observers[machine].adopt(self.observers[sender].recall())
        return self

    def write(self, name, machine, **fields):
        event = {"event": name, "agent": machine, "wall": 1000 + self.time, **fields}
        self.events.append(msgspec.json.decode(msgspec.json.encode(event)))

    def _arrive(self, machine, loss, evaluation):
        rounds = self.rounds[machine] = self.rounds[machine] + 1
        working = 10 * self.step_seconds[machine] + self.pause
        epoch, before = divmod(rounds - 1, 20)
        reading = Reading(epoch=epoch, position=80 * (before + 1), size=1600, trained=80 * rounds)
        report = Report(
            steps=10,
            step_seconds=self.step_seconds[machine],
            effort=Effort(10 * rounds, working * rounds, (self.round_seconds - working) * rounds),
            overhead=self.overhead,
            is_first=rounds == 1,
            needs_full_sync=rounds % 20 == 0,
            loss=loss + machine,
            loss_weight=10.0,
            used_rate=0.003,
            data=DataState(reading=reading if self.is_divided else None),
        )
        host = f"<b>{machine}"
        return Status(
            label=machine,
            machine=machine,
            state="waiting",
            host=host,
            global_step=10 * rounds,
            report=report,
            evaluation=evaluation and (evaluation[0], evaluation[1] + machine),
            sent=rounds * 10**6,
        )

    def train(self, rounds, *, without=None, loss=1.0, delay=0.0, evaluation=None):
        present = [machine for machine in range(self.config.machines) if machine != without]
        for _ in range(rounds):
            self.time += self.round_seconds
            self.statuses = [self._arrive(machine, loss, evaluation) for machine in present]
            before = self.state if self.state.leader in present else replace(self.state, leader=None)
            plan = plan_round(before, self.config, find_participants(self.statuses, before), {})
            self.state = division_of(self.config).commit(plan, range(1), 1, present)
            for machine in present:
                self.observers[machine].on_statuses(self.statuses, before, self.config)
            self.time += delay
            for machine in present:
                self.observers[machine].on_round(self.statuses, before, self.state, self.config)
        return self

    def finish(self):
        """Return the last lines of the report as one, and its advice."""
        for status in self.statuses:
            speedup = self.observers[status.label].finish(self.statuses, self.state, self.config, ["the result"], None)
        last = self.events[-1]["overview"]
        assert "the result" + (speedup and f"; the run was {speedup}") == last["last_lines"][0]
        self.write("end", -1)
        return [text for text in ("; ".join(last["last_lines"]), last["advice"]) if text]
