"""The description of a workload: its data, its models, and settings with which they train quickly.

A workload is one file that ends with a :class:`Workload`; ``__init__.py`` lists it. It provides:

data
    ``find(path)`` returns where the data are. ``path`` is the file or folder of ``stretto train WORKLOAD --data PATH``,
    or of ``$STRETTO_DATA``, which is a folder with a subfolder for each published data set. None means the default
    data: ``download.locate(SOURCE, None)`` returns their folder and downloads them if needed. ``find`` is quick.

    ``load(found)`` reads them and returns :class:`Data`. The command calls it once before it starts the agents, so the
    user gets one line for a wrong file: raise ``DataError("FILE, line N: cause; what to do")``. ``readers`` has the
    code that reads files. With ``roles``, ``load`` and ``predict`` also take ``choices``, and the metadata have what
    the reader has chosen, so that predictions and resumed runs read their files alike.
model
    ``models`` by name, created with ``Data.model_arguments``. A model maps the inputs of a batch to anything that
    ``loss`` and ``is_correct`` take. ``loss`` is a mean over the samples of the batch; a mean over their tokens would
    make the result depend on which samples an agent has.
metric
    ``is_correct`` gives the accuracy, which ``--target`` refers to. Targets of :data:`IGNORED` do not count: use it to
    pad sequences. Other metrics, such as F1, follow from sums over the test data: ``sums(output, targets)`` returns
    those of a batch, always ``number_of_sums``, and ``metrics(sums)`` the metrics by name, from the sums of all agents.
    If the metadata name ``types``, as of entities, ``_sums_by_type`` returns these sums for each type. The last sum is
    then the number of true cases.
predictions
    ``predict(model, path, metadata)`` yields one row for each sample in a file, in their order: first the columns of
    the file, then ``prediction``. ``metadata`` is that of the training data, with what the model does not know, such as
    the names of the classes. ``stretto predict`` writes the rows as CSV or JSON Lines.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from torch import Tensor, nn
from torch.optim import Adam, Optimizer

from stretto.errors import UnknownName, UsageError
from stretto.workloads.readers.choices import Choices
from stretto.workloads.result import Baseline
from stretto.workloads.sequences import Sequences

type Split = tuple[Tensor, Tensor]
"""The inputs of a model and its targets.

* Images: float32 in [0, 1], ``[samples, 1, side, side]``; the targets are labels, int64 ``[samples]``.
* Text: int64, ``[samples, context]``; the targets are the following characters, of the same shape.
* Ratings: pairs of a user and an item, int64 ``[samples, 2]``; the targets are ratings, float32 ``[samples]``.
* Samples of different lengths: their indices in :attr:`Data.inputs` and :attr:`Data.targets`, int64 ``[samples]``.
"""

IGNORED: Final = -100
"""A target that does not count in the accuracy, nor in PyTorch's losses."""

type Row = Mapping[str, Any]
"""A row of predictions: values of JSON by the name of their column."""


@dataclass(frozen=True, slots=True)
class Data:
    """Training data and test data.

    Attributes:
        model_arguments: arguments of the model that depend on the data, as values of JSON.
        floor: the lowest possible RMSE on the test data, if it is known.
        metadata: what predictions need beside the model, as values of JSON: names of the classes, the vocabulary, ...
        weights: initial weights by the name of their parameter, for those that are pretrained.
        development: data that choose the best epoch.
        inputs, targets: those of all splits, if they differ in length. The splits then have their indices.
        baseline: fits the strongest simple method to the training data, and tests it.
    """

    train: Split
    test: Split
    model_arguments: Mapping[str, Any] = field(default_factory=dict)
    floor: float | None = None
    metadata: Mapping[str, Any] = field(default_factory=dict)
    weights: Mapping[str, Tensor] = field(default_factory=dict)
    development: Split | None = None
    inputs: Sequences | None = None
    targets: Sequences | None = None
    baseline: Callable[[], Baseline] | None = None

    def batch(self, x: Tensor, y: Tensor, length: int = 1) -> Split:
        """Returns the inputs and targets of some samples of a split, padded to the longest of them or to ``length``."""
        inputs = x if self.inputs is None else self.inputs.padded(x, length)
        return inputs, y if self.targets is None else self.targets.padded(y, length)

    def training_set(self) -> Split | PaddedSamples:
        """Returns the dataset that the agents shard."""
        if self.inputs is None:
            return self.train
        return PaddedSamples(self, self.inputs.longest(int(self.train[0].max()) + 1))


