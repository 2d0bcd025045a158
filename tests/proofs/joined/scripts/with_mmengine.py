"""A ``Runner`` that builds its loaders, and converts a schedule from epochs to steps."""

import tiny
from mmengine.evaluator import BaseMetric
from mmengine.model import BaseModel
from mmengine.runner import Runner
from torch.nn.functional import cross_entropy


class Model(BaseModel):
    def __init__(self):
        super().__init__()
        self.layers = tiny.make_model()

    def forward(self, tokens, labels, mode):
        scores = self.layers(tokens)
        return {"loss": cross_entropy(scores, labels)} if mode == "loss" else (scores.argmax(1) == labels).tolist()


class Accuracy(BaseMetric):
    def process(self, batch, hits):
        self.results += hits

    def compute_metrics(self, hits):
        return {"accuracy": sum(hits) / len(hits)}


def loader(data, shuffle):
    sampler = {"type": "DefaultSampler", "shuffle": shuffle}
    return {"dataset": data, "batch_size": 4, "sampler": sampler, "collate_fn": {"type": "default_collate"}}


runner = Runner(
    Model(),
    "out",
    train_dataloader=loader(tiny.make_data(), shuffle=True),
    train_cfg={"by_epoch": True, "max_epochs": tiny.EPOCHS},
    optim_wrapper={"optimizer": {"type": "SGD", "lr": 0.01, "momentum": 0.9}},
    param_scheduler={"type": "CosineAnnealingLR", "T_max": tiny.EPOCHS, "convert_to_iter_based": True},
    val_dataloader=loader(tiny.make_data(40), shuffle=False),
    val_cfg={},
    val_evaluator={"type": Accuracy},
)
tiny.show(runner.train().state_dict())
