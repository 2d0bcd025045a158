"""Trainings that spend much of their time on loading, evaluation or generation, or divide epochs. The work sleeps."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import torch
import transformers
from torch.utils.data import Dataset
from transformers import Trainer, TrainingArguments

from benchmarks.headline import ballast
from benchmarks.headline.settings import EPOCHS, GENERATION, LOADING, Task

_WORKERS: Final = 4
_EVALUATIONS: Final = {"eval_strategy": "steps", "eval_steps": 16, "per_device_eval_batch_size": 63}
"""64 batches after every 128."""
_COMPLETION_SECONDS: Final = 0.4
_WIDTH: Final = 64


class _SlowData(Dataset[Any]):
    def __init__(self, samples: Sequence[Any], seconds: float) -> None:
        self._samples = samples
        self._seconds = seconds

    def __len__(self) -> int:
        return len(self._samples)

    def __getitem__(self, index: int) -> Any:
        time.sleep(self._seconds)
        return self._samples[index]


def make_trainer(task: Task, folder: Path) -> Trainer:
    recipe: dict[str, Any] = dict(ballast.RECIPE, output_dir=str(folder), max_steps=task.steps, disable_tqdm=True)
    if task.work == GENERATION:
        return _make_grpo(task, recipe)
    if task.work == EPOCHS:
        recipe |= {"gradient_accumulation_steps": 1, "max_steps": -1, "num_train_epochs": 1}
        trainer = ballast.make_trainer(task.millions, TrainingArguments(**recipe))
        trainer.train_dataset = trainer.train_dataset[: task.steps * trainer.args.train_batch_size]
        return trainer
    if task.work == LOADING:
        trainer = ballast.make_trainer(task.millions, TrainingArguments(dataloader_num_workers=_WORKERS, **recipe))
        seconds = task.batch_seconds * _WORKERS / trainer.args.train_batch_size
        trainer.train_dataset = _SlowData(trainer.train_dataset, seconds)
        return trainer
    trainer = ballast.make_trainer(task.millions, TrainingArguments(**recipe | _EVALUATIONS))
    trainer.model.register_forward_hook(lambda model, *_: time.sleep(0 if model.training else task.batch_seconds))
    return trainer


def _make_grpo(task: Task, recipe: dict[str, Any]) -> Trainer:
    import datasets  # noqa: PLC0415
    import trl  # noqa: PLC0415

    def generate(input_ids: torch.Tensor, **_: object) -> torch.Tensor:
        time.sleep(_COMPLETION_SECONDS * len(input_ids))
        return torch.cat([input_ids, torch.randint(70, 90, (len(input_ids), 2))], 1)

    def reward(completion_ids: list[list[int]], **_: object) -> list[float]:
        return [float(ids[0]) for ids in completion_ids]

    torch.manual_seed(0)
    tokenizer = transformers.ByT5Tokenizer()
    config = transformers.LlamaConfig(
        vocab_size=len(tokenizer),
        hidden_size=_WIDTH,
        intermediate_size=1_000_000 // (3 * _WIDTH),
        num_hidden_layers=task.millions,
        num_attention_heads=1,
    )
    model = transformers.LlamaForCausalLM(config)
    model.generate = generate
    recipe |= {"per_device_train_batch_size": 4, "per_device_eval_batch_size": 4}
    arguments = trl.GRPOConfig(num_generations=4, bf16=False, gradient_checkpointing=False, **recipe)
    prompts = datasets.Dataset.from_dict({"prompt": [*map(str, range(1000))]})
    return trl.GRPOTrainer(model, reward, arguments, prompts, prompts.take(1), tokenizer)
