"""One agent of ``stretto train`` for worlds: ``python -m stretto.workloads.policy_job JOB``, as JSON.

The agents learn to act with PPO of Stable-Baselines3. Together they have as many copies of the world as one process
would have.
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import nullcontext
from pathlib import Path
from statistics import fmean
from typing import Any, Final

import msgspec
import torch
from msgspec import Struct

from stretto import rl
from stretto.agent.agent import Agent
from stretto.agent.join import join
from stretto.core.decoding import decode_json
from stretto.core.logging import logger
from stretto.monitoring.snapshot import format_duration
from stretto.workloads.allreduce_traffic import gradient_bytes, ring_bytes
from stretto.workloads.film import write_film
from stretto.workloads.phases import phase, reporting
from stretto.workloads.worlds import choose_world

TESTS: Final = 12
"""Copies of the world in which each agent tests the policy at the end, for one episode."""
REPORT_INTERVAL: Final = 2.0
"""Seconds between two lines of progress."""
REPORTED_EPISODES: Final = 10
"""How many recent episodes a line of progress averages. Stable-Baselines3 keeps 100, most of a short training."""


class PolicyJob(Struct, frozen=True, kw_only=True):
    """What the agents are to do.

    Attributes:
        world: the name of the world.
        threads: number of PyTorch's threads in each agent.
        folder: where the first agent writes the :class:`PolicyResult`, as ``result.json``.
        film: where it writes a film of what was learned; empty for none.
        saved_model: where it writes the trained model; empty for nowhere.
    """

    world: str
    strategy: str
    link: str
    seed: int
    threads: int
    folder: str
    film: str = ""
    saved_model: str = ""


class PolicyResult(Struct, frozen=True, kw_only=True):
    """What they have reached.

    Attributes:
        mean_return: of the trained policy, over ``episodes`` that were not trained.
        environment_steps: of all agents together.
        resumed_steps: how many of these steps were made before the checkpoint from which the run resumed.
        seconds: of training, since then.
        digests: checksums of the weights of all agents.
        last_strategy: the strategy at the end, which ``auto`` may have chosen.
        exchanges_experience: whether the agents exchanged their rollouts, and no gradients.
        sent, waiting: bytes that an agent sent during the training, and seconds that it waited, on average.
        sent_by_allreduce: bytes that it would send to all-reduce the gradients of each optimizer step.
    """

    mean_return: float
    episodes: int
    environment_steps: int
    resumed_steps: int
    seconds: float
    digests: list[str]
    last_strategy: str
    exchanges_experience: bool
    sent: float
    waiting: float
    sent_by_allreduce: int


def train(job: PolicyJob, agent: Agent) -> PolicyResult:
    """Train a policy and test it."""
    from stable_baselines3 import PPO  # noqa: PLC0415  (this module is imported without it, too)
    from stable_baselines3.common.evaluation import evaluate_policy  # noqa: PLC0415

    world = choose_world(job.world, os.environ.get("STRETTO_CHECKPOINT"))
    environments = world.create(max(1, world.copies // agent.launched_size), None)
    model = PPO(
        "MlpPolicy",
        environments,
        n_steps=world.rollout,
        batch_size=world.rollout * environments.num_envs // world.minibatches,
        seed=job.seed,
        device="cpu",
        **world.settings,
    )
    exchanges_experience = job.strategy == "allreduce"
    rl.prepare(agent, model, job.strategy, exchange="experience" if exchanges_experience else "gradients")
    meter = _Meter(agent, model.policy)
    begin = time.monotonic()
    reporter = Reporter(agent, begin, world.steps)
    model.learn(world.steps, callback=reporter)
    seconds = time.monotonic() - begin
    costs = meter.read()
    test = world.create(TESTS, None)
    test.seed(job.seed + 1000 * (agent.rank + 1))
    with phase("evaluating"):
        mean, _ = evaluate_policy(model, test, n_eval_episodes=test.num_envs)  # (one in each, all at the same time)
    if job.film and agent.rank == 0:  # (before the others leave)
        shown = world.create(1, "rgb_array")
        shown.seed(job.seed)
        write_film(model, shown, job.film)
    results = agent.gather([float(mean), agent.digest(), *costs])
    if job.saved_model and agent.rank == 0:
        _save(model, job.saved_model)
    returns, digests, sent, waiting = zip(*results, strict=True)
    return PolicyResult(
        mean_return=fmean(returns),
        episodes=test.num_envs * len(results),
        environment_steps=model.num_timesteps,
        resumed_steps=model.num_timesteps if reporter.first_step is None else reporter.first_step,
        seconds=seconds,
        digests=list(digests),
        last_strategy=str(agent.strategy),
        exchanges_experience=exchanges_experience,
        sent=fmean(sent),
        waiting=fmean(waiting),
        sent_by_allreduce=meter.sent_by_allreduce,
    )


class _Meter:
    """Measures the exchanges of an agent from now on."""

    def __init__(self, agent: Agent, policy: Any) -> None:
        self._agent = agent
        self._size = gradient_bytes(policy)
        self._before = self._totals()
        self.sent_by_allreduce = 0
        policy.optimizer.register_step_post_hook(self._on_step)

    def read(self) -> list[float]:
        """Return the bytes that it has sent, and the seconds that it has waited."""
        return [now - before for now, before in zip(self._totals(), self._before, strict=True)]

    def _totals(self) -> tuple[float, float]:
        report = self._agent.report()
        return report.bytes_sent + self._agent.loop.count_shared_bytes(), report.waiting

    def _on_step(self, *_: Any) -> None:
        self.sent_by_allreduce += ring_bytes(self._size, self._agent.size)


def _save(model: Any, path: str) -> None:
    try:
        model.save(path)
    except OSError as e:
        logger.warning("the trained model is not saved: cannot write %s: %s", path, e.strerror)


class Reporter:
    """Prints the progress of the first agent now and then.

    Attributes:
        first_step: the environment step at which this process began; None if it has made no step.
    """

    def __init__(self, agent: Agent, begin: float, steps: int) -> None:
        self._steps = steps
        self._agent, self._begin, self._printed = agent, begin, begin
        self.first_step: int | None = None

    def __call__(self, variables: dict[str, Any], _: dict[str, Any]) -> bool:
        """Called by Stable-Baselines3 after each step in the environments."""
        now, model = time.monotonic(), variables["self"]
        if self.first_step is None:  # (learn() restores the counter from a checkpoint, so it is not known earlier)
            self.first_step = model.num_timesteps - model.n_envs * self._agent.size
        if self._agent.rank == 0 and model.ep_info_buffer and now > self._printed + REPORT_INTERVAL:
            self._printed, episodes = now, list(model.ep_info_buffer)[-REPORTED_EPISODES:]
            mean = sum(episode["r"] for episode in episodes) / len(episodes)
            done = min(model.num_timesteps, self._steps)
            left = (now - self._begin) * (self._steps - done) / max(1, done - self.first_step)
            print(
                f"{now - self._begin:6.1f} s  {model.num_timesteps:,} environment steps, return {mean:.1f}; "
                f"{100 * done // self._steps} % done, {format_duration(left)} left",
                flush=True,
            )
        return True


def main() -> None:
    job = decode_json(sys.argv[1], PolicyJob)
    torch.set_num_threads(job.threads)
    with join(link=job.link) as agent, reporting() if agent.label == 0 else nullcontext():
        result = train(job, agent)
        if agent.rank == 0:
            Path(job.folder, "result.json").write_bytes(msgspec.json.encode(result))


if __name__ == "__main__":
    main()
