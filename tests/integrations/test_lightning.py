"""Lightning over Stretto trains as one process does, and survives its agents."""

from __future__ import annotations

import csv
import warnings
from pathlib import Path
from typing import Any

import pytest
import torch
from support.dying_agents import KILLED
from support.processes import agents, running

from stretto.agent.agent import Agent
from stretto.errors import UsageError

pytestmark = [
    *(pytest.mark.network, pytest.mark.slow, pytest.mark.filterwarnings("ignore")),
    pytest.mark.xdist_group("frameworks"),  # (Lightning imports transformers, too)
]

SAMPLES, BATCH = 96, 16
GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(SAMPLES, 8, generator=GENERATOR)
Y = X @ torch.arange(8.0)[:, None] / 8


@pytest.fixture(scope="module", autouse=True)
def _imported() -> None:
    """Import Lightning once, in the one worker that runs these tests."""
    pytest.importorskip("lightning")
    import lightning_parts  # noqa: F401


def train(folder: Path, agent: Agent | None = None, strategy: str = "allreduce", **options: Any) -> list[Any]:
    """Train with Lightning: over Stretto if there is an agent."""
    import lightning
    from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
    from lightning_parts import History, Net

    from stretto.integrations.lightning import StrettoStrategy

    warnings.filterwarnings("ignore")
    net, history = Net(options.pop("manual", False)), History()
    resume, callbacks = options.pop("resume", None), options.pop("callbacks", [])
    if options.pop("compiled", False):
        net.net = torch.compile(net.net, backend="eager")
    if options.pop("stops_early", False):
        callbacks = [*callbacks, EarlyStopping("val", min_delta=0.05, patience=1)]
    saving = ModelCheckpoint(folder, every_n_train_steps=4, save_top_k=-1, filename="{step}")
    settings = {
        "max_epochs": 2, "accelerator": "cpu", "devices": 1, "logger": False, "enable_progress_bar": False,
        "enable_model_summary": False, "default_root_dir": folder,
        "gradient_clip_val": 0.5 if net.automatic_optimization else None,
    }  # fmt: skip
    trainer = lightning.Trainer(
        **settings | options,
        callbacks=[*callbacks, saving, history],
        strategy=StrettoStrategy(strategy, agent) if agent else "auto",
    )
    loaders = [
        torch.utils.data.DataLoader(torch.utils.data.TensorDataset(X[:size], Y[:size]), batch)
        for size, batch in ((SAMPLES, BATCH // (agent.launched_size if agent else 1)), (40, 8))
    ]
    trainer.fit(net, *loaders, ckpt_path=resume, weights_only=False)
    weights = [float(p.detach().double().square().sum()) for p in net.parameters()]
    proof = trainer.strategy._data._loader.proof() if agent else ""
    return [weights, history.lines, trainer.global_step, trainer.current_epoch, trainer.is_global_zero, proof]


CASES: list[dict[str, Any]] = [
    {},
    {"accumulate_grad_batches": 2, "max_epochs": 30, "stops_early": True},
    {"manual": True, "max_steps": 9, "precision": "bf16-mixed", "compiled": True},
]


def train_all(agent: Agent, folder: str) -> Any:
    return [train(Path(folder) / f"{number}", agent, **case) for number, case in enumerate(CASES)]


def test_two_agents_train_what_one_process_trains(tmp_path: Path) -> None:
    """Weights, logged values, and when training ends: with metrics, accumulation, clipping and early stopping.

    Also with mixed precision, and with a model that PyTorch compiles.
    """
    one_process = [train(tmp_path / "alone", **case) for case in CASES]  # (first, so that agents need not import more)
    first, second = agents(2, train_all, str(tmp_path))
    for case, alone, a, b in zip(CASES, one_process, first, second, strict=True):
        tolerance = 2e-2 if "precision" in case else 1e-4
        assert a[0] == pytest.approx(alone[0], rel=tolerance) and a[2:4] == alone[2:4]
        for line, wanted in zip(a[1], alone[1], strict=True):
            assert line == pytest.approx(wanted, rel=tolerance)
        assert a[:4] == b[:4] and (a[4], b[4]) == (True, False)
    assert {file.name for file in (tmp_path / "0").iterdir()} == {"step=4.ckpt", "step=8.ckpt", "step=12.ckpt"}


def train_with_a_death(agent: Agent, life: int, folder: str, strategy: str, step: int, label: int) -> Any:
    from lightning.pytorch.loggers import CSVLogger
    from lightning_parts import Dies

    callbacks, logger = [Dies(agent, life, step, label)], CSVLogger(folder, flush_logs_every_n_steps=1)
    return train(Path(folder), agent, strategy, max_epochs=4, callbacks=callbacks, logger=logger)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("strategy", "step", "label"), [("allreduce", 9, 1), ("diloco(every=4)", 12, 0)])
def test_an_agent_dies_and_comes_back_and_each_sample_is_trained_once(
    strategy: str, step: int, label: int, tmp_path: Path
) -> None:
    """Also if it dies with the last batch of an epoch, and if it is the first one, which writes the logs."""
    with running(2, train_with_a_death, str(tmp_path / "saved"), strategy, step, label, folder=tmp_path) as run:
        run.processes[1 - label].wait("alone")
        run.start(label)
        results = run.results()
    died, first, again = results[label], results[1 - label], results[2]
    assert died == KILLED and isinstance(first, list) and isinstance(again, list), (first, again)
    assert first[0] == again[0] and first[2:4] == again[2:4] and first[3] == 4
    assert first[1][-1] == again[1][-1]
    for proof in first[5], again[5]:
        assert proof.startswith(f"{SAMPLES} samples, each exactly once in each of 4 epochs")
    (log,) = (tmp_path / "saved" / "lightning_logs").glob("*/metrics.csv")
    assert {row["epoch"] for row in csv.DictReader(log.open()) if row["val"]} == set("0123")


def test_the_training_ends_without_an_error_if_all_other_agents_have_finished(tmp_path: Path) -> None:
    from lightning_parts import OthersFinish

    with Agent() as agent:
        assert train(tmp_path, agent, callbacks=[OthersFinish(agent, 8)])[2] == 8


def test_a_trainer_synchronizes_each_model_that_it_trains() -> None:
    """Also one that PyTorch compiles as a whole."""
    import lightning
    from lightning_parts import Net, Silent

    from stretto.integrations.lightning import StrettoStrategy

    data, nets = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(X, Y), 32), (Net(), Silent())
    with Agent() as agent:
        trainer = lightning.Trainer(
            accelerator="cpu", devices=1, logger=False, enable_progress_bar=False, enable_checkpointing=False,
            strategy=StrettoStrategy(agent=agent),
        )  # fmt: skip
        for epochs, module in enumerate([nets[0], torch.compile(nets[1], backend="eager")], 1):
            trainer.fit_loop.max_epochs = epochs
            trainer.fit(module, data)
        assert trainer.global_step == 6
        assert [any(net is one for one in agent._components.modules) for net in nets] == [True, True]


