"""Trainings for one machine, for tests of ``stretto join``: ``joined_scripts.py NAME MACHINE [KEY=VALUE]``.

Each saves what the test looks at as ``MACHINE.pt`` in the working folder.
"""

import ast
import copy
import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset


def save(**values):
    if not dist.is_initialized() or dist.get_rank() == 0:
        torch.save(values, f"{MACHINE}.pt")


def once(name):
    """Return True the first time that any start of this machine's command asks."""
    mark = Path(f"{name}-{MACHINE}")
    return not mark.exists() and mark.touch() is None


def fork_ranks(count):
    """Continue in this number of processes, which form a world. Return the rank."""
    store, rank = f"file://{Path.cwd()}/store-{os.getpid()}", 0
    for other in range(1, count):
        if os.fork() == 0:
            rank = other
            break
    dist.init_process_group("gloo", store, rank=rank, world_size=count)
    return rank


def join_ranks():
    dist.barrier()
    if dist.get_rank():
        os._exit(0)
    for _ in range(1, dist.get_world_size()):
        os.wait()


class Tally(nn.Module):
    """With SGD and a learning rate of 1, each weight counts how often its sample was trained."""

    def __init__(self, samples, dtype=torch.float32):
        super().__init__()
        self.counts = nn.Parameter(torch.zeros(samples, dtype=dtype))

    def forward(self, indices):
        return -self.counts[indices].sum()


def tally(samples=96, epochs=2, batch=4, accumulate=1, ranks=None, stop=None):
    size = ranks[MACHINE] if ranks else 1
    if ranks:
        fork_ranks(size)
    model, data = Tally(samples), TensorDataset(torch.arange(samples))
    optimizer = torch.optim.SGD(model.parameters(), lr=float(size))
    sampler = DistributedSampler(data) if ranks else None
    loader = DataLoader(data, batch // size, shuffle=not ranks, sampler=sampler)
    wrapped, steps = nn.parallel.DistributedDataParallel(model) if ranks else model, 0
    for epoch in range(epochs):
        if sampler is not None:
            sampler.set_epoch(epoch)
        for index, (indices,) in enumerate(loader):
            wrapped(indices).backward()
            if (index + 1) % accumulate == 0:
                optimizer.step()
                optimizer.zero_grad()
                steps += 1
            if stop is not None and steps == stop[MACHINE]:
                return save(counts=model.counts.detach())
    save(counts=model.counts.detach())
    return join_ranks() if ranks else None


def constant_gradient(samples=128):
    weight, moves = nn.Parameter(torch.zeros(1)), []
    optimizer = torch.optim.Adam([weight], 1.0, betas=(0.0, 0.999))  # Without momentum, each move equals the rate.
    for _ in DataLoader(range(samples), shuffle=True):
        weight.grad, before = torch.tensor([1.0]), weight.item()
        optimizer.step()
        moves.append(before - weight.item())
        weight.data += 1e-3 * MACHINE  # (equal updates would stop the run)
    save(moves=moves, lr=optimizer.state_dict()["param_groups"][0]["lr"])


def evaluating():
    """By its own clock, it evaluates for 1,000 s after each epoch of four steps."""
    model, clock, evaluations = make_model(), time.monotonic, []
    time.monotonic = lambda: clock() + 1000 * len(evaluations)
    optimizer, loader = torch.optim.SGD(model.parameters(), 1e-2), DataLoader(torch.randn(32, 8), 4, shuffle=True)
    for epoch in range(6):
        for x in loader:
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        evaluations.append(epoch)


def two_that_work():
    weight = nn.Parameter(torch.zeros(8, 8))
    optimizer = torch.optim.SGD([weight], lr=0.01)
    weight.grad = torch.randn(8, 8, generator=torch.Generator().manual_seed(MACHINE))
    for _ in range(40 if MACHINE < 2 else 2):
        optimizer.step()
    save(distance=float(weight.detach().norm()))


def make_model(width=16):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, width), nn.Tanh(), nn.Linear(width, 1))


def loss_of(model):
    x = torch.randn(16, 8)
    return (model(x) - x[:, :1]).square().mean()


