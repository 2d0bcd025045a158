"""DP-SGD. Opacus replaces the loader by one that draws each sample with a probability of 1 / len(loader)."""

import tiny
import torch
from opacus import PrivacyEngine
from torch.utils.data import DataLoader

model, engine = tiny.make_model(), PrivacyEngine(accountant="rdp")
model, optimizer, loader = engine.make_private(
    module=model,
    optimizer=torch.optim.SGD(model.parameters(), 0.1),
    data_loader=DataLoader(tiny.make_data(), 8, shuffle=True),
    noise_multiplier=1.0,
    max_grad_norm=1.0,
)
for _ in range(tiny.EPOCHS):
    for tokens, labels in loader:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(tokens), labels).backward()
        optimizer.step()
print("epsilon", engine.get_epsilon(1e-5), "for", engine.accountant.history, "at a rate of", loader.sample_rate)
tiny.show(model.state_dict())
