"""Runs ordinary training scripts in the simulator, with faults at named positions of the script.

The result is judged from outside. The model has a cell for each time that a sample is trained, so the final weights
tell how often each sample has entered them.
"""

from __future__ import annotations

import gc
import itertools
import random
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import nn

import stretto.strategies  # noqa: F401  registers their names
from stretto.agent.agent import Agent
from stretto.core.registry import parse
from stretto.errors import TurnedAway
from stretto.simulation import SimulatedCluster
from stretto.simulation.agent import SimulatedAgent
from stretto.simulation.channel import SimulatedChannel
from stretto.simulation.network import SILENCE
from stretto.simulation.script_thread import ScriptThread
from stretto.simulation.toy_problem import draw_problem
from stretto.simulation.trainer import SimulatedComponents
from stretto.training.step import Step

AGENTS, EPOCHS, SAMPLES, BATCH = 3, 3, 14, 2
"""An epoch of all agents has three steps, and in the last one only one agent has samples."""
CELLS = 8
BATCH_SECONDS = 1.5
PROBLEM = replace(draw_problem(random.Random(0)), measures_network=False, checkpoint_after=4)


@dataclass(frozen=True)
class Accident:
    """What happens to an agent when its scripts have reached ``position``: "kill" or "pause"."""

    kind: str
    label: int
    position: int


@dataclass
class End:
    """How a script has ended."""

    label: int
    rank: int
    steps: int
    weights: torch.Tensor
    rate: float
    tally: torch.Tensor
    has_returned: bool


class Components(SimulatedComponents):
    step_class = Step
    at: Callable[[str], None]

    def save(self):
        self.at("in a checkpoint")
        super().save()


class Script:
    """What a script has: its agent, a model, and ways to pass time and to be hit by a fault."""

    def __init__(self, process, session, view):
        self._process, self._run = process, process.cluster
        self._thread = ScriptThread(self._main, process.log_message)
        self.channel = SimulatedChannel(process, session, view, self._thread, lambda request: None)
        self.files, self.life = self._run.files, self._run.lives[process.label]
        self._run.lives[process.label] += 1
        self.finished = self.leaving = False

    def start(self):
        self._run.clock.after(0.0, self._process, self._thread.resume)

    def kill(self):
        self._thread.kill()

    def _create_components(self):
        components = Components(self.channel, PROBLEM)
        components.at = self.at
        return components

    def _run_script(self):
        self._run.script(self)
        self.at("at the end")

    def _main(self):
        components = self._create_components()
        try:
            with Agent(components=components) as self.agent:
                self.agent.launched_size = self._run.size
                self._create_model()
                self._run_script()
                end = self._describe_end(components)
        except TurnedAway as e:
            self._run.turned_away.append(str(e))
            self._run.clock.after(0.0, None, partial(self._run.give_up, self._process))
        else:
            self._run.ends.append(end)
            self.finished = True
        finally:
            self.channel.hang_up()
            for prepared in components.state.prepared:
                components.synchronizers.stop(prepared)

    def _create_model(self):
        generator = torch.Generator().manual_seed(self._process.uid)
        self.model = nn.ParameterList([torch.zeros(EPOCHS, SAMPLES, CELLS), torch.rand(2, generator=generator)])
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)

    def _describe_end(self, components):
        agent, (tally, weights) = self.agent, (p.detach().clone() for p in self.model)
        rate = self.optimizer.param_groups[0]["lr"]
        return End(agent.label, agent.rank, agent.steps, weights, rate, tally, components.position.joined)

    # For scripts

    def prepare(self, *more):
        self.agent.prepare(self.model, self.optimizer, self.scheduler, *more, strategy=self._run.strategy)

    def shard(self, **options):
        return self.agent.shard(torch.arange(SAMPLES), BATCH, **options)

    def backward(self, epoch, samples):
        """Compute the gradient of a batch, which takes a while."""
        self.at("before backward")
        self.sleep(BATCH_SECONDS)
        tally, weights = self.model
        cells = [self._run.next_cell(epoch, sample) for sample in samples.tolist()]
        ((weights - samples.float().mean()).square().mean() - tally[epoch, samples, cells].mean()).backward()
        self.at("after backward")

    def step(self):
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.at("after the step")

    def train(self, epoch, samples):
        self.backward(epoch, samples)
        self.step()

    def evaluate(self):
        self.at("between epochs")
        with torch.no_grad():
            total = sum(float(x.sum()) for x in self.shard(shuffle=False))
        self.at("in an evaluation")
        return self.agent.mean(total)

    def sleep(self, seconds):
        self._run.clock.after(seconds, self._process, self._thread.resume)
        self._thread.wait()

    def at(self, where):
        """The script passes a position at which a fault may hit it."""
        self._run.check_ranks()
        if self._run.pass_position(self._process, where):
            self.sleep(1e-3)


