"""The training script of a simulated agent. It uses the real ``Agent``, and so the real step and PyTorch itself.

Only three things are replaced: the channel to the communicator, the time that a batch takes, and the writing of
checkpoints. The step tells a :class:`~stretto.simulation.recorder.Recorder` what it commits.
"""

from __future__ import annotations

import random
from functools import partial

import torch
from torch import Tensor, nn

from stretto.agent.agent import Agent
from stretto.agent.components import AgentComponents
from stretto.communicator.messages import Request, StartServing, StateLoaded
from stretto.communicator.session import ExchangeRequest, Session
from stretto.core import Network
from stretto.core.round import RoundResult
from stretto.data import Shard, ShardedLoader
from stretto.data.shard_tracker import AnyShard
from stretto.errors import StrettoError
from stretto.membership import View
from stretto.parameter_server.leased_shard import LeasedShard
from stretto.parameter_server.leases import Lease
from stretto.simulation.channel import SimulatedChannel
from stretto.simulation.checks import InvariantError
from stretto.simulation.process import SimulatedProcess
from stretto.simulation.recorder import Recorder
from stretto.simulation.script_thread import ScriptThread
from stretto.simulation.toy_problem import MOMENTUM, RATE, ToyProblem
from stretto.strategies.traits import averages_in_backward
from stretto.training.buckets.bucket import Requests
from stretto.training.step import Step

_SWITCH_FRACTION = 0.1
"""The fraction of steps after which an agent asks for another strategy, in runs with changes."""


class RecordedStep(Step):
    """Tells the recorder what is committed.

    Attributes:
        share: the weight of the current batch.
    """

    recorder: Recorder
    share = 1.0

    def on_batch_drawn(self, shard: AnyShard, share: float) -> None:
        self.share = share
        super().on_batch_drawn(shard, share)

    def commit(self, result: RoundResult, *, steps: int, pending: int) -> None:
        shard = self._position.data.training_shard
        assert isinstance(shard, Shard)
        self.recorder.before_commit(shard, self._state.only_prepared.strategy, result, pending)
        super().commit(result, steps=steps, pending=pending)

    def on_members_changed(self, result: RoundResult | None) -> None:
        if result is not None and self._state.prepared:
            self.recorder.on_round(result)
        super().on_members_changed(result)

    def on_servers_stopped(self, result: RoundResult, status: bytes, requests: Requests) -> None:
        ledger = self._position.data.ledger
        if ledger is not None and not result.not_in_world:  # (else this agent leaves, and the others have not stopped)
            self.recorder.on_servers_stopped(result, ledger, status)
        super().on_servers_stopped(result, status, requests)


class SimulatedComponents(AgentComponents):
    """An agent with one bucket for each parameter, whose checkpoints are due by batches and are not written."""

    bucket_bytes = 1
    step_class = RecordedStep
    step: RecordedStep

    def __init__(self, channel: SimulatedChannel, problem: ToyProblem) -> None:
        super().__init__(channel, None)
        self._checkpoint_after, self._measures_network = problem.checkpoint_after, problem.measures_network
        self._steps_at_checkpoint, self._is_announced = 0, False

    def measure_network(self) -> Network:
        """Few runs do, since that takes more messages than their training."""
        return super().measure_network() if self._measures_network else Network()

    @property
    def saves_checkpoints(self) -> bool:
        return self._checkpoint_after > 0

    def checkpoint_requests(self) -> Requests:
        is_time = self.position.optimizer_steps >= self._steps_at_checkpoint + self._checkpoint_after
        is_due = self.saves_checkpoints and self.position.rank == 0 and is_time
        return Requests(checkpoint=is_due and not self._is_announced)

    def on_checkpoint_requests(self, requests: Requests) -> None:
        self._is_announced |= requests.checkpoint

    def save_if_due(self, *, within_step: bool = False) -> None:
        if self._is_announced and not within_step:
            self.step.run(self.state.synchronizer.before_checkpoint())
            self.save()

    def save(self) -> None:
        """Take the state for a checkpoint. With parameter servers the agents may have to synchronize for that."""
        self.state.local_state()
        self._steps_at_checkpoint, self._is_announced = self.position.optimizer_steps, False


