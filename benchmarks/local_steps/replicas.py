"""Trains replicas of a small model in one process, with the codec and the outer optimizer of a strategy."""

from __future__ import annotations

import copy
import csv
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils import parameters_to_vector
from torch.optim import AdamW, Optimizer

from stretto import workloads
from stretto.codecs import Identity
from stretto.core import Codec, Strategy, TensorInfo
from stretto.errors import DataError
from stretto.strategies.outer_step import update_for
from stretto.training.local.pseudo_gradients import _divide
from stretto.workloads import shakespeare
from stretto.workloads.base import Split
from stretto.workloads.models import Block

BATCH: Final = 32
"""Samples of all replicas in a step."""
_WARM_UP: Final = 30
_BERT: Final = "google/bert_uncased_L-2_H-128_A-2"


@dataclass(frozen=True)
class Task:
    """A training whose learning rate falls along a cosine to a tenth.

    Attributes:
        create: returns a model, its training data and its test data, given the folder of the data.
        optimizers: returns the optimizers of a model, given its trained parameters.
    """

    name: str
    title: str
    create: Callable[[Path | None], tuple[nn.Module, Split, Split]]
    lr: float
    steps: int
    optimizers: Callable[[list[nn.Parameter]], list[Optimizer]] = lambda parameters: [AdamW(parameters, fused=True)]

    def lr_at(self, step: int) -> float:
        return self.lr * min(step / _WARM_UP, 0.55 + 0.45 * math.cos(math.pi * step / self.steps))


def train(task: Task, strategy: Strategy, agents: int, seed: int, data: Path | None, batch_size: int = BATCH) -> float:
    """Returns the test loss at the end. The ``batch_size`` samples of a step are divided among the agents."""
    torch.manual_seed(seed)
    first, (x, y), test = task.create(data)
    batches = torch.randint(len(x), (task.steps, batch_size))
    is_local = strategy.signal == "pseudo_gradient"
    models = [copy.deepcopy(first) for _ in range(agents if is_local or strategy.codec != Identity() else 1)]
    trained = [[p for p in model.parameters() if p.requires_grad] for model in models]
    optimizers = [optimizer for parameters in trained for optimizer in task.optimizers(parameters)]
    average = _CodedMean(strategy.codec, parameters_to_vector(trained[0]), len(models))
    divided = [_divide(parameters, strategy.schedule.fragments, str(strategy)) for parameters in trained]
    fragments = [_Fragment(strategy, replicas) for replicas in zip(*divided, strict=True) if is_local]
    for step, batch in enumerate(batches, 1):
        for model, part in zip(models, batch.chunk(len(models)), strict=True):
            _loss(model, x[part], y[part]).backward()
        if not is_local and len(models) > 1:
            gradients = [[p.grad for p in parameters if p.grad is not None] for parameters in trained]
            _assign(gradients, average([parameters_to_vector(own) for own in gradients]))
        for optimizer in optimizers:
            optimizer.param_groups[0]["lr"] = task.lr_at(step)
            optimizer.step()
            optimizer.zero_grad()
        for index, fragment in enumerate(fragments):
            is_due = strategy.schedule.due(step - 1) and strategy.schedule.fragment_at(step - 1) == index
            fragment.after_step(step, is_due=is_due, is_last=step == task.steps)
    with torch.no_grad():
        return float(_loss(models[0], *test))


