"""Keras is stopped at its first step unless it trains on PyTorch."""

from types import SimpleNamespace

import pytest

from stretto.hooks.intercept.other_backends import _refuse_training


def import_keras(backend):
    keras = SimpleNamespace(
        backend=SimpleNamespace(backend=lambda: backend),
        Model=SimpleNamespace(fit=lambda: "trained"),
        optimizers=SimpleNamespace(Optimizer=SimpleNamespace()),
    )
    _refuse_training(keras)
    return keras


def test_only_pytorch_may_train():
    assert import_keras("torch").Model.fit() == "trained"
    keras = import_keras("tensorflow")
    for train in (keras.Model.fit, keras.optimizers.Optimizer.apply_gradients):
        with pytest.raises(SystemExit, match="KERAS_BACKEND=torch"):
            train()
