"""One epoch of ``Trainer``, written for one machine. Its steps sleep.

It notes their times and samples in ``~/samples``.
"""

import json
import sys
import time
from pathlib import Path

import torch
from torch import nn
from transformers import Trainer, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

SAMPLES, SECONDS = int(sys.argv[1]), float(sys.argv[2])
BATCHES = int(sys.argv[3]) if sys.argv[3:] else 1


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(24, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 10))

    def forward(self, x, labels, number=None):
        if number is not None:
            time.sleep(SECONDS)
            with (Path.home() / "samples").open("a") as notes:
                print(time.time(), *number.tolist(), file=notes)
        return {"loss": nn.functional.cross_entropy(self.layers(x), labels)}


torch.set_num_threads(1)
torch.manual_seed(0)
x = torch.randn(SAMPLES + 2000, 24)
labels = ((x @ torch.randn(24, 48) / 3).relu().sub(0.65) @ torch.randn(48, 10)).argmax(1)
data = torch.utils.data.StackDataset(x=x[:SAMPLES], labels=labels[:SAMPLES], number=torch.arange(SAMPLES))
arguments = TrainingArguments(
    "out",
    num_train_epochs=1,
    per_device_train_batch_size=16,
    gradient_accumulation_steps=BATCHES,
    disable_tqdm=True,
    learning_rate=3e-3,
    save_steps=50,
    save_total_limit=2,
    report_to=[],
    use_cpu=True,
)
trainer = Trainer(Classifier(), arguments, train_dataset=data)
trainer.train(resume_from_checkpoint=get_last_checkpoint("out"))
trainer.save_model()
Path("out/loss.json").write_text(json.dumps(trainer.model(x[SAMPLES:], labels[SAMPLES:])["loss"].item()))