def train_and_count(agent: Agent) -> int:
    import lightning
    from lightning_parts import Counting, Leaves

    from stretto.integrations.lightning import StrettoStrategy

    data, net = torch.utils.data.TensorDataset(X, Y), Counting()
    trainer = lightning.Trainer(
        max_epochs=3, accelerator="cpu", devices=1, logger=False, enable_progress_bar=False, enable_checkpointing=False,
        strategy=StrettoStrategy(agent=agent), callbacks=[Leaves(agent, 8)],
    )  # fmt: skip
    evaluation = torch.utils.data.DataLoader(data, 8, sampler=range(40), drop_last=True)
    trainer.fit(net, torch.utils.data.DataLoader(data, 8), evaluation)
    return sum(net.counts)


def test_all_samples_are_evaluated_when_an_agent_is_lost() -> None:
    assert agents(2, train_and_count, min_agents=1, keep_errors=True) == [40, KILLED]


def test_a_run_resumes_from_lightnings_checkpoint(tmp_path: Path) -> None:
    """It ends as if it had not stopped, and with another number of agents each sample is trained once, too."""
    whole, _ = agents(2, lambda agent: train(tmp_path / "a", agent))
    file = str(tmp_path / "a" / "step=8.ckpt")  # (in the middle of an epoch)
    resumed, _ = agents(2, lambda agent: train(tmp_path / "b", agent, resume=file))
    assert resumed[0] == pytest.approx(whole[0]) and resumed[2:4] == whole[2:4]
    with Agent() as alone:
        other = train(tmp_path / "c", alone, resume=file)
    for proof in resumed[5], other[5]:
        assert proof.startswith(f"{SAMPLES} samples, each exactly once in each of 2 epochs")


