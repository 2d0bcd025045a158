"""Hugging Face's ``Trainer`` over Stretto trains as one process does, and survives its agents."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support.dying_agents import KILLED, kill_this_agent
from support.processes import agents, running

from stretto.agent.agent import Agent
from stretto.errors import UsageError

pytestmark = [pytest.mark.network, pytest.mark.slow, pytest.mark.xdist_group("frameworks")]

SAMPLES, BATCH = 96, 16


@pytest.fixture(scope="module", autouse=True)
def _imported() -> None:
    """Import ``transformers`` once, in the one worker that runs these tests: it takes seconds."""
    pytest.importorskip("transformers")
    from stretto.integrations.transformers import Trainer  # noqa: F401


def model(kind: str) -> Any:
    import transformers

    torch.manual_seed(0)
    small = {"vocab_size": 30, "num_labels": 2, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    without_dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0, "intermediate_size": 32}
    if kind == "classifier":
        return transformers.BertForSequenceClassification(transformers.BertConfig(**small, **without_dropout))
    sizes = {"vocab_size": 30, "n_embd": 16, "n_layer": 1, "n_head": 2, "n_positions": 12}
    net = transformers.GPT2LMHeadModel(
        transformers.GPT2Config(
            **sizes, resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0, bos_token_id=0, eos_token_id=0
        )
    )
    if kind == "adapter":
        import peft

        torch.manual_seed(1)
        return peft.get_peft_model(net, peft.LoraConfig(r=2, target_modules=["c_attn"], fan_in_fan_out=True))
    return net


@cache
def data(kind: str) -> list[dict[str, Any]]:
    """Return sentences of different length."""
    generator = torch.Generator().manual_seed(0)
    rows = []
    for number in range(SAMPLES):
        ids = torch.randint(1, 30, (12,), generator=generator)
        ids[4 + number % 9 :] = 0
        labels = int(ids[0] > 15) if kind == "classifier" else ids.where(ids > 0, -100)
        rows.append({"input_ids": ids, "attention_mask": (ids > 0).long(), "labels": labels})
    return rows


def accuracy(found: Any) -> dict[str, float]:
    return {"accuracy": float((np.argmax(found.predictions, -1) == found.label_ids).mean())}


def train(
    kind: str,
    folder: Path,
    agent: Agent | None = None,
    strategy: str = "allreduce",
    samples: int = SAMPLES,
    **options: Any,
) -> Any:
    """Train with Trainer: over Stretto if there is an agent. Returns what a user sees in the end."""
    import transformers

    from stretto.integrations.transformers import Trainer

    callbacks, keep = options.pop("callbacks", []), options.pop("keep", [])
    settings = {
        "use_cpu": True, "report_to": [], "disable_tqdm": True, "logging_steps": 4, "learning_rate": 0.01,
        "num_train_epochs": 2, "train_sampling_strategy": "sequential", "save_strategy": "no", "eval_strategy": "epoch",
        "per_device_train_batch_size": BATCH // (agent.launched_size if agent else 1), "per_device_eval_batch_size": 8,
    }  # fmt: skip
    resume = options.pop("resume", False)
    callbacks = callbacks + [transformers.EarlyStoppingCallback(1)] * options.pop("stops_early", False)
    options = dict(options)
    arguments = transformers.TrainingArguments(str(folder), **settings | options)
    over_stretto = {"agent": agent, "strategy": strategy} if agent else {}
    trainer = (Trainer if agent else transformers.Trainer)(
        model(kind),
        arguments,
        train_dataset=data(kind)[:samples],
        eval_dataset=data(kind)[:37],
        compute_metrics=accuracy if kind == "classifier" else None,
        callbacks=callbacks,
        **over_stretto,
    )
    keep.append(trainer)
    output = trainer.train(resume_from_checkpoint=resume)
    names = "loss", "grad_norm", "learning_rate", "eval_loss", "eval_accuracy", "step", "epoch"
    history = [[name, float(line[name])] for line in trainer.state.log_history for name in names if name in line]
    weights = [float(p.detach().double().square().sum()) for p in trainer.model.parameters()]
    return [weights, history, output.training_loss, trainer.state.global_step]


def check_equal(found: Any, wanted: Any, within: float = 1e-4) -> None:
    assert [name for name, _ in found[1]] == [name for name, _ in wanted[1]]
    for a, b in [
        *zip(found[0], wanted[0], strict=True),
        *((a[1], b[1]) for a, b in zip(found[1], wanted[1], strict=True)),
        (found[2], wanted[2]),
    ]:
        assert a == pytest.approx(b, rel=within, abs=within)
    assert found[3] == wanted[3]


CASES: list[tuple[str, dict[str, Any]]] = [
    ("classifier", {}),
    ("language", {"gradient_accumulation_steps": 2, "max_grad_norm": 0.1, "per_device_train_batch_size": BATCH // 4}),
    ("adapter", {"warmup_steps": 3, "lr_scheduler_type": "cosine"}),
]


MORE_CASES: list[tuple[str, dict[str, Any]]] = [
    ("classifier", {"bf16": True}),
    ("language", {"torch_compile": True, "torch_compile_backend": "aot_eager", "max_steps": 7}),
    ("classifier", {"num_train_epochs": 1.5, "label_smoothing_factor": 0.1, "dataloader_num_workers": 1}),
    ("language", {"eval_strategy": "steps", "eval_steps": 3, "activation_checkpointing": True, "weight_decay": 0.1}),
    ("classifier", {"lr_scheduler_type": "reduce_lr_on_plateau", "metric_for_best_model": "loss", "optim": "sgd"}),
    (
        "classifier",
        {"learning_rate": 0.1, "num_train_epochs": 8, "save_strategy": "epoch", "load_best_model_at_end": True}
        | {"metric_for_best_model": "loss", "stops_early": True},
    ),
]


def train_all(agent: Agent, folder: str, cases: list[tuple[str, dict[str, Any]]]) -> Any:
    return [train(kind, Path(folder) / f"{i}", agent, **options) for i, (kind, options) in enumerate(cases)]


@pytest.mark.parametrize("cases", [CASES, pytest.param(MORE_CASES, marks=pytest.mark.proof)], ids=["", "more"])
def test_two_agents_train_what_one_process_trains(cases: list[tuple[str, dict[str, Any]]], tmp_path: Path) -> None:
    """Weights, logged values and metrics: with uneven sentences, accumulation, clipping, schedules and LoRA."""
    first, second = agents(2, train_all, str(tmp_path), cases, deadline=400)  # a first torch.compile() takes a minute
    for (kind, options), a, b in zip(cases, first, second, strict=True):
        batch = 2 * options.get("per_device_train_batch_size", BATCH // 2)
        alone = train(kind, tmp_path / "alone", **options | {"per_device_train_batch_size": batch})
        check_equal(a, alone, 1e-2 if cases is MORE_CASES else 1e-4)
        check_equal(b, a, 0)


def test_the_steps_of_a_second_training_are_those_of_its_own_epochs() -> None:
    """Also if the first one ended within an epoch, as with max_steps. The learning rate follows these steps."""
    from stretto.integrations.trainer_data import TrainingData

    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.arange(12)), 2)
    with Agent() as agent:
        first = iter(TrainingData(agent, loader, accumulate=1, epochs=1, seed=0))
        next(first)
        first.close()  # type: ignore[attr-defined]
        second = TrainingData(agent, loader, accumulate=1, epochs=2, seed=0)
        for _ in range(2):
            assert [second.steps_until(2) + 6 * second.epoch for _ in second] == [11, 10, 9, 8, 7, 6]
        assert second.progress == 2


def after_each_step(function: Callable[[Any, Any], None]) -> Any:
    """Return a callback that calls ``function`` with Trainer's state and control after each step."""
    import transformers

    callback = transformers.TrainerCallback()
    callback.on_step_end = lambda args, state, control, **kwargs: function(state, control)
    return callback


