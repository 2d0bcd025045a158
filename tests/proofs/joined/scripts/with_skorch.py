"""skorch's defaults: it holds out a fifth of the data, and does not shuffle."""

import tiny
import torch
from skorch import NeuralNetClassifier

net = NeuralNetClassifier(tiny.make_model(), criterion=torch.nn.CrossEntropyLoss, max_epochs=tiny.EPOCHS, batch_size=4)
net.fit(*tiny.make_data(240).tensors)
tiny.show(net.module_.state_dict())
