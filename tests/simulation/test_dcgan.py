"""A generator's graph outlives the backward pass of the discriminator, in which buffers are averaged."""

import torch
from script_runs import ScriptRun
from torch import nn


def test_a_generator_with_batch_norm_gets_the_mean_of_the_gradients_of_one_process() -> None:
    def create():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh()), nn.Linear(8, 1)

    def iterate(generator, discriminator, rank):
        fake = generator(torch.randn(8, 4, generator=torch.Generator().manual_seed(rank)))
        discriminator(fake.detach()).mean().backward()
        discriminator(fake).square().mean().backward()
        return torch.cat([generator[0].weight.grad.view(-1), generator[1].running_mean])

    expected, found = sum(iterate(*create(), rank) for rank in (0, 1)) / 2, []

    def script(own):
        models = create()
        own.agent.prepare(*models)
        found.append(iterate(*models, own.agent.rank))

    ScriptRun(script, "allreduce", agents=2).run()
    torch.testing.assert_close(found, [expected] * 2)