@dataclass(frozen=True, slots=True)
class PaddedSamples:
    """Training samples of different lengths, as a dataset. A batch is padded to its longest sample.

    A single sample is padded to ``length``, that of the longest one in the training files. Checkpoints describe the
    first sample in that form, to notice other data.
    """

    data: Data
    length: int

    def __len__(self) -> int:
        return len(self.data.train[0])

    def __getitem__(self, index: int) -> Split:
        return self.__getitems__([index], self.length)[0]

    def __getitems__(self, indices: list[int], length: int = 1) -> list[Split]:
        x, y = self.data.train
        return list(zip(*self.data.batch(x[indices], y[indices], length), strict=True))


def most_likely_class(scores: Tensor, targets: Tensor) -> Tensor:
    """Returns where the class with the highest score is the target."""
    return scores.argmax(-1) == targets


def no_sums(output: Any, targets: Tensor) -> Sequence[float]:
    return ()


def no_metrics(sums: Sequence[float]) -> Mapping[str, float]:
    return {}


@dataclass(frozen=True, slots=True)
class Examples:
    """Files of one's own, for the help of a workload.

    Attributes:
        new: a path with samples that :attr:`Workload.predict` takes.
        data: a path for ``--data``; empty if the workload takes none.
        content: what is in it.
    """

    new: str
    data: str = ""
    content: str = ""


_SETTINGS: Final = ("lr", "batch_size", "epochs", "fewest_steps", "decays")
"""The attributes of a workload that a run keeps when it is resumed, although they have other values by then."""


