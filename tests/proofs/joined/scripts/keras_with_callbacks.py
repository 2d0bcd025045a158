"""``fit`` with callbacks that decide by the loss. Arguments: the machine, and words for variants."""

import json
import os
import signal
import sys
import time
from pathlib import Path

import keras
import numpy as np

machine, *variants = sys.argv[1:]
keras.utils.set_random_seed(1)
x = np.random.default_rng(0).normal(size=(330, 12)).astype("float32")
y = x[:, :3].argmax(1)
net = keras.Sequential([keras.Input((12,)), keras.layers.Dense(24, "relu"), keras.layers.Dense(3, "softmax")])
net.compile(keras.optimizers.Nadam(0.01, global_clipnorm=0.5), "sparse_categorical_crossentropy", metrics=["accuracy"])
sizes = []
net.register_forward_pre_hook(lambda _, inputs: sizes.append(len(inputs[0]) * net.training))


def die_once(epoch, logs):
    """The others slow down until the machine is back."""
    if "killed" in variants and machine == "1" and epoch == 2:
        if not os.path.isdir("died"):
            os.mkdir("died")
            os.kill(os.getpid(), signal.SIGKILL)
        os.makedirs("back", exist_ok=True)


def slow_down(batch, logs):
    if os.path.isdir("died") and machine != "1":
        time.sleep(0.1 if os.path.isdir("back") else 1.5)


monitor = "val_loss" if variants else "loss"
callbacks = [
    keras.callbacks.ReduceLROnPlateau(monitor, factor=0.7, patience=1, min_delta=0.1),
    keras.callbacks.EarlyStopping(monitor, patience=4, min_delta=0.1),
    keras.callbacks.ModelCheckpoint("best.keras", save_best_only=True),
    keras.callbacks.LambdaCallback(on_epoch_begin=die_once, on_train_batch_begin=slow_down),
]
data = x, y
if "tf.data" in variants:
    import tensorflow as tf

    data = (tf.data.Dataset.from_tensor_slices(data).shuffle(330).batch(32),)
history = net.fit(*data, epochs=14, validation_data=(x[:32], y[:32]), callbacks=callbacks, verbose=2).history
weights = [float(value) for weight in net.get_weights() for value in weight.flat]
result = {"steps": int(net.optimizer.iterations), "computed": sum(sizes), "weights": weights, **history}
Path(f"{machine}.json").write_text(json.dumps(result))
