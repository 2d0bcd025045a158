"""Trains a classifier of handwritten digits with Hugging Face's Trainer. The script of the demo and the tutorial."""

import argparse
import gzip
import os
import time
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from transformers import Trainer, TrainingArguments

parser = argparse.ArgumentParser()
parser.add_argument("--output", type=Path, default=Path("out"))
parser.add_argument("--sleep", type=float, default=0, help="seconds per micro-batch, to imitate a large model")
args = parser.parse_args()
args.output.mkdir(exist_ok=True)
(args.output / "pid").write_text(str(os.getpid()))  # so that you can kill this process later

with gzip.open(Path(__file__).with_name("digits.csv.gz"), "rt") as file:
    rows = torch.tensor([[int(value) for value in line.split(",")] for line in file])
samples = [{"images": row[:64].reshape(1, 8, 8) / 16, "labels": row[64]} for row in rows]


class Classifier(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Conv2d(1, 32, 3), nn.GELU(), nn.Flatten(), nn.Linear(32 * 6 * 6, 10))

    def forward(self, images: Tensor, labels: Tensor) -> dict[str, Tensor]:
        time.sleep(args.sleep if self.training else 0)
        scores = self.layers(images)
        return {"loss": F.cross_entropy(scores, labels), "logits": scores}


torch.manual_seed(0)
model = Classifier()
recipe = TrainingArguments(
    str(args.output),
    per_device_train_batch_size=8,
    gradient_accumulation_steps=6,
    num_train_epochs=5,
    learning_rate=0.01,
    adam_epsilon=1e-6,
    logging_strategy="epoch",
    save_strategy="no",
    report_to=[],
    disable_tqdm=True,
    use_cpu=True,
)
trainer = Trainer(model, recipe, train_dataset=samples[:1437])
steps = trainer.train().global_step
torch.save(model.state_dict(), args.output / "model.pt")

scores, labels, metrics = trainer.predict(samples[1437:])
print(f"{steps} steps, test loss {metrics['test_loss']:.4f}, accuracy {(scores.argmax(1) == labels).mean():.1%}")