def _loss(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    return functional.cross_entropy(model(x).flatten(0, -2), y.flatten())


@torch.no_grad()
def _assign(replicas: Sequence[Sequence[Tensor]], values: Tensor) -> None:
    for tensors in replicas:
        for x, piece in zip(tensors, values.split([x.numel() for x in tensors]), strict=True):
            x.copy_(piece.view_as(x))


class _Fragment:
    """Some parameters of all replicas, which are exchanged together. Only ``streaming_diloco`` has several."""

    def __init__(self, strategy: Strategy, replicas: Sequence[Sequence[Tensor]]) -> None:
        self._strategy, self._replicas = strategy, replicas
        self._shared = self._weights()[0]
        self._average = _CodedMean(strategy.codec, self._shared, len(replicas))
        self._outer_state = strategy.outer.init(self._shared)
        self._sent: list[Tensor] = []
        self._arrival = 0
        self.numel = self._shared.numel()

    @property
    def momentum(self) -> Tensor | None:
        return self._strategy.outer.momentum_of(self._outer_state)

    def load_momentum(self, velocity: Tensor) -> None:
        self._outer_state = self._strategy.outer.state_from_momentum(velocity)

    def after_step(self, step: int, *, is_due: bool, is_last: bool) -> None:
        """The training ends with the plain mean, unless an exchange is due that no replica would train beside."""
        behind = self._strategy.landing.behind
        if self._sent and (step == self._arrival or is_last):
            self._apply(outer_step=True)
        if is_due or is_last:
            self._sent, self._arrival = self._weights(), step + behind
            if is_last or not behind:
                self._apply(outer_step=is_due and not behind)
        if is_last:
            _assign(self._replicas, self._shared)

    def _apply(self, *, outer_step: bool) -> None:
        before, outer, agents = self._shared, self._strategy.outer, len(self._replicas)
        change = self._average([before - sent for sent in self._sent])
        if outer_step:
            change, self._outer_state = update_for(agents, outer, change, self._outer_state, self._replicas[0])
        self._shared = before - change
        for parameters, own, sent in zip(self._replicas, self._weights(), self._sent, strict=True):
            _assign([parameters], self._strategy.landing.apply(own, sent, before, self._shared))
        self._sent = []

    def _weights(self) -> list[Tensor]:
        return [parameters_to_vector(parameters).detach() for parameters in self._replicas]


class _CodedMean:
    """Encodes the tensor of each agent, and then their mean, as an all-reduce with this codec does."""

    def __init__(self, codec: Codec, like: Tensor, agents: int) -> None:
        self._codec, self._info = codec, TensorInfo.of(like)
        self._states = [codec.init(self._info) for _ in range(agents + 1)]

    def __call__(self, tensors: Sequence[Tensor]) -> Tensor:
        return self._code(torch.stack([self._code(x, rank) for rank, x in enumerate(tensors)]).mean(0), -1)

    def _code(self, x: Tensor, index: int) -> Tensor:
        payload, state = self._codec.encode(x, self._info, self._states[index])
        decoded, self._states[index] = self._codec.decode(payload, self._info, state)
        return decoded


class _TinyGPT(nn.Module):
    """Blocks with PyTorch's initial weights, and an output layer of its own."""

    def __init__(self, vocabulary: int, context: int, blocks: int, width: int = 48) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(vocabulary, width), nn.Parameter(0.1 * torch.randn(context, width))
        hidden = (Block(width, 2) for _ in range(blocks))
        self.layers = nn.Sequential(*hidden, nn.LayerNorm(width), nn.Linear(width, vocabulary))

    def forward(self, tokens: Tensor) -> Tensor:
        scores: Tensor = self.layers(0.3 * self.tokens(tokens) + self.positions)
        return scores


def gpt(data: Path | None, blocks: int = 2) -> tuple[nn.Module, Split, Split]:
    found, context = shakespeare.load(data), 16
    train, test = (shakespeare.windows(x.flatten(), context) for x, _ in (found.train, found.test))
    return _TinyGPT(found.model_arguments["vocabulary"], context, blocks), train, (test[0][::2], test[1][::2])


def _cnn(data: Path | None) -> tuple[nn.Module, Split, Split]:
    workload = workloads.get("fashion-mnist")
    found = workload.load(workload.find(data))
    layers = (nn.Conv2d(1, 16, 4, 2, 1), nn.ReLU(), nn.Conv2d(16, 32, 4, 2, 1), nn.ReLU(), nn.Flatten())
    return nn.Sequential(*layers, nn.Linear(32 * 7 * 7, 10)), found.train, found.test


class _Classifier(nn.Module):
    """A pretrained BERT with frozen embeddings, and a new linear layer on the mean of its outputs."""

    def __init__(self, classes: int) -> None:
        from transformers import BertModel  # noqa: PLC0415

        super().__init__()
        self.bert = BertModel.from_pretrained(_BERT, add_pooling_layer=False)  # (in eval mode: no dropout)
        self.bert.embeddings.requires_grad_(False)
        self.head = nn.Linear(self.bert.config.hidden_size, classes)

    def forward(self, tokens: Tensor) -> Tensor:
        mask = tokens > 0
        outputs = self.bert(tokens, attention_mask=mask).last_hidden_state
        scores: Tensor = self.head((outputs * mask[..., None]).sum(1) / mask.sum(1, keepdim=True))
        return scores


def _bert(data: Path | None) -> tuple[nn.Module, Split, Split]:
    from transformers import BertTokenizer  # noqa: PLC0415

    if data is None or not (data / "banking77").is_dir():
        raise DataError("the fine-tuning needs banking77/train.csv and test.csv in the folder that --data names")
    tokenizer, splits, classes = BertTokenizer.from_pretrained(_BERT), [], dict[str, int]()
    for name in ("train", "test"):
        with (data / "banking77" / f"{name}.csv").open(encoding="utf-8", newline="") as file:
            texts, labels = zip(*list(csv.reader(file))[1:], strict=True)
        tokens = tokenizer(list(texts), padding="max_length", truncation=True, max_length=16, return_tensors="pt")
        splits.append((tokens["input_ids"], torch.tensor([classes.setdefault(one, len(classes)) for one in labels])))
    return _Classifier(len(classes)), splits[0], splits[1]


def bert_with_lora(data: Path | None) -> tuple[nn.Module, Split, Split]:
    """The same BERT, of which only adapters of rank 8 and the new layer are trained."""
    from peft import LoraConfig, inject_adapter_in_model  # noqa: PLC0415

    model, train, test = _bert(data)
    inject_adapter_in_model(LoraConfig(target_modules=["query", "value", "dense"]), model.get_submodule("bert"))
    return model, train, test


TASKS: Final = (
    Task("gpt", "GPT from scratch (60,000 parameters)", gpt, 6e-3, 960),
    Task("cnn", "CNN on fashion-mnist (24,000 parameters)", _cnn, 3e-3, 960),
    Task("bert", "fine-tuning BERT-Tiny on banking77", _bert, 1e-3, 640),
)
