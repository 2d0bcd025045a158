"""Trains one case with TorchRL's distributed collectors: ``python -m benchmarks.rl.with_torchrl JSON``.

As many collectors as agents act in the environments, and one process trains. They collect the next rollout meanwhile,
so their policy is one update old.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import msgspec
import torch
import torchrl
from tensordict.nn import TensorDictModule
from torch import Tensor, nn
from torch.distributions import Categorical
from torchrl.collectors.distributed import DistributedSyncCollector
from torchrl.envs import GymEnv, PettingZooWrapper, RewardSum, SerialEnv, TransformedEnv
from torchrl.modules import ProbabilisticActor, ValueOperator
from torchrl.objectives import ClipPPOLoss
from torchrl.objectives.value import GAE

from benchmarks.rl.task import (
    ADAM_EPSILON,
    CLIP,
    HIDDEN,
    HIDDEN_GAIN,
    MAX_GRAD_NORM,
    POLICY_GAIN,
    PROCESSES,
    VALUE_COEFFICIENT,
    VALUE_GAIN,
    Case,
    Recorder,
    Task,
    print_outcome,
)


class Keys:
    """Names of the entries of TensorDicts, which are nested where a world has several actors."""

    def __init__(self, task: Task) -> None:
        self._nested = task.actors > 1

    def __call__(self, name: str) -> Any:
        return ("agent", name) if self._nested else name


class Collector(DistributedSyncCollector):  # type: ignore[misc]
    """Receives each rollout in memory of its own. In TorchRL 0.15.0 all share one, and the last overwrites the rest."""

    def _make_container(self) -> None:
        super()._make_container()
        self._tensordict_out: Any = self._tensordict_out.clone().lock_()
        self._single_tds = self._tensordict_out.unbind(0)


def make_environment(task: Task) -> Any:
    """Return one collector's part of the environments."""
    keys = Keys(task)

    def create() -> Any:
        if task.actors == 1:
            return GymEnv(task.name, categorical_action_encoding=True)
        import mpe2  # noqa: PLC0415

        world = getattr(mpe2, f"{task.name}_v4").parallel_env()
        return PettingZooWrapper(world, categorical_actions=True, use_mask=False)

    worlds = SerialEnv(task.environments // PROCESSES, create)
    return TransformedEnv(worlds, RewardSum(in_keys=[keys("reward")], out_keys=[keys("episode_reward")]))


def start_collector(task: Task, seed: int) -> Any:
    """Return the environments of a collector, and seed them and its process."""
    environment = make_environment(task)
    environment.set_seed(seed)
    torch.manual_seed(seed)
    return environment


def linear(inputs: int, outputs: int, gain: float) -> nn.Linear:
    layer = nn.Linear(inputs, outputs)
    nn.init.orthogonal_(layer.weight, gain)
    nn.init.zeros_(layer.bias)
    return layer


def network(inputs: int, outputs: int, gain: float) -> nn.Module:
    layers: list[nn.Module] = []
    for width in HIDDEN:
        layers += [linear(inputs, width, HIDDEN_GAIN), nn.Tanh()]
        inputs = width
    return nn.Sequential(*layers, linear(inputs, outputs, gain))


def make_networks(task: Task) -> tuple[Any, Any]:
    """Return the policy and the value function."""
    keys, environment = Keys(task), make_environment(task)
    inputs = environment.observation_spec[keys("observation")].shape[-1]
    actions = int(environment.full_action_spec[keys("action")].space.n)
    policy = ProbabilisticActor(
        TensorDictModule(
            network(inputs, actions, POLICY_GAIN), in_keys=[keys("observation")], out_keys=[keys("logits")]
        ),
        in_keys={"logits": keys("logits")},
        out_keys=[keys("action")],
        distribution_class=Categorical,
        return_log_prob=True,
        log_prob_key=keys("log_prob"),
    )
    value = ValueOperator(network(inputs, 1, VALUE_GAIN), in_keys=[keys("observation")], out_keys=[keys("state_value")])
    return policy, value


def minibatches(data: Any, task: Task) -> Iterator[Any]:
    for _ in range(task.epochs):
        for indices in torch.randperm(len(data)).chunk(task.minibatches):
            yield data[indices]


def make_step(task: Task, policy: Any, value: Any) -> Callable[[Any, float], None]:
    """Return a function that trains on a rollout, given the part of the training that is left."""
    keys = Keys(task)
    names = {name: keys(name) for name in ("reward", "done", "terminated")} | {"value": keys("state_value")}
    estimator = GAE(gamma=task.gamma, lmbda=task.gae_lambda, value_network=value)
    estimator.set_keys(**names, advantage=keys("advantage"), value_target=keys("value_target"))
    loss = ClipPPOLoss(
        policy,
        value,
        clip_epsilon=CLIP,
        entropy_coeff=task.entropy,
        critic_coeff=VALUE_COEFFICIENT,
        loss_critic_type="l2",
        normalize_advantage=True,
    )
    loss.set_keys(
        **names,
        action=keys("action"),
        sample_log_prob=keys("log_prob"),
        advantage=keys("advantage"),
        value_target=keys("value_target"),
    )
    parameters = [*policy.parameters(), *value.parameters()]
    optimizer = torch.optim.Adam(parameters, lr=task.learning_rate, eps=ADAM_EPSILON)

    def step(data: Any, left: float) -> None:
        optimizer.param_groups[0]["lr"] = task.learning_rate * left
        with torch.no_grad():
            estimator(data)
        for minibatch in minibatches(data.reshape(-1), task):
            losses = [x for name, x in loss(minibatch).items() if name.startswith("loss_")]
            total: Tensor = torch.stack([x.mean() for x in losses]).sum()
            optimizer.zero_grad()
            total.backward()
            nn.utils.clip_grad_norm_(parameters, MAX_GRAD_NORM)
            optimizer.step()

    return step


def main(case: Case) -> None:
    task, steps = case.task, 0
    torch.set_num_threads(1)
    torch.manual_seed(case.seed)
    policy, value = make_networks(task)
    step, keys = make_step(task, policy, value), Keys(task)
    batch = task.environments * task.rollout
    collector = Collector(
        [partial(start_collector, task, 1000 * (case.seed + 1) + 100 * rank) for rank in range(PROCESSES)],
        policy,
        frames_per_batch=batch,
        total_frames=-(-task.steps // task.actors // batch) * batch,
        launcher="mp",
        backend="gloo",
    )
    recorder = Recorder(task)
    for data in collector:
        assert not torch.equal(*data[keys("observation")][:2]), "two collectors have returned the same rollout"
        steps += data.numel() * task.actors
        ended = data["next", "done"].squeeze(-1)
        recorder.add(steps, data["next", keys("episode_reward")][ended].flatten().tolist())
        step(data, max(0.0, 1 - steps / task.steps))
    outcome = recorder.outcome(steps)
    collector.shutdown()
    print_outcome(outcome, torchrl.__version__)


if __name__ == "__main__":
    main(msgspec.json.decode(sys.argv[1], type=Case))
