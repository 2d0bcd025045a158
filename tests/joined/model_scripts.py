"""Trainings whose model is more than a plain optimizer's tensors. They are started like those of joined_scripts.py."""

import ast
import copy
import os
import sys

import joined_scripts
import torch
from joined_scripts import fork_ranks, join_ranks, loss_of, make_model, save
from support import edited_scripts
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler


def step(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def batches(count):
    """Return a loader with this number of batches for each of two machines."""
    return DataLoader(range(2 * count), shuffle=True)


def with_followers(ranks=None):
    """It has batch norm, a moving average, a frozen codebook, a queue, a constant, and weights in its optimizer."""
    model = nn.Sequential(nn.BatchNorm1d(8), make_model())
    model.codes = nn.Parameter(torch.zeros(4), requires_grad=False)
    model.register_buffer("queue", torch.zeros(4))
    model.register_buffer("constant", torch.tensor(float(MACHINE)))
    average, wrapped, loader = copy.deepcopy(model[1]), model, batches(10)
    if ranks:
        fork_ranks(size := ranks[MACHINE])
        wrapped = nn.parallel.DistributedDataParallel(model) if size > 1 else model
        loader = DataLoader(range(40), 2 // size, sampler=DistributedSampler(range(40)))
    optimizer = torch.optim.ASGD(model.parameters(), t0=0)
    for _ in loader:
        model.codes += 1 + MACHINE
        model.queue = model.queue + 1 + MACHINE
        step(optimizer, loss_of(wrapped))
        for mean, p in zip(average.parameters(), model[1].parameters(), strict=True):
            mean.data.lerp_(p.data, 0.1)
    constant, model.constant = model.constant, None
    kept = {"ax": optimizer.state[model[0].bias]["ax"]}
    save(weights=nn.ModuleList([model, average]).state_dict() | kept, constant=constant)
    return join_ranks() if ranks else None


def averaging_from_other_weights():
    model = make_model()
    model[2].bias.data += 100 * MACHINE
    average, optimizer = copy.deepcopy(model), torch.optim.Adam(model.parameters())
    for _ in batches(24):
        step(optimizer, loss_of(model))
        for mean, p in zip(average.parameters(), model.parameters(), strict=True):
            mean.data.lerp_(p.data, 0.01)
    save(weights=average.state_dict())


def ending(how):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for number, _ in enumerate(batches(8)):
        step(optimizer, loss_of(model))
        if number == 5:
            best = copy.deepcopy(model.state_dict())
    if how == "abruptly":
        os._exit(0)
    model.load_state_dict(best)


def irregular(kind, has_loader):
    """Makes 12 iterations."""
    model, other = make_model(), make_model()
    optimizer, second = (torch.optim.SGD(one.parameters(), 0.1) for one in (model, other))
    for p in model.parameters() if kind == "in backward" else ():
        p.register_post_accumulate_grad_hook(lambda _: optimizer.step() or optimizer.zero_grad())
    skipped = {"skips first": range(1 + MACHINE), "skips last": [10 + MACHINE], "in backward": range(12)}.get(kind, ())
    for number, _ in enumerate(batches(12) if has_loader else range(12)):
        loss_of(model).backward()
        if number not in skipped:
            optimizer.step()
        optimizer.zero_grad()
        if kind == "critic" and number % 5 == 0:
            step(second, loss_of(other))
    save(weights=nn.ModuleList([model, other]).state_dict())


def with_passes_without_a_step(ranks):
    """These of two ranks make a backward pass without a step. If both do, that is one of the 12 iterations."""
    rank, model = fork_ranks(2), make_model()
    wrapped, optimizer = nn.parallel.DistributedDataParallel(model), torch.optim.SGD(model.parameters(), 0.1)
    for number in range(13 - len(ranks)):
        step(optimizer, loss_of(wrapped))
        if number == 5 and rank in ranks:
            torch.ones((), requires_grad=True).backward()
    save(weights=model.state_dict())
    join_ranks()


def with_clamped_critic():
    """Only the machine with 21 batches trains its generator with the last one."""
    generator, critic, loader = make_model(), make_model(), DataLoader(range(43), shuffle=True)
    first, second = torch.optim.RMSprop(critic.parameters(), 1e-3), torch.optim.Adam(generator.parameters())
    for _ in range(2):
        for number, _ in enumerate(loader):
            step(first, loss_of(critic))
            for p in critic.parameters():
                p.data.clamp_(-0.1, 0.1)
            if number % 5 == 0:
                step(second, loss_of(generator))
    save(weights=nn.ModuleList([generator, critic]).state_dict())


def pruning(dtype):
    """Prunes after the first epoch, and goes on with a new optimizer."""
    model, loader = make_model().to(getattr(torch, dtype)), batches(40)
    weight = model[0].weight
    for epoch in range(2):
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        if epoch:
            weight.data.tril_()
            weight.register_hook(torch.tril)
        for _ in loader:
            step(optimizer, loss_of(lambda x: model(x.to(weight.dtype))))
    save(weights=model.state_dict())


def looking_ahead():
    """Each machine moves its own half of the weights."""
    weights, slow = nn.Parameter(torch.zeros(2, 32)), torch.zeros(2, 32)
    optimizer = torch.optim.SGD([weights], 1.0)
    for number in range(1, 49):
        step(optimizer, -weights[MACHINE].sum() - weights.sum())
        if number % 5 == 0:
            weights.data.copy_(slow.lerp_(weights.data, 0.5))
    save(weights=weights.detach())


def randomly_edited(seed, size):
    model, script, seen = edited_scripts.Model(), edited_scripts.draw_script(seed, size), {}
    optimizer = torch.optim.SGD(model.parameters(), edited_scripts.RATE)
    for number in range(1, edited_scripts.STEPS + 1):
        step(optimizer, model(number, MACHINE))
        action = script.get(number, edited_scripts.Action(look="save" if number == edited_scripts.STEPS else ""))
        seen[number] = model.act(action, number, MACHINE, model.flat)
        if action.freezes is not None:
            model.weights[action.freezes].requires_grad_(False)
    save(seen={number: weights for number, weights in seen.items() if weights is not None})


def by_hand():
    model = make_model()
    for _ in range(60):
        model.zero_grad()
        loss_of(model).backward()
        for p in model.parameters():
            p.data -= 0.01 * p.grad
    save()


def fitting_inputs(with_optimizer=True):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(6):
        x = torch.randn(4, 8, requires_grad=True)
        if with_optimizer:
            step(torch.optim.SGD([x], 0.1), model(x).square().mean())
        for _ in range(0 if with_optimizer else 60):
            model(x).square().mean().backward()
            x.data -= 1e-3 * x.grad
        step(optimizer, model(x).square().mean())
    save()


if __name__ == "__main__":
    from stretto.hooks.install import install

    install()  # (a fork runs no sitecustomize)
    MACHINE = joined_scripts.MACHINE = int(sys.argv[2])
    options = dict(option.split("=") for option in sys.argv[3:])
    globals()[sys.argv[1]](**{name: ast.literal_eval(value) for name, value in options.items()})
