"""Fine-tunings with ``Trainer`` for one machine, which know nothing of Stretto. They are run as ``recipes.py`` is."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor
from torch.nn import functional
from transformers import AutoModelForCausalLM, AutoTokenizer, DataCollatorForSeq2Seq, Trainer, TrainingArguments

from examples.finetune_lora import RECIPE, encode, make_trainer, read_questions


def smollm(folder: Path, seed: int) -> Trainer:
    """The example's fine-tuning"""
    return make_trainer(folder, TrainingArguments("out", seed=seed, disable_tqdm=True, **RECIPE))


class _Preferences(Trainer):  # type: ignore[misc]
    """DPO (Rafailov et al., 2023) with beta 0.1. In a batch, each chosen answer is followed by the rejected one."""

    def compute_loss(self, model: Any, inputs: Any, return_outputs: bool = False, **_: object) -> Any:
        with torch.no_grad(), model.disable_adapter():
            reference = _log_likelihoods(model, inputs)
        chosen, rejected = (_log_likelihoods(model, inputs) - reference).view(-1, 2).T
        loss = -functional.logsigmoid(0.1 * (chosen - rejected)).mean()
        return (loss, {}) if return_outputs else loss


def _log_likelihoods(model: Any, inputs: Any) -> Tensor:
    hidden, labels = model.transformer(inputs["input_ids"])[0][:, :-1], inputs["labels"][:, 1:]
    losses = functional.cross_entropy(model.lm_head(hidden[labels >= 0]), labels[labels >= 0], reduction="none")
    return -torch.zeros(labels.shape).masked_scatter(labels >= 0, losses).sum(1)


def dpo(folder: Path, seed: int) -> Trainer:
    """DistilGPT-2 learns with LoRA to prefer the right intent to that of another question"""
    torch.manual_seed(seed)
    tokenizer = AutoTokenizer.from_pretrained("distilbert/distilgpt2", pad_token="<|endoftext|>")
    model = AutoModelForCausalLM.from_pretrained(
        "distilbert/distilgpt2", attn_pdrop=0.0, embd_pdrop=0.0, resid_pdrop=0.0
    )
    model = get_peft_model(model, LoraConfig(r=16, lora_alpha=32, fan_in_fan_out=True, task_type="CAUSAL_LM"))

    def read(name: str, count: int) -> list[list[Any]]:
        rows = read_questions(folder / f"{name}.csv", count)
        return [
            [encode(tokenizer, asked, answer) for answer in (right, rows[at - 1][1])]
            for at, (asked, right) in enumerate(rows)
        ]

    def collate(pairs: list[list[Any]]) -> Any:
        return DataCollatorForSeq2Seq(tokenizer)([answer for pair in pairs for answer in pair])

    recipe = RECIPE | {"per_device_train_batch_size": 1, "gradient_accumulation_steps": 8, "learning_rate": 5e-4}
    arguments = TrainingArguments("out", seed=seed, disable_tqdm=True, remove_unused_columns=False, **recipe)
    trainer = _Preferences(model, arguments, collate, read("train", 512), read("test", 192))
    trainer.model_accepts_loss_kwargs = False
    return trainer


def main(folder: str, recipe: str, seed: str, machine: str) -> None:
    trainer = {"smollm": smollm, "dpo": dpo}[recipe](Path(folder, "banking77"), int(seed))
    began = time.monotonic()
    trainer.train()
    if machine == "0":
        print(
            f"trained for {time.monotonic() - began:.1f} s to the held-out loss {trainer.evaluate()['eval_loss']:.5f}"
        )


if __name__ == "__main__":
    main(*sys.argv[1:])