@dataclass(frozen=True, slots=True)
class Workload:
    """A small training task.

    Attributes:
        find: returns the file or folder of the data, or None if the package contains or generates them. Its argument is
            what the user named, or None for the default data.
        load: reads the data from the result of ``find``.
        models: functions that create a model, by name. They take the ``model_arguments`` of the data, and draw the
            weights from torch's global generator. A model returns scores of the classes in its last dimension, or what
            :attr:`loss` and :attr:`is_correct` expect.
        default_model: name of the model that is trained by default.
        loss: mean loss over the samples of a batch, from the output of the model and the targets.
        lr: learning rate.
        batch_size: samples of all agents together in a step.
        epochs: their default number.
        fewest_steps: few samples get more epochs by default, so that the training has this many steps.
        examples: files that users can name.
        predict: yields predictions for a file, from the model, the file and the ``metadata`` of the training data.
        optimizer_class: creates the optimizer from parameters and learning rate.
        is_correct: which outputs are correct: a bool tensor of the shape of the targets.
        sums: ``number_of_sums`` sums over a batch of test data, from the output of the model and the targets.
        metrics: further metrics by name, from these sums over all test data.
        shuffle: train in a random order; otherwise in the order of the data.
        decays: the learning rate rises at first, and then falls to zero by the last epoch. Without a fixed number of
            epochs it is constant.
        greatest_norm: gradients with a greater norm are scaled down to it.
        reports_rmse: the loss is a mean squared error, and the result includes its root.
        can_generate: the workload needs no files: it generates its data, or the package contains them.
        supports_sparse: the models accept ``sparse=True``, for strategies that support sparse gradients.
        pretrained: returns the workload for a pretrained model that is none of :attr:`models`, by name or path.
        page: returns an HTML page about the trained model and the test data.
        former: the :attr:`settings` of runs that do not name theirs, since an earlier version has saved them; only
            those that have changed.
        variants: the attributes that have other values for some :attr:`models`, by the name of the model.
        roles: what the user can name with ``--use``, such as the column ``label`` or the file ``test``.
    """

    name: str
    about: str
    find: Callable[[Path | None], Path | None]
    load: Callable[[Path | None], Data]
    models: Mapping[str, Callable[..., nn.Module]]
    default_model: str
    loss: Callable[[Any, Tensor], Tensor]
    lr: float
    batch_size: int
    epochs: int
    examples: Examples
    predict: Callable[[nn.Module, Path, Mapping[str, Any]], Iterator[Row]] | None = None
    optimizer_class: Callable[..., Optimizer] = Adam
    is_correct: Callable[[Any, Tensor], Tensor] = most_likely_class
    sums: Callable[[Any, Tensor], Sequence[float]] = no_sums
    number_of_sums: int = 0
    metrics: Callable[[Sequence[float]], Mapping[str, float]] = no_metrics
    fewest_steps: int = 0
    shuffle: bool = True
    decays: bool = False
    greatest_norm: float | None = None
    reports_rmse: bool = False
    can_generate: bool = False
    supports_sparse: bool = False
    pretrained: Callable[[str], Workload] | None = None
    page: Callable[[nn.Module, Data], str] | None = None
    former: Mapping[str, Any] = field(default_factory=dict)
    variants: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    roles: tuple[str, ...] = ()
    _sums_by_type: Callable[[Any, Tensor], Sequence[Sequence[float]]] | None = None

    @property
    def settings(self) -> dict[str, Any]:
        """The settings that checkpoints name, so that a run is resumed with them."""
        return {name: getattr(self, name) for name in _SETTINGS}

    @property
    def takes_data(self) -> bool:
        """Whether the workload reads files that the user names."""
        return bool(self.examples.data)

    def with_model(self, name: str) -> Workload:
        """Returns the workload that trains the model ``name``: this one, unless that is a variant or pretrained.

        Raises:
            UnknownName: there is no such model.
        """
        if name in self.variants:
            return replace(
                self, **self.variants[name], models={name: self.models[name]}, default_model=name, variants={}
            )
        if name in self.models:
            return self
        if self.pretrained is None:
            raise UnknownName(f"model of {self.name}", name, self.models)
        return self.pretrained(name)

    def using(self, choices: Choices) -> Workload:
        """Returns the workload that reads its files with these choices.

        Raises:
            UsageError: the user has named something for a role that the workload lacks.
        """
        for role, name in choices.named.items():
            if role not in self.roles:
                known = f"its roles are {', '.join(self.roles)}" if self.roles else "it has no files or columns to name"
                raise UsageError(f"--use {role}={name}: {self.name} has no role {role!r}; {known}")
        if not self.roles:
            return self
        load, predict = (_with_choices(read, choices) for read in (self.load, self.predict))
        return replace(self, load=load, predict=predict)

    def model(self, name: str, **arguments: Any) -> nn.Module:
        """Returns a new model. ``arguments``: the ``model_arguments`` of the data.

        Raises:
            UnknownName: the workload has no such model.
        """
        return self.with_model(name).models[name](**arguments)

    def epochs_for(self, samples: int) -> int:
        """Returns the default number of epochs for ``samples`` training samples."""
        return max(self.epochs, math.ceil(self.fewest_steps / math.ceil(samples / self.batch_size)))

    def batch_size_for(self, agents: int) -> int:
        """Returns the batch size of each of several agents, at least 1."""
        return max(1, self.batch_size // agents)

    def optimizer(self, model: nn.Module) -> Optimizer:
        return self.optimizer_class(model.parameters(), lr=self.lr)


def _with_choices(read: Any, choices: Choices) -> Any:
    return partial(read, choices=choices)
