"""One evaluator measures both loaders after each epoch."""

import tiny
import torch
from ignite.engine import Events, create_supervised_evaluator, create_supervised_trainer
from ignite.metrics import Accuracy
from torch.utils.data import DataLoader

model = tiny.make_model()
train, test = DataLoader(tiny.make_data(), 4, shuffle=True), DataLoader(tiny.make_data(40), 4)
trainer = create_supervised_trainer(model, torch.optim.RMSprop(model.parameters()), torch.nn.CrossEntropyLoss())
evaluator = create_supervised_evaluator(model, {"accuracy": Accuracy()})
trainer.add_event_handler(Events.EPOCH_COMPLETED, lambda: print([evaluator.run(d).metrics for d in (train, test)]))
trainer.run(train, tiny.EPOCHS)
tiny.show(model.state_dict())
