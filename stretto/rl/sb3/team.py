"""What an algorithm of Stable-Baselines3 does together with the other agents, and when."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import reduce
from typing import Any

import numpy as np
from stable_baselines3.common.base_class import BaseAlgorithm
from torch import Tensor, nn
from torch.optim import Adam, Optimizer

from stretto.agent.agent import Agent
from stretto.core.event_log import MANY, SELDOM
from stretto.errors import Disagreement, UsageError
from stretto.rl.sb3.early_end import EarlyEnd
from stretto.rl.sb3.experience import Experience
from stretto.rl.sb3.joint_rollout import JointRollout
from stretto.rl.sb3.logs import separate_logs
from stretto.rl.sb3.normalizer import NormalizerStatistics
from stretto.rl.sb3.progress import LearningProgress
from stretto.rl.sb3.rollout import shared_rollout
from stretto.rl.sb3.unchecked_distributions import skip_checks
from stretto.rl.sb3.update_length import LimitedRollout, count_epochs, count_steps, limited_replay
from stretto.rl.updates import Updates


class Team:
    """The agents that train one policy, as the algorithm in one of them sees them.

    Args:
        optimizers: those of the algorithm, in the order in which they make their steps.
        early_end: what callbacks of the agents have asked for.
        statistics: of ``VecNormalize``, if it is used.
        experience: the replay buffer, if checkpoints contain it.
        joins_rollouts: whether agents exchange their rollouts in place of gradients.
    """

    def __init__(
        self,
        agent: Agent,
        model: BaseAlgorithm,
        progress: LearningProgress,
        optimizers: Sequence[Optimizer],
        early_end: EarlyEnd,
        statistics: NormalizerStatistics | None,
        experience: Experience | None,
        *,
        joins_rollouts: bool,
    ) -> None:
        self.agent, self._model, self._progress, self._statistics = agent, model, progress, statistics
        self._updates, self._optimizers, self._last_optimizer = Updates(agent), optimizers, optimizers[-1]
        self._early_end, self._ends_now = early_end, False
        if experience is not None:
            self._updates.keep(experience)
        self._joint_rollout = JointRollout(model, agent, statistics, self._needs_exchange) if joins_rollouts else None
        self._members = agent.members.uids
        self._has_acted = self._has_updated = False
        self._returns: list[float] = []
        self._began = self._reported = time.monotonic()
        self._last_optimizer.register_step_pre_hook(self._count_step)
        self._updates.watch(optimizers)

    def _count_step(self, *_: Any) -> None:
        self._progress.steps_made += 1

    # In model.learn()

    def begin_learning(self) -> None:
        """``learn()`` begins, and the environments are reset.

        Raises:
            Disagreement: the agents are to make different numbers of steps.
            UsageError: the statistics of the environments cannot be shared.
        """
        self._has_acted = self._has_updated = False
        self._follow_normalizer()
        self._updates.resume()
        skip_checks(self._model.policy)
        for optimizer in self._optimizers:
            use_fused_step(optimizer)
        if self.is_behind:
            self._catch_up()
        else:
            self._progress.begin_call()
            self._compare_lengths()
            separate_logs(self.agent, self._model)

    @property
    def is_behind(self) -> bool:
        """Whether the run has finished the present call of ``learn()`` before this agent has joined or resumed it."""
        return self._progress.is_behind

    def _catch_up(self) -> None:
        """Begin a call that the run has begun before."""
        if self._progress.call < 0:  # (the run is resumed)
            self._progress.dropped_episodes += self._model.n_envs * self.agent.size
        self._progress.begin_call()
        if not self.is_behind:
            self.agent.loop.catch_up()
        if self._statistics is not None:
            self._statistics.write()
        self._restart_environments()

    def _compare_lengths(self) -> None:
        """Check that all agents are to train equally long. Else the last ones would train on alone."""
        lengths = self.agent.gather(f"{self._model.num_timesteps:,} to {self._model._total_timesteps:,.0f}")
        for label, length in zip(self.agent.members.labels, lengths, strict=False):
            if length != lengths[0]:
                raise Disagreement(
                    f"agent {label} is to learn from environment step {length}, and agent "
                    f"{self.agent.members.labels[0]} from {lengths[0]}: give learn() the same total_timesteps on all "
                    "agents, and load the same model"
                )

    def _follow_normalizer(self) -> None:
        """Share the statistics of the present environments, which ``set_env()`` may have replaced."""
        env = self._model._vec_normalize_env
        if env is None or (self._statistics is not None and self._statistics.follow(env)):
            return
        if env.training and self.agent.link != "none":
            raise UsageError(
                "set_env(): the agents cannot share the statistics of this VecNormalize, since the model had none "
                "like it in stretto.rl.prepare(): normalize the same observations from the start"
            )

    def end_learning(self) -> None:
        """``learn()`` ends: give all agents the same model."""
        self._report_returns()
        if not self._progress.end_call():
            self.agent.loop.fall_behind()  # (the others have made the exchanges that follow this call in the script)
            return
        self.agent.loop.synchronize_weights()
        self._progress.wishes, self._ends_now = self._early_end.forget(), False
        if not self._updates.are_synchronous or self._joint_rollout is not None:
            self.agent.broadcast()  # (target networks have followed the weights of their own agent)
        is_warming_up = self._has_acted and not self._has_updated  # (the next update shares what was seen)
        if self._statistics is not None and not is_warming_up:
            self._statistics.write()

    def begin_rollout(self) -> None:
        """The last update is complete, and the agents act in their environments."""
        self._count_dropped_episodes()
        self._updates.save_if_due()
        self._ends_now = self._early_end.is_agreed(self._progress.wishes)
        if self._ends_now and self._is_wish_outdated():
            self._progress.wishes, self._ends_now = self._early_end.forget(), False

    def _is_wish_outdated(self) -> bool:
        """Whether the wish to end the training was meant for the call before. With delayed gradients it comes late."""
        is_delayed = self._updates.are_synchronous and self.agent.loop.exchanges_between_steps
        return is_delayed and not any(self.agent.gather(self._early_end.has_asked))

    def after_environment_step(self, infos: Sequence[dict[str, Any]]) -> None:
        """All environments of this agent have made a step: count those of the others, too."""
        self._model.num_timesteps += (self.agent.size - 1) * self._model.n_envs
        self._has_acted = True
        self._returns += [float(info["episode"]["r"]) for info in infos if "episode" in info]
        if self._returns:
            now = time.monotonic()
            if now > self._reported + max(SELDOM, (now - self._began) / MANY):  # (as for all events of this kind)
                self._report_returns()

    def goes_on(self, *, wanted: bool) -> bool:
        """Whether the training goes on after this step, given what the callbacks of this agent want."""
        if self.agent.link == "none":
            return wanted
        if not wanted:
            self._early_end.ask()
        return not self._ends_now

    def update_from_rollout(self, train: Callable[[], None]) -> None:
        """Update the policy of PPO or A2C together with the other agents. ``train`` is the method of the algorithm."""
        model, updates, joint_rollout = self._model, self._updates, self._joint_rollout
        with self._update(count_steps(model)):
            if self.agent.link == "none":
                train()
            elif not updates.are_synchronous:
                self._train_to_common_end(train, fills_up=True)
            elif joint_rollout is None or not joint_rollout.train(updates, train):
                with shared_rollout(model, self.agent, updates):
                    if updates.is_idle:
                        self._train_to_common_end(train, fills_up=False)
                    else:
                        train()

    def update_from_replay(self, train: Callable[[int], None], steps: int) -> None:
        """Update the policy of DQN or SAC together with the other agents. ``train(steps)`` makes the steps."""
        model, progress = self._model, self._progress
        with self._update(steps):
            with limited_replay(model.replay_buffer, lambda: progress.has_joined and progress.is_update_over()):
                train(steps)
                if progress.has_joined and not progress.is_update_over():  # (the others had more steps left)
                    train(progress.steps_planned - progress.steps_made)
            if progress.has_joined:
                model._n_updates = progress.updates_before + progress.steps_planned

    @contextmanager
    def _update(self, steps: int) -> Iterator[None]:
        """An update with ``steps`` steps takes place inside the context."""
        if self._statistics is not None:
            self._statistics.read()
        self._progress.begin_update(steps)
        self._updates.begin()
        yield
        self._progress.end_update()
        self._has_updated = True
        if self._statistics is not None:
            self._statistics.write()

    def _train_to_common_end(self, train: Callable[[], None], *, fills_up: bool) -> None:
        """Train on the rollout until the others end the update, and count its epochs as they do.

        Args:
            fills_up: whether the others go on if ``target_kl`` ends the update of this agent.
        """
        model, progress = self._model, self._progress
        with replaced(model, rollout_buffer=LimitedRollout(model.rollout_buffer, progress.is_update_over)):
            train()
        if fills_up:
            self._fill_up()
        model._n_updates = progress.updates_before + count_epochs(model, progress.steps_made)

    def _needs_exchange(self) -> bool:
        """Whether this agent has something to tell the others that travels with gradients."""
        return self.agent.loop.has_requests or self._early_end.is_asking

    def _fill_up(self) -> None:
        """Make the steps that are missing, without gradients: others wait for an exchange after a number of steps."""
        policy: Any = self._model.policy
        while not self._progress.is_update_over():
            self._last_optimizer.zero_grad()
            if self._updates.are_synchronous:  # (the strategy has changed within this update)
                reduce(Tensor.add, (0.0 * p.sum() for p in policy.parameters() if p.requires_grad)).backward()
                nn.utils.clip_grad_norm_(policy.parameters(), self._model.max_grad_norm)
            self._last_optimizer.step()

    # Environments

    def _restart_environments(self) -> None:
        """Begin new episodes, with other seeds than at the start of the run."""
        model = self._model
        if model.seed is not None:
            model.env.seed(model.seed + model.num_timesteps + self.agent.rank * model.n_envs)
        model._last_obs = model.env.reset()
        model._last_episode_starts = np.ones(model.n_envs, dtype=bool)
        if model._vec_normalize_env is not None:
            model._last_original_obs = model._vec_normalize_env.get_original_obs()

    def _count_dropped_episodes(self) -> None:
        """Count the episodes that agents had begun who were lost since the last call."""
        members = self.agent.members.uids
        lost = len(set(self._members) - set(members))
        self._members = members
        if lost:
            self._progress.dropped_episodes += lost * self._model.n_envs
        if self._progress.dropped_episodes:
            self._model.logger.record("rollout/dropped_episodes", self._progress.dropped_episodes)

    def _report_returns(self) -> None:
        """Write the mean return of the last episodes to the event log."""
        returns, self._returns, self._reported = self._returns, [], time.monotonic()
        if returns:
            mean = sum(returns) / len(returns)
            self.agent.event_log.event(
                "return", environment_steps=self._model.num_timesteps, mean=mean, episodes=len(returns)
            )


def use_fused_step(optimizer: Optimizer) -> None:
    """Let Adam update all parameters in one call, unless the script has chosen how.

    On the CPU this is no default of PyTorch. It makes the steps of small networks quicker.
    """
    for group in optimizer.param_groups if isinstance(optimizer, Adam) else ():
        chosen = group["foreach"] is not None or group["fused"] is not None
        chosen |= group["capturable"] or group["differentiable"]
        if not chosen and all(p.device.type == "cpu" and p.is_floating_point() for p in group["params"]):
            group["fused"] = True


@contextmanager
def replaced(model: object, **attributes: Any) -> Iterator[None]:
    """Replace attributes of ``model`` inside the context."""
    before = {name: vars(model)[name] for name in attributes}
    vars(model).update(attributes)
    try:
        yield
    finally:
        vars(model).update(before)