class Trainer:
    """The training process of a simulated agent.

    Attributes:
        channel: leads to its session.
        leaving: whether the script leaves its loop after the current step.
        finished: whether the script has ended.
    """

    def __init__(self, process: SimulatedProcess, session: Session, view: View) -> None:
        self._process, self._cluster, self._problem = process, process.cluster, process.cluster.problem
        self._random = random.Random(process.uid)
        self._thread = ScriptThread(self._run, process.log_message)
        self.channel = SimulatedChannel(process, session, view, self._thread, self._before_request)
        self._recorder: Recorder | None = None
        self.leaving = self.finished = False

    @property
    def state_id(self) -> str:
        """The id of its state in the record of the run; "" until it has the model."""
        return self._recorder.state_id if self._recorder is not None else ""

    @property
    def weights(self) -> Tensor:
        assert self._recorder is not None
        return self._recorder.weights

    def start(self) -> None:
        self._cluster.clock.after(0.0, self._process, self._thread.resume)

    def kill(self) -> None:
        self._thread.kill()

    def request_leave(self) -> None:
        self.leaving = True

    # The script

    def _run(self) -> None:
        components = SimulatedComponents(self.channel, self._problem)
        assert components.communicator is not None
        components.communicator.finish_round(self._cluster.first_round)
        try:
            with Agent(components=components) as agent:
                self._train(agent, components)
                if self.leaving:
                    agent.leave()
        except StrettoError as e:
            raise InvariantError(f"the script of {self._process} has ended with {type(e).__name__}: {e}") from e
        finally:
            self.channel.hang_up()
            for prepared in components.state.prepared:  # (hooks would keep the agent in memory)
                components.synchronizers.stop(prepared)
        self.finished = True

    def _train(self, agent: Agent, components: SimulatedComponents) -> None:
        cluster, problem, strategy = self._cluster, self._problem, self._cluster.strategy
        model = self._create_model()
        has_momentum = strategy.signal == "gradient" or bool(cluster.changes)
        optimizer = torch.optim.SGD(model.parameters(), lr=RATE, momentum=MOMENTUM if has_momentum else 0.0)
        self._recorder = components.step.recorder = recorder = Recorder(
            self._process, components.state, model, optimizer
        )
        agent.prepare(model, optimizer, recorder, strategy=strategy)
        if not (agent.is_waiting or self._process.excluded):
            recorder.on_prepared()
        passes, epochs = (problem.epochs, 1) if problem.loops_over_epochs else (1, problem.epochs)
        loader = agent.shard(torch.arange(problem.samples), problem.batch_size, epochs, shuffle=False)
        for batch in (batch for _ in range(passes) if not self.leaving for batch in loader):
            if not problem.draws_late:
                self._average_number(agent, loader, loader.batches_drawn - 1)
            if isinstance(loader.shard, LeasedShard):
                ranges = tuple((i, i + 1) for i in batch.tolist())
                recorder.on_leased(Lease(loader.shard.lease_number, loader.epoch, ranges, components.step.share))
            optimizer.zero_grad()
            gradients = problem.gradient(recorder.weights, batch.tolist()).split(problem.sizes)
            torch.autograd.backward([p.view(-1) for p in model], gradients)  # (the last parameter comes first)
            optimizer.step()
            recorder.record_changes()
            if self.leaving:
                break
            if problem.draws_late:
                self._average_number(agent, loader, loader.batches_drawn)
            if cluster.changes and self._random.random() < _SWITCH_FRACTION:
                agent.switch(self._random.choice(cluster.changes))
        if components.saves_checkpoints:
            components.save()
        if self.leaving:  # (to save, it has waited for an exchange that the others record only when they apply it)
            return
        recorder.record_changes()
        if not torch.equal(recorder.weights, recorder.shared_weights):
            raise InvariantError("an agent's weights differ from the shared ones after the last synchronization")

    def _create_model(self) -> nn.ParameterList:
        """Return random weights whose gradients take virtual time. Codecs of gradients get matrices where possible."""
        problem, generator = self._problem, torch.Generator().manual_seed(self._process.uid)
        weights = torch.rand(sum(problem.sizes), generator=generator, dtype=problem.dtype).split(problem.sizes)
        matrices = averages_in_backward(self._cluster.strategy)
        model = nn.ParameterList(x.view(2, -1).clone() if matrices and len(x) % 2 == 0 else x.clone() for x in weights)
        for p in model:
            p.register_hook(partial(self._compute, 2 * self._cluster.step_seconds / len(model)))
        return model

    def _compute(self, max_seconds: float, _: Tensor) -> None:
        self._cluster.clock.after(max_seconds * self._random.random(), self._process, self._thread.resume)
        self._thread.wait()

    def _average_number(self, agent: Agent, loader: ShardedLoader, step: int) -> None:
        if loader.lockstep and self._problem.averages_number(step):
            agent.mean(1.0)

    def _before_request(self, request: Request) -> None:
        """Keep the record up to date. In any round another agent may get the state of this one."""
        if self._recorder is None:
            return
        match request:
            case ExchangeRequest(index=0) if request.operation != "average_with_peers":
                self._recorder.record_changes()
            case StartServing():
                self._recorder.before_serving()
            case StateLoaded():
                self._recorder.on_state_received()
