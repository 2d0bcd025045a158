"""The model and the data of the scripts beside this file. Each script is an ordinary training for one machine."""

import hashlib
from pathlib import Path

import numpy
import torch
from torch import nn

SAMPLES, FIRST_SAMPLE, EPOCHS = 192, 16, 4
torch.manual_seed(0)
numpy.random.seed(0)


def make_model():
    return nn.Sequential(nn.Embedding(256, 16), nn.Flatten(), nn.Linear(32, 32), nn.GELU(), nn.Linear(32, 4))


def make_data(count=SAMPLES):
    index = torch.arange(count)
    return torch.utils.data.TensorDataset(torch.stack([index + FIRST_SAMPLE, index % 4], 1), index % 4)


def reward(completions, **_):
    return [float(len(text)) for text in completions]


def show(weights):
    """Prints a digest, and writes it to a file."""
    values = torch.cat([weights[name].float().flatten() for name in sorted(weights)])
    assert values.isfinite().all()
    print(line := f"weights {hashlib.sha1(values.detach().numpy().tobytes()).hexdigest()}")
    Path("digest").write_text(line)