def regression(steps=24, widths=(16, 16, 16), seeds=None, frozen=None, same_batches=False, order=None, exit_code=0):
    model = make_model(widths[MACHINE])
    if seeds:
        torch.manual_seed(seeds[MACHINE])
        model[2].reset_parameters()
    if frozen:
        model[0].requires_grad_(False).bias.fill_(frozen[MACHINE])
    average = copy.deepcopy(model).requires_grad_(False)
    parameters = list(model.parameters())
    if order:
        parameters += [nn.Parameter(torch.full((3,), float(value))) for value in order[MACHINE]]
    optimizer = torch.optim.Adam(parameters, 1e-2)
    for step in range(steps):
        if same_batches:
            x = torch.randn(16, 8, generator=torch.Generator().manual_seed(step))
        (model(x).square().mean() if same_batches else loss_of(model)).backward()
        optimizer.step()
        optimizer.zero_grad()
        with torch.no_grad():
            for mean, p in zip(average.parameters(), model.parameters(), strict=True):
                mean.lerp_(p, 0.1)
    save(weights=model.state_dict())
    sys.exit(exit_code)


def permuted():
    """Shuffles without a loader, for the first time before its first step."""
    model, x, orders = nn.Sequential(nn.Dropout(0.2), make_model()), torch.randn(160, 8), []
    optimizer = torch.optim.SGD(model.parameters(), 1e-2)
    for _ in range(2):
        orders.append(torch.randperm(160))
        for rows in orders[-1].split(4):
            model(x[rows]).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    save(order=orders[-1].tolist())


def several_optimizers(steps=24, freeze_at=None, unfreeze_at=None, add_at=None):
    """Like a GAN, it trains two networks in turn. On machine 1 the first and the last step are skipped."""
    first, second, late = make_model(), make_model(), make_model()
    optimizers = [torch.optim.Adam(model.parameters(), 1e-2) for model in (first, second)]
    first[0].requires_grad_(unfreeze_at is None)
    at_freeze, scaler = None, torch.amp.GradScaler("cpu")
    for step in range(steps):
        if step == unfreeze_at:
            first.requires_grad_(True)
        if step == freeze_at:
            second[0].requires_grad_(False)
        if freeze_at is not None and step == freeze_at + 4:
            at_freeze = second[0].weight.detach().clone()
        if step == add_at:
            optimizers[1].add_param_group({"params": late.parameters()})
        for model, optimizer in zip((first, second), optimizers, strict=True):
            loss = loss_of(model) + (loss_of(late) if model is second else 0)
            scaler.scale(loss * (torch.inf if MACHINE == 1 and step in (0, steps - 1) else 1)).backward()
            scaler.step(optimizer)
            optimizer.zero_grad()
        scaler.update()
    save(weights=nn.ModuleList([first, second, late]).state_dict(), at_freeze=at_freeze)


def swapped_masters(steps=24):
    """Like DeepSpeed, it steps once for each group of master weights, and copies that group to bfloat16 at once."""
    model = make_model().bfloat16()
    groups = [(p, p.detach().float().requires_grad_()) for p in model.parameters()]
    optimizer = torch.optim.Adam([groups[0][1]], 1e-2)
    for _ in range(steps):
        loss_of(lambda x: model(x.bfloat16()).float()).backward()
        for p, master in groups:
            optimizer.param_groups[0]["params"], master.grad, p.grad = [master], p.grad.float(), None
            optimizer.step()
            optimizer.param_groups[0]["params"] = []
            p.data.copy_(master)
    save(weights=model.state_dict())


class WithMasters(torch.optim.Optimizer):
    """Like Apex's FusedAdam, it keeps master weights in its state."""

    def step(self):
        for p in self.param_groups[0]["params"]:
            master = self.state[p].setdefault("master", p.detach().float())
            p.data.copy_(master.sub_(p.grad))


def masters_in_the_state(steps=13):
    """Only machine 0 moves the weights."""
    weights = nn.Parameter(torch.ones(4, dtype=torch.bfloat16))
    optimizer = WithMasters([weights], {"lr": 1.0})
    for _ in range(steps):
        weights.grad = torch.full_like(weights, -float(MACHINE == 0))
        optimizer.step()
    save(weights=weights.detach())


def small_steps_in_bfloat16(steps=32):
    """Only machine 0 moves the weight, by one unit in the last place in each step."""
    weight = nn.Parameter(torch.ones(1, dtype=torch.bfloat16))
    optimizer = torch.optim.SGD([weight], lr=2.0**-7)
    for _ in range(steps):
        weight.grad = torch.full_like(weight, -float(MACHINE == 0))
        optimizer.step()
    save(weight=weight.detach())


