"""The machine process of ``stretto join`` in a simulated cluster: the real protocol, model and agent."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from stretto.agent.agent import Agent
from stretto.agent.components import AgentComponents
from stretto.communicator.session import Session
from stretto.core import Network
from stretto.errors import StrettoError
from stretto.joined.machine.adapter import AgentCollectives, AgentWeightExchange
from stretto.joined.machine.disk_tensors import DiskTensors
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.machine.model import Model
from stretto.joined.machine.transfers import Transfers
from stretto.joined.protocol.machine import Machine
from stretto.joined.protocol.ports import Exchange
from stretto.membership import View
from stretto.simulation.channel import SimulatedChannel
from stretto.simulation.joined.disk import Files, ToyDisk
from stretto.simulation.joined.host import ToyHost
from stretto.simulation.joined.observer import Observer, Snapshot
from stretto.simulation.joined.script import ToyScript
from stretto.simulation.joined.timer import Timer
from stretto.simulation.joined.training import COUNTING
from stretto.simulation.process import SimulatedProcess
from stretto.simulation.script_thread import ScriptThread

_NUMBER_BYTES: Final = 4


class _Components(AgentComponents):
    def measure_network(self) -> Network:
        """Assume the default network, since measuring would take more messages than the training."""
        return Network()


class _WatchedModel(Model):
    """A model that shows its exchanges to the observer."""

    def __init__(self, agent: Agent, memory: SharedMemory, host: ToyHost, observer: Observer) -> None:
        config = observer.training.config
        super().__init__(AgentCollectives(agent), AgentWeightExchange(agent), memory, host, config, DiskTensors())
        self._agent = agent
        self.observer = observer
        self._has_own_weights = False
        """Scripts that train apart fill different cells, and those of one replace the others."""

    def keep_written(self) -> None:
        super().keep_written()
        self._has_own_weights = True

    def copy_shared(self) -> NDArray[np.float32]:
        shared = self._shared_tensors()
        return np.array(
            [shared[key].numpy() for key in map(id, self._parameters.values()) if key in shared], np.float32
        )

    def exchange(self, exchange: Exchange) -> bool:
        before = self.copy_shared()
        slots = list(self.slots)
        name = self._host.name
        rows = [row for block in self.blocks_of(exchange.fragments) if (row := slots.index(block.slot)) < COUNTING]
        if exchange.share and rows and not exchange.is_exact:
            own = np.array([self.slots[slots[row]].numpy() for row in rows])
            self.observer.before_exchange(name, rows, own - before[rows], exchange.share)
        members = set(self._agent.members.uids)
        is_together = super().exchange(exchange)
        if exchange.is_exact:
            if not self._has_own_weights:
                self.observer.after_exact_exchange(name, before, self.copy_shared())
            self._has_own_weights &= self.skipped_rounds > 0
        else:
            self.observer.after_exchange(name, before, self.copy_shared(), len(members - set(self._agent.members.uids)))
        return is_together


class _WatchedGroup(AgentCollectives):
    """Sends the number of a snapshot with each value, so that the observer knows which ones belong together."""

    def __init__(self, agent: Agent, observer: Observer, take_snapshot: Callable[[], Snapshot]) -> None:
        super().__init__(agent)
        self._observer = observer
        self._take_snapshot = take_snapshot

    @property
    def sent_bytes(self) -> int:
        """Always 0, since no kernel counts the bytes here."""
        return 0

    def gather(self, data: bytes) -> dict[int, bytes] | None:
        number = self._observer.before_gather(self._take_snapshot())
        if (found := super().gather(number.to_bytes(_NUMBER_BYTES) + data)) is None:
            return None
        self._observer.after_gather(number, (int.from_bytes(raw[:_NUMBER_BYTES]) for raw in found.values()))
        return {label: raw[_NUMBER_BYTES:] for label, raw in found.items()}


class SimulatedMachine:
    """Implements :class:`stretto.simulation.agent.Program`, as :mod:`stretto.joined.machine.__main__` does.

    Attributes:
        exit_code: if it has seen the end of the run.
        error: with which it has ended.
    """

    def __init__(
        self, observer: Observer, files: Mapping[int, Files], process: SimulatedProcess, session: Session, view: View
    ) -> None:
        self._observer = observer
        self._files = files
        self._process = process
        self._thread = ScriptThread(self._run, process.log_message)
        self.channel = SimulatedChannel(process, session, view, self._thread, lambda request: None)
        self._machine: Machine | None = None
        self._host: ToyHost | None = None
        self.exit_code: int | None = None
        self.error: StrettoError | None = None
        self.finished = False

    @property
    def lines(self) -> Sequence[str]:
        return self._host.lines if self._host is not None else ()

    @property
    def script(self) -> ToyScript | None:
        return self._host.script if self._host is not None else None

    def start(self) -> None:
        self._process.cluster.clock.after(0.0, self._process, self._thread.resume)

    def kill(self) -> None:
        self._thread.kill()

    def request_leave(self) -> None:
        if self._machine is not None and self.script is not None:
            self._machine.is_stopping = True
            self.script.terminate(signal.SIGTERM)

    def _run(self) -> None:
        components = _Components(self.channel, None, is_explicit=True)
        memory = SharedMemory()
        components.synchronizers.min_round_bytes = 1 if self._observer.training.is_large else None
        try:
            with Agent(components=components) as agent:
                agent.loop.leave_setup_to_script()
                self._take_part(agent, memory)
                agent.leave()
        finally:
            os.close(memory.file)
            self.channel.hang_up()
            for prepared in components.state.prepared:  # (hooks would keep the agent in memory)
                components.synchronizers.stop(prepared)
        self.finished = True

    def _take_part(self, agent: Agent, memory: SharedMemory) -> None:
        observer = self._observer
        self._host = host = ToyHost(
            self._process, Timer(self._process, self._thread), memory, observer, self._files[self._process.label]
        )
        model = _WatchedModel(agent, memory, host, observer)

        def take_snapshot() -> Snapshot:
            return Snapshot(host.name, host.now(), machine.state, model.copy_shared())

        group = _WatchedGroup(agent, observer, take_snapshot)
        disk = ToyDisk(self._files, group, model, memory, self._process.cluster.random, observer.on_dropped_run)
        is_local = observer.training.shared is not None and observer.training.shared.is_local
        machine: Machine = Machine(host, group, Transfers(group, memory, is_local=is_local), model, disk)
        self._machine = machine
        try:
            machine.enter()
            self.exit_code = machine.run()
        except StrettoError as e:
            self.error = e
            host.warn(str(e))
