"""The parts that an agent has in addition if it consists of several processes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from torch import nn
from torch.optim import Optimizer

from stretto.agent.agent import Agent
from stretto.agent.components import AgentComponents
from stretto.agent.peers import Connected
from stretto.core import Strategy
from stretto.core.logging import logger
from stretto.data import ShardedLoader
from stretto.errors import TurnedAway
from stretto.parallel import ReplicaGroup
from stretto.parallel.parallelize import parallelize
from stretto.parallel.pipeline import Pipeline
from stretto.parallel.replica.batches import BatchReceiver, BatchSender
from stretto.parallel.replica.rounds import WholeRounds
from stretto.strategies.server_options import ServerOptions

_WITH_SERVERS: Final = "with parameter servers", "use a strategy without servers, such as diloco() or delayed()"
_WITH_FROZEN_STAGE: Final = "with a stage that trains no parameter", "use sharded=N or tensor=N"


def add_to_replica(agent: Agent, team: ReplicaGroup, labels: int = 1) -> None:
    """Make this process one of several that hold the agent's model together."""
    agent._split(team, lambda components: Replica(components, team, labels))


class Replica:
    """Implements :class:`stretto.agent.split_models.Replica`.

    Args:
        labels: how many of the launcher's labels each agent has in the run of this process.
    """

    def __init__(self, components: AgentComponents, team: ReplicaGroup, labels: int) -> None:
        self._components, self.team, self._labels = components, team, labels
        self._sender, self._receiver = BatchSender(components, team), BatchReceiver(components, team)
        self.leads, self.size = team.leads, team.layout.size
        self.adapt_strategy, self.track_copies = team.adapt_strategy, team.track_copies
        self.broadcast_text = team.broadcast_text
        team.is_new_run = self._is_new_run
        components.state.is_split, components.values.team_mean = True, team.mean
        components.own_batches.warns_if_split = team.leads
        components.state.in_any_process = lambda own: any(row[0] for row in team.gather([own]))
        components.checkpointer.set_process_group(team)

    def before_prepare(self, models: Sequence[nn.Module], optimizers: Sequence[Optimizer]) -> None:
        self.team.weight_gradients(models)
        self.team.adapt_optimizers(optimizers)

    def shard(self, dataset: Any, create: Callable[[], ShardedLoader]) -> ShardedLoader:
        """Return a loader. Only the first process creates a real one, and sends its batches to the others."""
        if not self.leads:
            return self._receiver.make_loader(dataset)
        loader = create()
        self._sender.share(loader)
        return loader

    def parallelize(self, model: nn.Module, plan: Mapping[str, str] | None, example: Any, schedule: str) -> nn.Module:
        return parallelize(self.team, model, plan, example, schedule)

    def pipeline(self, stage: nn.Module, loss: Any, microbatches: int) -> Pipeline:
        step = self._components.step

        def exchange() -> None:
            if not step.is_accumulating:  # (else they are exchanged with those of a later batch)
                step.release()

        return Pipeline(self.team, stage, loss, microbatches=microbatches, adds=step.accumulate, exchange=exchange)

    def epochs(self, count: int) -> Iterator[int]:
        """Yield the epochs that the run has not finished. The first process knows them."""
        if self.team.leads:
            return self._sender.send_epochs(self._components.step.epochs(count))
        return self._receiver.receive_epochs()

    def _is_new_run(self) -> bool:
        position = self._components.position
        return self._components.checkpointer.last_saved_step < 0 and not (position.is_waiting or position.joined)

    def on_prepared(self, strategy: Strategy, models: Sequence[nn.Module]) -> None:
        """Let the processes compare their rounds from now on, if all of them make the same ones.

        Raises:
            TurnedAway: they do not, and this agent joins a training that has begun.
        """
        peers, communicator, position = self._components.peers, self._components.communicator, self._components.position
        if communicator is None or not isinstance(peers, Connected):
            return
        trains = any(p.requires_grad for model in models for p in model.parameters())
        trained = {row[0] for row in self.team.gather([trains])}
        if len(trained) == 1 and not isinstance(strategy.exchange, ServerOptions):
            peers.whole_rounds = peers.whole_rounds or WholeRounds(self.team, position, communicator, self._labels)
            return
        peers.whole_rounds = None
        cause, advice = _WITH_SERVERS if len(trained) == 1 else _WITH_FROZEN_STAGE
        if position.is_waiting:
            raise TurnedAway(
                f"an agent of several processes cannot join again {cause}: the others continue without it. To let "
                f"agents return, {advice}"
            )
        if self.team.leads and position.rank == 0:
            logger.warning(
                f"{cause}, an agent of several processes that dies cannot join again, and its last step may reach only "
                f"some parts of the model. If agents may fail, {advice}"
            )