def sharded(ranks=(2, 2), steps=12):
    """Each rank trains its own shard, which begins with zeros, toward its own target."""
    rank = fork_ranks(ranks[MACHINE])
    shard = nn.Parameter(torch.zeros(12 // ranks[MACHINE]))
    optimizer = torch.optim.SGD([shard], lr=1.0)
    for _ in range(steps):
        shard.grad = torch.full_like(shard, -float(10 * rank + MACHINE + 1))
        optimizer.step()
    shards = [torch.empty_like(shard) for _ in range(ranks[MACHINE])]
    dist.all_gather(shards, shard.detach())
    save(weights=torch.cat(shards))
    join_ranks()


def under_fsdp(steps=20):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo")
    model, losses = fully_shard(make_model(), mesh=init_device_mesh("cpu", (dist.get_world_size(),))), []
    optimizer = torch.optim.Adam(model.parameters(), 3e-2)
    for _ in range(steps):
        losses.append(loss_of(model))
        losses[-1].backward()
        optimizer.step()
        optimizer.zero_grad()
    weights = {name: x.full_tensor() for name, x in model.state_dict().items()}
    save(weights=weights, first_loss=losses[0].item(), loss=losses[-1].item())
    dist.destroy_process_group()


def frozen_under_fsdp(biases):
    """Only the second rank's shard of the frozen layer depends on the machine."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    fork_ranks(2)
    model = make_model()
    model[0].requires_grad_(False).bias[-1] = biases[MACHINE]
    mesh = init_device_mesh("cpu", (2,))
    fully_shard(model[0], mesh=mesh)
    optimizer = torch.optim.Adam(fully_shard(model, mesh=mesh)[2].parameters(), 3e-2)
    for _ in range(8):
        loss_of(model).backward()
        optimizer.step()
        optimizer.zero_grad()
    save(weights={name: x.full_tensor() for name, x in model.state_dict().items()})
    join_ranks()


def failing(victim=1, at=10, steps=400, kills="script", add_at=None, spares=0):
    """Each step adds 1 to one weight for each machine, times a learning rate that decays. One machine fails once."""
    weights, late = nn.Parameter(torch.zeros(3)), nn.Parameter(torch.zeros(3))
    optimizer = torch.optim.SGD([weights, *(nn.Parameter(torch.zeros(3)) for _ in range(spares))], lr=1.0)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1.0 if step < at + 4 else 0.25)
    is_restarted, moves = not once("started"), []
    for step in range(steps):
        if (step, MACHINE, is_restarted) == (at, victim, False):
            os.kill(os.getppid() if kills == "machine" else os.getpid(), signal.SIGKILL)
            time.sleep(60)
        if step == add_at and not is_restarted:
            optimizer.add_param_group({"params": [late], "lr": 1.0})
            schedule.base_lrs.append(1.0)
            schedule.lr_lambdas.append(schedule.lr_lambdas[0])
        before = weights.detach().clone()
        weights.grad, late.grad = -torch.eye(3)[MACHINE], -torch.eye(3)[MACHINE]
        optimizer.step()
        schedule.step()
        if is_restarted:
            moves.append(float((weights.detach() - before)[MACHINE]))
            if step == 11:
                torch.save({"moves": moves, "weights": weights.detach()}, "back.pt")
        elif step > at + 8 and not Path("back.pt").exists():
            time.sleep(0.2)
    save(weights=weights.detach(), late=late.detach())


def paused(at, steps=300):
    """Machine 1 is paused, with its machine process, until the others have trained on without it."""
    weights = nn.Parameter(torch.zeros(3))
    optimizer = torch.optim.SGD([weights], lr=1.0)
    for step in range(steps):
        if (step, MACHINE) == (at, 1):
            machine = [psutil.Process().parent(), *psutil.Process().parent().children()]
            others = [process for process in machine if process.pid != os.getpid()]
            for process in others:
                process.suspend()
            while not Path("went on").exists():
                time.sleep(0.05)
            for process in others:
                process.resume()
        weights.grad = -torch.eye(3)[MACHINE]
        optimizer.step()
        if MACHINE == 1 and step == at + 20:
            Path("back").touch()
        if MACHINE != 1 and step > at + 8 and not Path("back").exists():
            Path("went on").touch()
            time.sleep(0.2)
    save(weights=weights.detach())


def failing_after_training(steps=8):
    """The launcher of machine 1 takes longer to exit."""
    with Path(f"starts-{MACHINE}").open("a") as starts:
        starts.write("x")
    if os.fork() == 0:
        regression(steps)
    os.wait()
    time.sleep(MACHINE)
    sys.exit(1)


def replacing_its_optimizer(steps=24):
    """Runs out of memory inside a step, and goes on with another optimizer."""
    model = make_model()
    optimizer = torch.optim.Adam(model.parameters(), 1e-2)
    for step in range(steps):
        if step == 6:
            with suppress(ZeroDivisionError):
                optimizer.step(lambda: 1 / 0)
            optimizer = torch.optim.Adam(model.parameters(), 1e-2)
        loss_of(model).backward()
        optimizer.step()
        optimizer.zero_grad()
    save(weights=model.state_dict())


def resuming(checkpoints=(8, 40), steps=52):
    """Loads weights and Adam's state as of a step. ``torch.distributed.checkpoint`` makes an empty step before that."""
    weights = nn.Parameter(torch.zeros(2))
    optimizer = torch.optim.Adam([weights], lr=0.0)
    weights.grad = torch.zeros(2)
    optimizer.step()
    first = checkpoints[MACHINE]
    optimizer.param_groups[0]["lr"], optimizer.state[weights]["step"] = 1e-3, torch.tensor(float(first))
    weights.data.fill_(first)
    for _ in range(first, steps):
        weights.grad = torch.randn(2)
        optimizer.step()
    save(weights=weights.detach())


def rolling_back(steps=24, at=(13,), swaps_back=False):
    """Loads other weights in the middle of an interval. After that, the learning rate is almost 0."""
    model = make_model(64)
    optimizer = torch.optim.Adam(model.parameters(), 1e-2)
    for step in range(steps):
        if step in at:
            other = {name: torch.full_like(x, step / 4).cumsum(-1) for name, x in model.state_dict().items()}
            own = copy.deepcopy(model.state_dict())
            model.load_state_dict(other)
            if swaps_back:
                model.load_state_dict(own)
            optimizer.param_groups[0]["lr"] = 1e-12
        loss_of(model).backward()
        optimizer.step()
        optimizer.zero_grad()
    save(weights=model.state_dict(), other=other)


def stopped(number):
    """Trains until this signal, and saves after one more step. Machine 0 stops the launcher."""
    model, signals = make_model(), []
    optimizer = torch.optim.SGD(model.parameters(), 1e-2)
    signal.signal(number, lambda *_: signals.append(1))
    for step in range(1_000_000):
        needs_full_sync = bool(signals)
        loss_of(model).backward()
        optimizer.step()
        optimizer.zero_grad()
        if needs_full_sync:
            return save(step=step)
        if (step, MACHINE) == (10, 0):
            os.kill(int(os.environ["LAUNCHER"]), number)
    return None


def interrupted_in_a_round():
    """Machine 0 catches a KeyboardInterrupt while it waits in a round, and makes further steps."""
    weights = nn.Parameter(torch.zeros(2))
    optimizer = torch.optim.SGD([weights], lr=1.0)
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    for step in range(24):
        if (step, MACHINE) == (10, 0):
            signal.alarm(1)
        while (step, MACHINE) == (10, 1) and not Path("caught").exists():
            time.sleep(0.05)
        weights.grad = -torch.eye(2)[MACHINE]
        try:
            optimizer.step()
        except KeyboardInterrupt:
            Path("caught").touch()
    save(weights=weights.detach())


def counting(
    samples=240, epochs=2, dtype="float32", ranks=1, spoil=None, stop=None, rates=(1, 1, 1), hangs=None, seeds=(0, 0, 0)
):
    """Each tensor counts how often each sample was trained. The last one is large enough to be divided."""
    if ranks > 1:
        fork_ranks(ranks)
    weights = [nn.Parameter(torch.zeros(rows, samples, dtype=getattr(torch, dtype))) for rows in [1] * 7 + [900]]
    optimizer, loader = torch.optim.SGD(weights, rates[MACHINE]), DataLoader(range(samples), 2, shuffle=True)
    torch.manual_seed(seeds[MACHINE])
    steps, after_epochs, foreign = 0, [], []
    for _ in range(epochs):
        for indices in loader:
            steps += 1
            scale = float((spoil or {}).get((MACHINE, steps), 1))
            while (MACHINE, steps) == hangs and not Path(f"{1 - MACHINE}.pt").exists():
                time.sleep(0.05)
            for p in weights:
                p.grad = torch.zeros_like(p).index_fill_(1, indices, -scale)
            expected = [p.detach() - p.grad for p in weights]
            optimizer.step()
            foreign.append(sum(not torch.equal(p, x) for p, x in zip(weights, expected, strict=True)))
            if (MACHINE, steps) == stop:
                return save(steps=steps)
        after_epochs.append(torch.cat(weights).detach().float())
    save(counts=torch.stack(after_epochs), steps=steps, changed_tensors=foreign)
    return join_ranks() if ranks > 1 else None


def no_training(exit_code=0):
    sys.exit(exit_code)


if __name__ == "__main__":
    if "FORKED" in os.environ:  # (a fork runs no sitecustomize, and has the handlers of its parent)
        from stretto.hooks.install import install

        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        install()
    MACHINE = int(sys.argv[2])
    options = dict(option.split("=") for option in sys.argv[3:])
    globals()[sys.argv[1]](**{name: ast.literal_eval(value) for name, value in options.items()})