class ScriptRun(SimulatedCluster):
    """One run of ``script(Script)`` on all agents. A killed agent is restarted.

    Attributes:
        files: stands for a folder that all scripts share.
        positions: by label, how many positions the scripts of an agent have passed.
        ends: of all scripts that have come to their ends.
        turned_away: the errors of those that were turned away.
    """

    script_class = Script

    def __init__(self, script, strategy: str, accidents: Sequence[Accident] = (), seed=0, log=None, agents=AGENTS):
        self.script, self._accidents, self.files = script, accidents, {}
        self.positions, self.lives, self._cells = Counter(), Counter(), Counter()
        self.ends: list[End] = []
        self.turned_away: list[str] = []
        self.hits: list[str] = []
        super().__init__(seed, parse(strategy, "strategy"), agents, (), log, PROBLEM)

    def _make_agent(self, uid, label, vote):
        self.history = None
        return SimulatedAgent(self, uid, label, vote, self.script_class)

    def next_cell(self, epoch, sample):
        self._cells[epoch, sample] += 1
        return min(self._cells[epoch, sample], CELLS) - 1

    def pass_position(self, process, where):
        """Count a position, and return whether a fault hits the process there."""
        self.positions[process.label] += 1
        for accident in self._accidents:
            if (accident.label, accident.position) == (process.label, self.positions[process.label]):
                self.hits.append(f"{accident.kind} of agent {process.label} {where}")
                self.write_log(f"*** {self.hits[-1]}")
                self.clock.after(0.0, None, partial(self._hit, accident.kind, process))
                return True
        return False

    def _hit(self, kind, process):
        if kind == "pause":
            self._pause(process, SILENCE + 2.0)
        else:
            self._kill(process)
            self.clock.after(1.0, None, partial(self._restart, process.label))

    def give_up(self, process):
        self._departed.add(process.label)
        self._kill(process)

    def check_ranks(self):
        """Agents that know the same members never have the same rank. A restarted one knows that it has died."""
        known = []
        for process, script in self.trainers.items():
            if process.alive and (agent := getattr(script, "agent", None)):
                place = agent._components.waiting_place
                view = self.invariants.decided.get(place.view if place else agent.members.number)
                members = [m.uid for m in view.agents if not (place and m.label == agent.label)] if view else ()
                known.append((frozenset(members), agent.rank))
        assert len(set(known)) == len(known), known

    def check_finished(self):
        members = [a for a in self.agents if a.alive and a.trains and not a.finished and not a.excluded and a.number]
        self.clock.halted |= not members and any(a.finished for a in self.agents)

    def reject(self, agent, why):
        self.give_up(agent)

    def run(self):
        gc.collect()  # (prepare() searches the heap, and the remains of earlier runs would make that ever slower)
        with self.running():
            self.clock.run(300.0)
        assert self.clock.halted, f"the run hangs after {self.hits}"
        return self

    def check(self, least=1, most=1):
        """Check that all scripts end alike, and how often each sample is in the weights in each epoch."""
        for one, other in itertools.pairwise(self.ends):
            assert (one.steps, one.rate) == (other.steps, other.rate), (self.hits, one.steps, other.steps)
            assert torch.equal(one.weights, other.weights) and torch.equal(one.tally, other.tally), self.hits
        times = (self.ends[0].tally.abs() > 1e-7).sum(2)
        assert least <= times.min() and times.max() <= most, (self.hits, (times != 1).nonzero().tolist())
        assert self.ends[0].tally.abs().max() < 10, self.hits
        if times[1:].any() or least:  # (else the script has no epochs)
            assert (times == 0).sum() <= BATCH * 2 * len(self.hits), self.hits
            assert (times > 1).sum() <= BATCH * 4 * len(self.hits), self.hits
        return self
