"""``fit_one_cycle`` with fastai's own loaders and optimizer."""

import random

import tiny
from fastai.basics import CrossEntropyLossFlat, DataLoaders
from fastai.callback.schedule import Learner

random.seed(0)
loaders = DataLoaders.from_dsets(list(tiny.make_data()), list(tiny.make_data(40)), bs=4, num_workers=0)
learner = Learner(loaders, tiny.make_model(), loss_func=CrossEntropyLossFlat())
learner.fit_one_cycle(tiny.EPOCHS)
tiny.show(learner.model.state_dict())
