"""For ``stretto run --agents 2``: agent 1 is killed, is restarted and rejoins. The run fails unless both end alike."""

import os
import signal
import time

import torch

import stretto

agent, model = stretto.join(), torch.nn.Linear(4, 1)
model, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01))
for (x,) in agent.shard(torch.utils.data.TensorDataset(torch.ones(64, 4)), batch_size=4, epochs=60):
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if agent.label == 1 and agent.steps == 5:
        os.kill(os.getpid(), signal.SIGKILL)
    if agent.size == 1:
        time.sleep(0.1)  # (so that the training lasts until the other agent is back)
digests = agent.gather(agent.digest())
assert len(digests) == 2 and digests[0] == digests[1], digests