def test_what_lightning_cannot_do_over_stretto_is_refused_by_name() -> None:
    from stretto.integrations.lightning import StrettoStrategy

    with pytest.raises(UsageError, match=r"parameter servers .* diloco"):
        StrettoStrategy("asp")


def train_contrastively(folder: Path, agent: Agent | None = None) -> list[float]:
    import lightning
    from lightning_parts import Contrastive

    from stretto.integrations.lightning import StrettoStrategy

    warnings.filterwarnings("ignore")
    net, options = Contrastive(), {"strategy": StrettoStrategy(agent=agent), "sync_batchnorm": True} if agent else {}
    trainer = lightning.Trainer(max_epochs=1, accelerator="cpu", barebones=True, default_root_dir=folder, **options)
    trainer.fit(net, torch.utils.data.DataLoader(X, BATCH // (agent.size if agent else 1)))
    return [float(x.double().square().sum()) for x in net.state_dict().values()]


@pytest.mark.proof
def test_sync_batchnorm_and_gathered_gradients_train_as_in_one_process(tmp_path: Path) -> None:
    alone = train_contrastively(tmp_path)
    assert agents(2, lambda agent: train_contrastively(tmp_path, agent)) == [pytest.approx(alone, rel=1e-4)] * 2


def predict(agent: Agent, samples: int, gathers: bool) -> Any:
    """Each sample is its own prediction. Return the predictions, and the indices that a writer is told."""
    import lightning
    from lightning.pytorch.callbacks import BasePredictionWriter

    from stretto.integrations.lightning import StrettoStrategy

    class Identity(lightning.LightningModule):
        def predict_step(self, batch):
            return torch.cat(self.trainer.strategy.agent.gather(batch)) if gathers else batch

    class Writer(BasePredictionWriter):
        def write_on_epoch_end(self, trainer, module, predictions, batch_indices):
            self.indices = [index for batch in batch_indices[0] for index in batch]

    writer, strategy = Writer("epoch"), StrettoStrategy("allreduce", agent)
    trainer = lightning.Trainer(
        strategy=strategy, callbacks=[writer], accelerator="cpu", devices=1, logger=False, enable_progress_bar=False
    )
    found = trainer.predict(Identity(), torch.utils.data.DataLoader(range(samples), 2))
    return torch.cat(found).tolist(), writer.indices


def test_predictions_can_be_put_into_the_order_of_the_dataset() -> None:
    (first, first_indices), (second, second_indices) = agents(2, predict, 11, False)
    assert (first, second) == (first_indices, second_indices) and sorted(first + second) == list(range(11))
    assert [found for found, _ in agents(2, predict, 9, True)] == [list(range(9))] * 2


def train_with_an_average(agent: Agent, folder: str, steps: int) -> Any:
    from lightning.pytorch.callbacks import EMAWeightAveraging

    return train(Path(folder), agent, "local_sgd(5)", callbacks=[EMAWeightAveraging(decay=0.8)], max_steps=steps)[:2]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("steps", [11, -1])
def test_averaged_weights_are_the_same_on_all_agents_after_local_steps(steps: int, tmp_path: Path, capfd) -> None:
    first, second = agents(2, train_with_an_average, str(tmp_path), steps)
    assert first == second
    assert "a copy of the model" not in capfd.readouterr().err


def test_a_list_can_be_the_batch_sampler_of_an_evaluation() -> None:
    from stretto.integrations.lightning import EvaluationData

    with Agent() as agent:
        batches = EvaluationData(agent, torch.utils.data.DataLoader(range(3), batch_sampler=[[2, 0], [1]]))
        assert [batch.tolist() for batch in batches] == [[2, 0], [1]]
