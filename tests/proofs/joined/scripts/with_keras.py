"""``fit`` on arrays, with the PyTorch backend."""

import keras
import tiny

model = keras.Sequential([keras.layers.Embedding(256, 16), keras.layers.Flatten(), keras.layers.Dense(4, "softmax")])
model.build((None, 2))
model.compile("adam", "sparse_categorical_crossentropy")
tokens, labels = (tensor.numpy() for tensor in tiny.make_data(240).tensors)
model.fit(tokens, labels, batch_size=4, epochs=tiny.EPOCHS, validation_split=0.2, verbose=2)
tiny.show(model.state_dict())
