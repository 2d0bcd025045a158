"""Trains a real model on real data, alone or as a rank of DDP. ``time_to_loss.py`` runs this script."""

from __future__ import annotations

import argparse
import json
import math
import os
import time
from itertools import chain, islice, pairwise
from pathlib import Path
from statistics import fmean, median
from typing import Any, Final

import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from benchmarks.learning.recipes import RECIPES, read_questions

LORA: Final = "lora"
RESULT: Final = "result: "
"""A line that begins so has the figures, as JSON."""
_ENCODER: Final = "sentence-transformers/all-MiniLM-L6-v2"
_RANKS: Final = int(os.environ.get("WORLD_SIZE", "1"))
_LORA_BATCH: Final = 8
_LORA_ACCUMULATION: Final = 4
_TEST_BATCH: Final = 77
"""It divides the number of test samples."""
_POWER_SGD_FROM: Final = 2
_BUCKET_MB: Final = {"PowerSGD": 100}
"""With several buckets, Gloo gets the all-reduces of that hook in another order on each rank."""


def download_encoder() -> None:
    """Fill the cache of Hugging Face, which the emulated hosts cannot reach."""
    import transformers  # noqa: PLC0415  (slow to import)

    transformers.AutoTokenizer.from_pretrained(_ENCODER)
    transformers.AutoModel.from_pretrained(_ENCODER)


def compress(model: Any, hook: str) -> None:
    if hook == "float16":
        model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    else:
        state = powerSGD_hook.PowerSGDState(None, 4, start_powerSGD_iter=_POWER_SGD_FROM)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)


def _slow_down(model: nn.Module, seconds: float) -> None:
    """Let the passes take these seconds for each sample. The first trained layer is the last of a backward pass."""
    layers = (layer for layer in model.modules() if not any(True for _ in layer.children()))
    first = next(layer for layer in layers if any(p.requires_grad for p in layer.parameters()))
    compute = first.forward

    def forward(x: torch.Tensor) -> Any:
        end = time.perf_counter() + seconds * len(x)
        if (output := compute(x)).requires_grad:
            output.register_hook(lambda _: time.sleep(max(0.0, end - time.perf_counter())))
        return output

    if seconds:
        first.forward = forward


def _run_loop(options: argparse.Namespace, ends: list[float]) -> tuple[nn.Module, int, float]:
    """Return the model, the planned steps, and the held-out loss. ``ends`` gets the time of each step."""
    training = RECIPES[options.recipe](options.data)
    model = training.model
    _slow_down(model, options.pace / training.batch_size)
    (optimizer,) = training.optimizers
    samples = TensorDataset(*training.data[0])
    growth = _RANKS if options.scaled else 1
    sampler = DistributedSampler[Any](samples, seed=options.seed) if _RANKS > 1 else None
    loader = DataLoader(samples, training.batch_size * growth // _RANKS, shuffle=sampler is None, sampler=sampler)
    steps = round(options.length * training.epochs * len(loader))
    if _RANKS > 1:
        training.model = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=_BUCKET_MB.get(options.hook))
        compress(training.model, options.hook)

    def read_epoch(epoch: int) -> DataLoader[Any]:
        if sampler is not None:
            sampler.set_epoch(epoch)
        return loader

    factor = math.sqrt(growth) if "betas" in optimizer.defaults else growth
    scheduler = LambdaLR(optimizer, lambda step: factor * training.schedule(step, steps))
    for x, y in islice(chain.from_iterable(map(read_epoch, range(training.epochs))), options.stop or steps):
        training.step(x, y)
        scheduler.step()
        ends.append(time.perf_counter())
    training.model = model
    return model, steps, training.held_out_loss()


def _run_trainer(options: argparse.Namespace, ends: list[float]) -> tuple[nn.Module, int, float]:
    import peft  # noqa: PLC0415
    import transformers  # noqa: PLC0415

    tokenizer = transformers.AutoTokenizer.from_pretrained(_ENCODER)

    def read(name: str) -> list[dict[str, Any]]:
        texts, labels = read_questions(options.data, name)
        rows = tokenizer(texts, padding="max_length", truncation=True, max_length=16, return_tensors="pt").input_ids
        return [{"input_ids": x, "attention_mask": x > 0, "labels": y} for x, y in zip(rows, labels, strict=True)]

    class Timing(transformers.TrainerCallback):  # type: ignore[misc]
        def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if _RANKS > 1:
                compress(trainer.model_wrapped, options.hook)

        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            ends.append(time.perf_counter())
            control.should_training_stop |= len(ends) == options.stop

    encoder = transformers.AutoModelForSequenceClassification.from_pretrained(_ENCODER, num_labels=77)
    model = peft.get_peft_model(encoder, peft.LoraConfig(task_type="SEQ_CLS", r=16, lora_alpha=32))
    _slow_down(model, options.pace / _LORA_BATCH / _LORA_ACCUMULATION)
    growth = _RANKS if options.scaled else 1
    arguments = transformers.TrainingArguments(
        per_device_train_batch_size=_LORA_BATCH,
        gradient_accumulation_steps=_LORA_ACCUMULATION * growth // _RANKS,
        learning_rate=2e-3 * math.sqrt(growth),
        num_train_epochs=options.length,
        seed=options.seed,
        use_cpu=True,
        ddp_bucket_cap_mb=_BUCKET_MB.get(options.hook),
        ddp_find_unused_parameters=False,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    trainer: Any = transformers.Trainer(model, arguments, train_dataset=read("train"), callbacks=[Timing()])
    trainer.train()
    with torch.no_grad():  # (under DDP, evaluate() multiplies this loss by the number of ranks)
        batches = DataLoader[Any](read("test")[: options.stop or None], _TEST_BATCH)  # type: ignore[arg-type]
        losses = [model.eval()(**batch).loss.item() for batch in batches]
    return model, trainer.state.max_steps, fmean(losses)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("recipe")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--length", type=float, default=1.0, help="the part of the steps, with the whole schedule")
    parser.add_argument("--stop", type=int, default=0, help="only time so many steps")
    parser.add_argument("--pace", type=float, default=0.0, help="slow the passes of a step down to these seconds")
    parser.add_argument("--hook", choices=["float16", "PowerSGD"], default="float16")
    parser.add_argument("--scaled", action="store_true", help="give each rank a whole batch, and scale the rate")
    options = parser.parse_args()
    if _RANKS > 1:
        torch.distributed.init_process_group("gloo")
    torch.manual_seed(options.seed)
    ends: list[float] = []
    model, steps, loss = (_run_trainer if options.recipe == LORA else _run_loop)(options, ends)
    figures = {
        "loss": loss,
        "steps": steps,
        "step_seconds": median(end - start for start, end in pairwise(ends[_POWER_SGD_FROM:])),
        "late_seconds": (ends[-1] - ends[-1 - len(ends) // 4]) / (len(ends) // 4),
        "loop_seconds": ends[-1] - ends[0],
        "gradient_bytes": sum(p.nbytes for p in model.parameters() if p.requires_grad),
    }
    print(RESULT + json.dumps(figures), flush=True)
    if _RANKS > 1:
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
