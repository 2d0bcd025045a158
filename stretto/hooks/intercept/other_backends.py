"""Stops Keras at its first step, unless it trains on PyTorch. Such a script may never import torch."""

from __future__ import annotations

import sys
from typing import Any

from ..shared.import_watch import when_imported


def install() -> None:
    for package in ("keras", "tf_keras"):
        when_imported(package, _refuse_training)


def _refuse_training(keras: Any) -> None:
    if not hasattr(keras, "backend") or (backend := keras.backend.backend()) == "torch":
        return

    def refuse(*_: object, **__: object) -> None:
        sys.exit(
            f"stretto: the script trains with Keras on {backend}, so each machine would train alone. Let Keras 3 train "
            "on PyTorch instead, also for tf.keras: stretto join ... -- env KERAS_BACKEND=torch python train.py"
        )

    keras.Model.fit = refuse
    for name in ("apply", "apply_gradients", "stateless_apply"):
        setattr(keras.optimizers.Optimizer, name, refuse)