def dies(agent: Agent, life: int, step: int, label: int) -> Any:
    """Return a callback that kills an agent in its first life. The other one waits until it is back."""

    def on_step_end(state: Any, control: Any) -> None:
        if state.global_step == step and agent.label == label and not life:
            kill_this_agent()
        communicator = agent._components.communicator
        assert communicator is not None
        while agent.size == 1 and not communicator.agent_waiting_to_join:
            agent.event_log.event("alone")
            time.sleep(0.05)

    return after_each_step(on_step_end)


def count_tokens(agent: Agent, folder: str) -> Any:
    trainers: list[Any] = []
    options = {"gradient_accumulation_steps": 2, "include_num_input_tokens_seen": "all", "eval_strategy": "no"}
    train("classifier", Path(folder), agent, samples=34, keep=trainers, **options)
    return trainers[0].state.num_input_tokens_seen


def test_tokens_are_counted_if_an_agent_has_fewer_batches_in_a_step(tmp_path: Path) -> None:
    assert agents(2, count_tokens, str(tmp_path)) == [2 * 34 * 12] * 2


def train_with_a_death(agent: Agent, life: int, folder: str, strategy: str, label: int) -> Any:
    trainers: list[Any] = []
    weights, history, _, steps = train(
        "classifier",
        Path(folder),
        agent,
        strategy,
        callbacks=[dies(agent, life, 5, label)],
        disable_tqdm=False,
        num_train_epochs=4,
        keep=trainers,
        save_strategy="epoch",
        load_best_model_at_end=True,
        metric_for_best_model="loss",
        save_total_limit=1,
    )
    state, data = trainers[0].state, trainers[0]._data
    rates = [value for name, value in history if name == "learning_rate"]
    return weights, state.epoch, steps == state.max_steps, rates[-1], data._loader.proof(), agent.rank, history


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("strategy", "label"), [("allreduce", 1), ("diloco(every=4)", 0)])
def test_an_agent_dies_and_comes_back_and_each_sample_is_trained_once(
    strategy: str, label: int, tmp_path: Path
) -> None:
    """Also if it is the first agent, which writes checkpoints and shows the progress."""
    with running(2, train_with_a_death, str(tmp_path), strategy, label, folder=tmp_path) as run:
        run.processes[1 - label].wait("alone")
        run.start(label)
        results = run.results()
    died, first = results[label], results[1 - label]
    again = results[2]
    assert died == KILLED and isinstance(first, list) and isinstance(again, list), (first, again)
    for weights, epoch, ended, rate, proof, *_ in (first, again):
        assert weights == first[0] and epoch == 4 and ended
        assert rate < 0.01 / 8, "the learning rate follows the data"
        assert proof.startswith(f"{SAMPLES} samples, each exactly once in each of 4 epochs")
    assert first[-1][-5:] == again[-1][-5:]


