"""An ordinary fine-tuning for one machine: SmolLM2-135M learns with LoRA to name the intent of a bank's customer.

    pip install transformers accelerate peft
    python examples/finetune_lora.py --data banking77 --output out

The folder has ``train.csv`` and ``test.csv`` of banking77 (github.com/PolyAI-LDN/task-specific-datasets; Casanueva et
al., 2020), with the columns ``text`` and ``category``. The training takes a few minutes of one CPU core.
"""

from __future__ import annotations

import argparse
import csv
import random
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForSeq2Seq,
    Trainer,
    TrainingArguments,
    set_seed,
)

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
RECIPE = {
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 4,
    "max_steps": 64,
    "learning_rate": 3.2e-3,
    "warmup_steps": 5,
    "weight_decay": 0.01,
    "logging_steps": 16,
    "save_strategy": "no",
    "report_to": [],
    "use_cpu": not torch.accelerator.is_available(),
}


def read_questions(file: Path, count: int) -> list[tuple[str, str]]:
    """Return this many short questions, each with its answer."""
    with file.open(encoding="utf-8", newline="") as lines:
        rows = random.Random(0).sample([row for row in csv.DictReader(lines) if len(row["text"]) < 45], count)
    return [(f"{row['text']} Intent:", f" {row['category'].replace('_', ' ')}\n") for row in rows]


def encode(tokenizer: Any, question: str, answer: str) -> dict[str, list[int]]:
    """Only the answer counts for the loss."""
    asked, answered = tokenizer.encode(question), tokenizer.encode(answer)
    return {"input_ids": asked + answered, "labels": [-100] * len(asked) + answered}


def make_trainer(data: Path, arguments: TrainingArguments) -> Trainer:
    set_seed(arguments.seed)
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    model = get_peft_model(model, LoraConfig(r=16, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM"))
    training = [encode(tokenizer, *pair) for pair in read_questions(data / "train.csv", 2048)]
    held_out = [encode(tokenizer, *pair) for pair in read_questions(data / "test.csv", 96)]
    return Trainer(model, arguments, DataCollatorForSeq2Seq(tokenizer), training, held_out)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--output", default="out")
    options = parser.parse_args()
    trainer = make_trainer(options.data, TrainingArguments(options.output, **RECIPE))
    trainer.train()
    trainer.save_model()
    print(f"held-out loss {trainer.evaluate()['eval_loss']:.5f}")


if __name__ == "__main__":
    main()
