"""The optimizer state survives the way to parameter servers and back, and models on servers can be saved."""

from __future__ import annotations

from io import BytesIO

import pytest
import torch
from torch import nn

from stretto.parameter_server.optimizers import DENSE_OPTIMIZERS
from stretto.parameter_server.training.gradients import ServerGradients
from stretto.parameter_server.training.handover import join_state, read_optimizer_state
from stretto.training.buckets.bucket import BucketOptions
from stretto.training.buckets.memory import BucketMemory, private_memory


@pytest.mark.parametrize("kind", DENSE_OPTIMIZERS)
def test_the_optimizer_state_of_a_scalar_parameter_is_kept(kind: str) -> None:
    model = nn.ParameterList(
        [nn.Parameter(torch.tensor(1.0)), nn.Parameter(torch.ones(3)), nn.Parameter(torch.ones(2, 2))]
    )
    more = {"momentum": 0.9} if kind == "SGD" else {}
    optimizer = getattr(torch.optim, kind)(model.parameters(), lr=0.01, **more)
    for _ in range(3):
        optimizer.zero_grad()
        sum(p.square().sum() for p in model).backward()
        optimizer.step()
    before = {p: {key: x.clone() for key, x in optimizer.state[p].items()} for p in model}
    (bucket,) = ServerGradients([model], optimizer, BucketOptions(private_memory), private_memory).buckets
    whole = bucket.values.numel()
    cuts = [(0, 2), (2, 5), (5, whole)]
    remember = read_optimizer_state(optimizer)
    remembered = [(bucket, start, stop, remember(bucket, start, stop)) for start, stop in cuts]
    optimizer.state.clear()
    join_state(iter(remembered), optimizer)
    for p in model:
        assert before[p].keys() == optimizer.state[p].keys()
        assert all(torch.equal(x, optimizer.state[p][key]) for key, x in before[p].items())


def test_saving_a_model_does_not_save_the_whole_shared_memory() -> None:
    model = nn.Linear(2, 1)
    before, file = {name: x.clone() for name, x in model.state_dict().items()}, BytesIO()
    pushed = ServerGradients(
        [model],
        torch.optim.SGD(model.parameters()),
        BucketOptions(BucketMemory([model], private_memory).allocate),
        private_memory,
    )
    pushed.attach()
    torch.save(model.state_dict(), file)
    assert file.tell() < 10_000
    file.seek(0)
    after = torch.load(file)
    assert all(torch.equal(x, after[name]) for name, x in before.items())