def stops(step: int) -> Any:
    """Return a callback that ends the training early."""

    def on_step_end(state: Any, control: Any) -> None:
        control.should_training_stop |= state.global_step == step

    return after_each_step(on_step_end)


SAVING = {"save_strategy": "steps", "save_steps": 4, "optim": "adamw_torch", "train_sampling_strategy": "random"}


def train_and_resume(agent: Agent, folder: str, step: int = 0) -> Any:
    trainers: list[Any] = []
    resumed = any(Path(folder).glob("checkpoint-*"))
    callbacks = [stops(step)] if step else []
    found = train("classifier", Path(folder), agent, resume=resumed, callbacks=callbacks, keep=trainers, **SAVING)
    return found, trainers[0].args.should_save, trainers[0]._data._loader.proof()


def test_a_run_resumes_from_the_checkpoint_that_the_first_agent_wrote(tmp_path: Path) -> None:
    """It ends as if it had not stopped, and with another number of agents each sample is trained once, too."""
    (_, saves, _), (_, other_saves, _) = agents(2, train_and_resume, str(tmp_path / "a"), 7)
    assert saves and not other_saves
    names = {file.name for file in (tmp_path / "a" / "checkpoint-4").iterdir()}
    assert {"model.safetensors", "optimizer.pt", "stretto.state", "rng_state_0.pth", "rng_state_1.pth"} <= names
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    (resumed, _, proof), _ = agents(2, train_and_resume, str(tmp_path / "a"))
    (whole, _, _), _ = agents(2, train_and_resume, str(tmp_path / "c"))
    assert resumed[0] == whole[0] and resumed[1][-4:] == whole[1][-4:] and resumed[3] == whole[3] == 12
    with Agent() as alone:
        _, _, other_proof = train_and_resume(alone, str(tmp_path / "b"))
    for text in proof, other_proof:
        assert text.startswith(f"{SAMPLES} samples, each exactly once in each of 2 epochs")


def test_what_trainer_cannot_do_over_stretto_is_refused_by_name(tmp_path: Path) -> None:
    for options, strategy, words in (
        ({"auto_find_batch_size": True}, "allreduce", "auto_find_batch_size .* per_device_train_batch_size"),
        ({"train_sampling_strategy": "batch_rebalance"}, "allreduce", "group_by_length"),
        ({}, "ssp(4)", "parameter servers .* diloco"),
    ):
        with Agent() as agent, pytest.raises(UsageError, match=words):
            train("classifier", tmp_path, agent, strategy, **options)


def write_in_turn(agent: Agent, folder: str) -> None:
    from transformers import TrainingArguments

    from stretto.integrations.transformers import Trainer

    args, file = TrainingArguments(folder, use_cpu=True, report_to=[]), Path(folder, "order")
    for _ in range(2):  # (before and after there is a Trainer)
        with args.main_process_first():
            time.sleep(0.2 * (agent.rank == 0))
            with file.open("a") as out:
                out.write(str(agent.rank))
        Trainer(torch.nn.Linear(2, 1), args)
        agent.barrier()


@pytest.mark.proof
def test_main_process_first_lets_the_first_agent_begin(tmp_path: Path) -> None:
    agents(2, write_in_turn, str(tmp_path))
    assert (tmp_path / "order").read_text() == "0101"
