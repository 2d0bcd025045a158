"""A cached dataset with random transforms, which a thread reads. Each image has a class of its own."""

import tiny
import torch
from monai import data, engines, handlers, networks, transforms, utils

utils.set_determinism(0)
rows = [{"image": torch.rand(1, 8, 8), "label": index} for index in range(tiny.SAMPLES)]
augment = transforms.Compose([transforms.RandFlipd("image", 0.5), transforms.RandGaussianNoised("image", 0.5)])
loader = data.ThreadDataLoader(data.CacheDataset(rows, augment), batch_size=4, shuffle=True)
model = networks.nets.Classifier((1, 8, 8), tiny.SAMPLES, (4, 4), (2, 1))
loss, optimizer = torch.nn.CrossEntropyLoss(), torch.optim.Adam(model.parameters())
evaluator = engines.SupervisedEvaluator("cpu", data.DataLoader(data.Dataset(rows[:40]), batch_size=4), model)
validation = handlers.ValidationHandler(1, evaluator)
engines.SupervisedTrainer("cpu", tiny.EPOCHS, loader, model, optimizer, loss, train_handlers=[validation]).run()
tiny.show(model.state_dict())
