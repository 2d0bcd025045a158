"""What the batches of a divided evaluation may change, and how they show that a script lives."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from support.divided_data import make_data
from torch.utils.data import DataLoader

from stretto.hooks.calls.effects import find_changes
from stretto.hooks.data.lazy_batches import LazyIterator
from stretto.hooks.frameworks.transformers.evaluation import _Evaluation
from stretto.hooks.frameworks.transformers.predictions import Predictor


def _make_trainer(**attributes):
    return SimpleNamespace(model=torch.nn.Linear(2, 2), preprocess_logits_for_metrics=None, **attributes)


def _find_changes(trainer, batch):
    predictor = Predictor(trainer)
    before = predictor.read_state()
    batch()
    return find_changes(before, predictor.read_state())


def _add(items, index):
    items[index] += 1


_STATES = {
    "list": (lambda: [0] * 1000, lambda own: _add(own["state"], 999)),
    "nested lists": (lambda: [[0, 0], [0, 0]], lambda own: _add(own["state"][1], 0)),
    "list of tensors": (lambda: [torch.zeros(1)], lambda own: _add(own["state"], 0)),
    "tensor": (lambda: torch.zeros(1), lambda own: _add(own, "state")),
    "NumPy sum": (lambda: np.float64(0), lambda own: _add(own, "state")),
    "beside a long list": (
        lambda: SimpleNamespace(rows=[0] * 10_000, hits=[0]),
        lambda own: _add(own["state"].hits, 0),
    ),
    "new": (lambda: None, lambda own: own.update(seen=[1])),
}


@pytest.mark.parametrize("is_on_model", [False, True])
@pytest.mark.parametrize("kind", _STATES)
def test_a_batch_that_collects_anything_on_the_trainer_or_on_a_stock_model_is_noticed(kind, is_on_model):
    make, change = _STATES[kind]
    trainer = _make_trainer()
    owner = trainer.model if is_on_model else trainer
    owner.state = make()
    assert len(_find_changes(trainer, lambda: change(vars(owner)))) == 1


def test_flags_and_the_caches_of_a_stock_model_are_no_change():
    trainer = _make_trainer(rows=[{"x": np.zeros(3)}, (torch.zeros(1), 1.5)])

    def batch():
        trainer.model(torch.ones(2))
        trainer.model.rope_deltas = torch.zeros(1)
        trainer.model._cache = [1]
        trainer.has_warned = True

    assert not _find_changes(trainer, batch)


def test_each_batch_of_a_turn_is_a_sign_of_life(monkeypatch):
    data = make_data()
    loader = DataLoader(range(3))
    batches = LazyIterator(iter(loader), 0, lambda _: False, lambda: 1, lambda x: x).list_rest()
    evaluation = _Evaluation(SimpleNamespace(data=data), _make_trainer(), loader, SimpleNamespace(batches=batches))
    counts = []

    def step(*_):
        counts.append(data.progress.batches)
        return None, None, None

    def take_turn(_, compute):
        evaluation._known = {number: compute(number) for number in range(3)}

    monkeypatch.setattr(evaluation, "_take_turn", take_turn)
    evaluation.predict(step, None, batches[0])
    assert counts == [0, 1, 2]
