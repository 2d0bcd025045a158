"""Scripts for Accelerate, Lightning, Trainer and Stable-Baselines3 end right if an agent is killed and returns."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support.dying_agents import KILLED, kill_this_agent, wait_for_joining_agent
from support.processes import running
from torch import Tensor, nn
from torch.utils.data import DataLoader

from stretto import rl
from stretto.agent.agent import Agent

pytestmark = [
    *(pytest.mark.proof, pytest.mark.network, pytest.mark.filterwarnings("ignore")),
    pytest.mark.xdist_group("frameworks"),
]

X = torch.randn(96, 8, generator=torch.Generator().manual_seed(0))
BATCH, EPOCHS = 8, 4


def die_or_wait(agent: Agent, life: int, *, is_due: bool) -> None:
    """Kill the first agent in its first life. The other one waits until it is back."""
    if is_due and agent.label == 0 and not life:
        kill_this_agent()
    if agent.label == 1 and agent.size == 1:
        wait_for_joining_agent(agent)


def run_with_a_return(script: Callable[[Agent, int, str], Any], folder: Path) -> tuple[Any, Any]:
    """Return the results of the agent that stays and of the one that returns."""
    with running(2, script, str(folder / "output"), folder=folder) as run:
        run.processes[1].wait("waits")
        run.start(0)
        died, stayed, returned = run.results()
    assert died == KILLED and isinstance(stayed, list) and isinstance(returned, list), (died, stayed, returned)
    return stayed, returned


def train_with_a_scheduler(agent: Agent, life: int, folder: str) -> Any:
    from stretto.integrations.accelerate import Accelerator

    accelerator, net = Accelerator(cpu=True, agent=agent), nn.Linear(8, 1)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.02)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
    net, optimizer, loader, scheduler = accelerator.prepare(net, optimizer, DataLoader(X, BATCH), scheduler)
    for _ in range(EPOCHS):
        for x in loader:
            accelerator.backward(net(x).square().mean())
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            die_or_wait(agent, life, is_due=agent.steps == 8)
    return [scheduler.get_last_lr(), net.weight.tolist()]


def test_accelerates_scheduler_gives_all_agents_the_same_learning_rate(tmp_path: Path) -> None:
    pytest.importorskip("accelerate")
    stayed, returned = run_with_a_return(train_with_a_scheduler, tmp_path)
    assert stayed == returned


def fit_and_test(agent: Agent, life: int, folder: str) -> Any:
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint

    from stretto.integrations.lightning import StrettoStrategy

    class Net(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.net = nn.Linear(8, 1)

        def training_step(self, x: Tensor) -> Any:
            return self.net(x).square().mean()

        def on_train_batch_end(self, *_: Any) -> None:
            die_or_wait(agent, life, is_due=self.global_step == 8)

        def test_step(self, x: Tensor) -> None:
            self.log("loss", self.training_step(x), sync_dist=True)

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=0.02)

    strategy = StrettoStrategy("allreduce", agent)
    saving = ModelCheckpoint(f"{folder}/start{life}")  # (like a name with the time of day)
    trainer = lightning.Trainer(max_epochs=EPOCHS, accelerator="cpu", strategy=strategy, logger=False, callbacks=saving)
    name = strategy.broadcast(f"run{life}")
    trainer.fit(Net(), DataLoader(X, BATCH))
    results = trainer.test(dataloaders=DataLoader(X, BATCH), ckpt_path="best", weights_only=False)
    return [results, saving.best_model_path, name]


def test_lightning_tests_the_same_checkpoint_on_all_agents(tmp_path: Path) -> None:
    pytest.importorskip("lightning")
    stayed, returned = run_with_a_return(fit_and_test, tmp_path)
    assert stayed == returned and f"start0/epoch={EPOCHS - 1}" in stayed[1]


class ConstantLoss(nn.Linear):
    """Its loss is 1 in every step, and so is every correct mean."""

    def forward(self, x: Tensor) -> Any:
        return {"loss": 1 + 0 * super().forward(x).mean()}


def train_and_log_losses(agent: Agent, life: int, folder: str) -> Any:
    import transformers

    from stretto.integrations.transformers import Trainer

    dies = transformers.TrainerCallback()
    dies.on_step_end = lambda args, state, control, **_: die_or_wait(agent, life, is_due=state.global_step == 8)
    settings = {"per_device_train_batch_size": BATCH, "num_train_epochs": EPOCHS, "logging_steps": 7}
    arguments = transformers.TrainingArguments(folder, use_cpu=True, report_to=[], save_strategy="no", **settings)
    trainer = Trainer(ConstantLoss(8, 1), arguments, train_dataset=[{"x": x} for x in X], callbacks=[dies], agent=agent)
    trainer.train()
    return [line[name] for line in trainer.state.log_history for name in ("loss", "train_loss") if name in line]


def test_trainers_loss_leaves_out_the_steps_that_an_agent_has_missed(tmp_path: Path) -> None:
    pytest.importorskip("transformers")
    for losses in run_with_a_return(train_and_log_losses, tmp_path):
        assert losses == pytest.approx([1.0] * 4)


def learn_with_logs(agent: Agent, life: int, folder: str) -> Any:
    from stable_baselines3 import PPO
    from stable_baselines3.common.callbacks import EvalCallback
    from stable_baselines3.common.env_util import make_vec_env

    model = PPO("MlpPolicy", "CartPole-v1", n_steps=32, batch_size=32, n_epochs=1, seed=0, tensorboard_log=folder)
    rl.prepare(agent, model)
    evaluation = EvalCallback(make_vec_env("CartPole-v1"), n_eval_episodes=1, eval_freq=32, log_path=folder)
    evaluation._on_rollout_start = lambda: die_or_wait(agent, life, is_due=model.num_timesteps >= 192)
    model.learn(640, callback=evaluation)
    return [model.num_timesteps]


def test_the_next_agent_continues_the_logs_of_stable_baselines3(tmp_path: Path) -> None:
    pytest.importorskip("stable_baselines3")
    events = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    stayed, returned = run_with_a_return(learn_with_logs, tmp_path)
    (folder,) = (tmp_path / "output").glob("PPO_*")
    logged = [event.step for event in events.EventAccumulator(str(folder)).Reload().Scalars("time/fps")]
    with np.load(tmp_path / "output" / "evaluations.npz") as evaluations:
        evaluated = evaluations["timesteps"].tolist()
    for steps in logged, evaluated:
        assert steps[0] == 64 and steps[-1:] == stayed == returned and steps == sorted(set(steps))
