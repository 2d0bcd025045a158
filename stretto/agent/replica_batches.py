"""Batches of an agent that has several processes. The first process loads them, and sends them to the others."""

from __future__ import annotations

from typing import cast

from stretto.agent.components import AgentComponents
from stretto.data import ShardedLoader
from stretto.parallel import FollowerLoader, ReplicaGroup, StepMessage


def send_batches_to_others(loader: ShardedLoader, components: AgentComponents, team: ReplicaGroup) -> None:
    """Let the loader of the first process send its batches to the others, with all that these need to follow."""
    request = components.state.switch_request

    def get_message() -> StepMessage:
        return StepMessage(
            components.step.weight.value,
            components.position.script_steps,
            request.strategy,
            request.announced,
            components.checkpointer.last_saved_step,
        )

    loader.transform = lambda batches: team.send_batches(batches, lambda: components.position.world.number, get_message)


def loader_of_other_process(components: AgentComponents, team: ReplicaGroup) -> ShardedLoader:
    """Return the loader of a process that is not the first one, and let it follow that one from now on."""
    step = components.step

    def before_batch(message: StepMessage) -> None:
        """Do what the first process has done before this batch."""
        step.skipped_epochs.end()
        components.position.on_first_process_advanced(message.steps)
        components.switcher.follow(message.strategy, switch_pending=message.switch_pending)
        components.checkpointer.save_with_first_process(message.last_saved_step)
        step.weight.set(message.weight)

    components.switcher.follows_first_process = True
    loader = FollowerLoader(team, components.resume, before_batch, step.synchronize, step.skipped_epochs.begin)
    return cast(ShardedLoader, loader)
