"""Trains one case with RLlib, with as many learners as agents: ``python -m benchmarks.rl.with_rllib JSON``."""

from __future__ import annotations

import sys
from typing import Any

import msgspec
import numpy as np
import ray
import torch
from ray.rllib.algorithms.ppo import PPOConfig
from ray.rllib.algorithms.ppo.torch.default_ppo_torch_rl_module import DefaultPPOTorchRLModule
from ray.rllib.algorithms.ppo.torch.ppo_torch_learner import PPOTorchLearner
from ray.rllib.core.rl_module.default_model_config import DefaultModelConfig
from ray.rllib.core.rl_module.rl_module import RLModuleSpec
from ray.rllib.env.wrappers.pettingzoo_env import ParallelPettingZooEnv
from ray.tune.registry import register_env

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


class Networks(DefaultPPOTorchRLModule):  # type: ignore[misc]
    """RLlib's networks, whose last layers are initialized as in the other systems. No setting of RLlib does that."""

    def setup(self) -> None:
        super().setup()
        for head, gain in ((self.pi, POLICY_GAIN), (self.vf, VALUE_GAIN)):
            weight, bias = head.parameters()
            torch.nn.init.orthogonal_(weight, gain)
            torch.nn.init.zeros_(bias)


class Learner(PPOTorchLearner):  # type: ignore[misc]
    """RLlib's learner, with the same Adam as in the other systems."""

    def configure_optimizers_for_module(self, module_id: str, config: PPOConfig) -> None:
        parameters = self.get_parameters(self.module[module_id])
        optimizer = torch.optim.Adam(parameters, eps=ADAM_EPSILON)
        self.register_optimizer(
            module_id=module_id, optimizer=optimizer, params=parameters, lr_or_lr_schedule=config.lr
        )


def log_return(*, episode: Any, prev_episode_chunks: list[Any], metrics_logger: Any, **_: Any) -> None:
    """Called by RLlib at the end of each episode. ``episode`` is only the part since the last update."""
    total = sum(chunk.get_return() for chunk in (*prev_episode_chunks, episode))
    metrics_logger.log_value("returns", total, reduce="item_series")


def make_config(task: Task, seed: int) -> PPOConfig:
    """Return the settings of the task in RLlib's terms."""
    batch = task.environments * task.rollout // PROCESSES
    worlds = task.environments // PROCESSES
    networks = DefaultModelConfig(
        fcnet_hiddens=list(HIDDEN),
        fcnet_activation="tanh",
        fcnet_kernel_initializer="orthogonal_",
        fcnet_kernel_initializer_kwargs={"gain": HIDDEN_GAIN},
        fcnet_bias_initializer="zeros_",
        vf_share_layers=False,
    )
    config = (
        PPOConfig()
        .environment(task.name)
        .env_runners(num_env_runners=PROCESSES, num_envs_per_env_runner=worlds, num_cpus_per_env_runner=1)
        .learners(num_learners=PROCESSES, num_cpus_per_learner=1, learner_class=Learner)
        .training(
            train_batch_size_per_learner=batch,
            minibatch_size=batch * task.actors // task.minibatches,
            num_epochs=task.epochs,
            gamma=task.gamma,
            lambda_=task.gae_lambda,
            lr=[[0, task.learning_rate], [task.steps // task.actors, 0.0]],
            clip_param=CLIP,
            vf_clip_param=float("inf"),
            vf_loss_coeff=VALUE_COEFFICIENT,
            entropy_coeff=task.entropy,
            use_kl_loss=False,
            grad_clip=MAX_GRAD_NORM,
        )
        .rl_module(rl_module_spec=RLModuleSpec(module_class=Networks), model_config=networks)
        .callbacks(on_episode_end=log_return)
        .debugging(seed=seed, log_level="ERROR")
    )
    if task.actors > 1:
        register_env(task.name, lambda _: ParallelPettingZooEnv(_make_world(task.name)))
        config = config.multi_agent(policies={"shared"}, policy_mapping_fn=lambda *_, **__: "shared")
        # Minibatches count the steps of actors, and the batch those of worlds. RLlib would refuse the larger number.
        config = config.experimental(_validate_config=False)
    return config


def _make_world(name: str) -> Any:
    import mpe2  # noqa: PLC0415

    return getattr(mpe2, f"{name}_v4").parallel_env()


def main(case: Case) -> None:
    task = case.task
    ray.init(
        num_cpus=2 * PROCESSES + 1,
        include_dashboard=False,
        log_to_driver=False,
        configure_logging=False,
        object_store_memory=200 << 20,
        _node_ip_address="127.0.0.1",
    )
    algorithm = make_config(task, case.seed).build_algo()
    recorder, steps = Recorder(task), 0
    while steps < task.steps:
        found = algorithm.train()["env_runners"]
        steps = int(found["num_env_steps_sampled_lifetime"]) * task.actors
        recorder.add(steps, np.atleast_1d(found.get("returns", [])) / task.actors)  # (a single one is not in a list)
    outcome = recorder.outcome(steps)
    algorithm.stop()
    ray.shutdown()
    print_outcome(outcome, ray.__version__)


if __name__ == "__main__":
    main(msgspec.json.decode(sys.argv[1], type=Case))
