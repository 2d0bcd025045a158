"""Graph classification, with the accuracy on both loaders after each epoch."""

import tiny
import torch
from torch_geometric.data import Data
from torch_geometric.loader import DataLoader
from torch_geometric.nn import GCNConv, global_mean_pool


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.convolve = torch.nn.Embedding(256, 8), GCNConv(8, 4)

    def forward(self, graphs):
        return global_mean_pool(self.convolve(self.embed(graphs.x), graphs.edge_index), graphs.batch)


@torch.no_grad()
def accuracy(loader):
    model.eval()
    return sum((model(b).argmax(1) == b.y).sum() for b in loader) / len(loader.dataset)


graphs = [Data(x, torch.tensor([[0, 1], [1, 0]]), y=y) for x, y in tiny.make_data()]
train, test = DataLoader(graphs, 4, shuffle=True), DataLoader(graphs[:40], 4)
model = Model()
optimizer = torch.optim.Adam(model.parameters(), 0.01)
for _ in range(tiny.EPOCHS):
    model.train()
    for batch in train:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(batch), batch.y).backward()
        optimizer.step()
    print(accuracy(train), accuracy(test))
tiny.show(model.state_dict())
