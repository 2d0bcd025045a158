"""A restarted script has all that its loop has kept, or else its training begins again."""

import re
from textwrap import dedent, indent

import pytest
from stopped_jobs import Stop
from stopped_jobs import jobs as jobs
from stopped_jobs import real_pace_jobs as real_pace_jobs
from test_continued_scripts import is_as_alone

from stretto.cli import main

pytestmark = [pytest.mark.network, pytest.mark.slow]

AVERAGED = """
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    average = [p.detach().clone() for p in model.parameters()]
    graphs = []

    @torch.no_grad()
    def update():
        torch._foreach_lerp_(average, list(model.parameters()), 0.1)

    {before}
    for step, _ in make_steps(model):
        {inside}
    torch.save((average, len(graphs)), "out/average.pt")
"""


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("before", "inside"),
    [
        ("torch.set_default_device('cpu')", "update()"),
        ("", "with torch.device('cpu'): model(torch.ones(4)), update()"),
        (
            "double = torch.compile(lambda x: 2 * x, backend=lambda g, _: graphs.append(g) or g)",
            "update(), double(torch.ones(4))",
        ),
    ],
    ids=["default device", "device context", "compiled once"],
)
def test_a_moving_average_in_plain_tensors_is_restored_beside(jobs, before, inside):
    training = jobs(source=AVERAGED.format(before=before, inside=inside))
    training.finish(Stop(0.6))
    assert is_as_alone(training) and "begins again" not in training.said


def test_a_loop_in_a_thread_of_its_own_gets_its_moving_average_back(jobs):
    lines = dedent(AVERAGED.format(before="", inside="update()"))
    start = "import threading\n(thread := threading.Thread(target=train)).start()\nthread.join()"
    training = jobs(source=f"def train():{indent(lines, '    ')}\n{start}")
    training.finish(Stop(0.6, "power cut"))
    assert is_as_alone(training) and "replays its" in training.said and "begins again" not in training.said


def test_a_moving_average_that_compiled_code_updates_is_computed_again(jobs):
    training = jobs(source=AVERAGED.format(before="update = torch.compile(update, backend='eager')", inside="update()"))
    training.finish(Stop(0.6))
    assert is_as_alone(training) and "the training begins again after" in training.said


def test_data_workers_never_load_pseudo_labels_that_a_replay_has_skipped(jobs):
    source = """
        torch.manual_seed(0)
        model, x = nn.Linear(4, 1), torch.randn(80, 4)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for epoch in range(3):
            with torch.no_grad():
                data = torch.utils.data.TensorDataset(x, model(x.flip(1)))
            for inputs, labels in torch.utils.data.DataLoader(data, 4, num_workers=1):
                (model(inputs) - labels).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                pass_moment()
        torch.save(model.state_dict(), "out/model.pt")
    """
    training = jobs(source=source)
    training.finish(Stop(0.8))
    assert is_as_alone(training) and "its data workers have a dataset of earlier outputs" in training.said


EDITED = """
    torch.manual_seed(0)
    teacher, x = nn.Linear(4, 1), torch.randn(8, 4)
    for _ in make_steps(teacher, 20):
        {inside}
    with torch.no_grad():
        before = teacher(x)
        {after}
        labels = teacher(x)
    for _ in make_steps(student := nn.Linear(4, 1), 40):
        student.bias.data += 0.01 * (before + teacher(x).detach() + labels).mean()
"""


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("inside", "after"),
    [
        ("nn.utils.vector_to_parameters(0.9 * teacher.weight.flatten().detach(), [teacher.weight])", "pass"),
        ("teacher.weight.data.mul_(0.9)", "teacher.weight.data.mul_(0.5)"),
        ("pass", "teacher.weight[0, :2] *= 0.5"),
    ],
    ids=["in each step", "in each step and afterward", "afterward"],
)
def test_a_finished_training_whose_loop_edits_the_weights_is_not_trained_again(jobs, inside, after):
    training = jobs(source=EDITED.format(inside=inside, after=after))
    training.finish(Stop(0.7))
    assert is_as_alone(training) and "begins again" not in training.said


@pytest.mark.sampled(1)
@pytest.mark.parametrize("habits", [(), ("best file",)], ids=str)
@pytest.mark.parametrize("loop", ["lightning", "trainer"])
def test_a_callback_of_a_finished_training_updates_its_average_once_in_the_last_step(jobs, loop, habits):
    training = jobs(loop=loop, trainings="teacher", habits=habits, keeps=("AverageInPlace", "AverageOfState"))
    training.finish(Stop(0.75))
    assert is_as_alone(training) and "begins again" not in training.said


@pytest.mark.proof
def test_an_attribute_that_the_script_changes_after_a_finished_fit_keeps_that_value(jobs):
    source = """
        import lightning
        class Model(lightning.LightningModule):
            def __init__(self):
                super().__init__()
                self.layer, self.factor = nn.Linear(4, 1), 1.0
            def forward(self, x):
                return self.factor * self.layer(x)
            def training_step(self, batch):
                return self(batch).square().mean()
            def on_train_batch_end(self, *_):
                self.factor += 0.1
            def configure_optimizers(self):
                return torch.optim.SGD(self.parameters(), 0.01)
        torch.manual_seed(0)
        trainer = lightning.Trainer(max_epochs=2, logger=False, enable_checkpointing=False, accelerator="cpu")
        trainer.fit(teacher := Model(), torch.utils.data.DataLoader(torch.randn(40, 4), 4))
        teacher.factor = 0.5
        for _ in make_steps(nn.Linear(1, 1), 40, lambda: teacher(torch.randn(8, 4)).detach()):
            pass
    """
    training = jobs(source=source, loop="lightning")
    training.finish(Stop(0.6))
    assert is_as_alone(training) and "begins again" not in training.said


OPTIMIZED = """
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    kept = []

    def find_loss():
        return model(torch.randn(8, 4)).square().mean()

    def update():
        optimizer.zero_grad()
        find_loss().backward()
        optimizer.step()
"""
UNSEEN = {
    "closure of L-BFGS": """
    optimizer = torch.optim.LBFGS(model.parameters(), 0.01, max_iter=3, history_size=5)
    x = torch.randn(50, 4)
    def update():
        total = 0.0
        def closure():
            nonlocal total
            optimizer.zero_grad()
            (loss := (model(x) - x[:, :1].sin()).square().mean()).backward()
            total += loss.item()
            return loss
        optimizer.step(closure)
        kept.append(total)
    """,
    "hook of the optimizer": """
    kept = [p.detach().clone() for p in model.parameters()]
    optimizer.register_step_post_hook(lambda *_: torch._foreach_lerp_(kept, [p.data for p in model.parameters()], 0.1))
    """,
    "class of the optimizer": """
    class Averaging(torch.optim.Adam):
        def step(self):
            super().step()
            self.average.lerp_(model[0].weight.data, 0.1)
    optimizer = Averaging(model.parameters(), 0.01)
    kept = optimizer.average = torch.zeros(4, 4)
    """,
    "sparse momentum": """
    model = nn.Embedding(20, 4, sparse=True)
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    def find_loss():
        return model(torch.randint(20, (4,))).square().mean()
    """,
    "generator in the optimizer's state": """
    class Noisy(torch.optim.SGD):
        def step(self):
            super().step()
            generator = self.state[model[0].bias].setdefault("generator", torch.Generator().manual_seed(1))
            model[0].bias.data += 0.01 * torch.randn(4, generator=generator)
    optimizer = Noisy(model.parameters(), 0.01)
    """,
    "optimizer with fewer steps": """
    fast, slow = (torch.optim.SGD(layer.parameters(), 0.01) for layer in model)
    def update():
        find_loss().backward()
        for one in (fast, slow) if step % 11 == 0 else (fast,):
            one.step()
            one.zero_grad()
    """,
    "two scalers": """
    scalers = [torch.amp.GradScaler("cpu", growth_interval=2) for _ in model]
    optimizers = [torch.optim.SGD(layer.parameters(), 0.01) for layer in model]
    def update():
        for scaler, optimizer in zip(scalers, optimizers):
            model.zero_grad()
            with torch.autocast("cpu", torch.float16):
                loss = find_loss().float()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
        kept[:] = [scaler.state_dict() for scaler in scalers]
    """,
    "gradient of an input": """
    kept = torch.zeros(80_000, 4, requires_grad=True)
    def update():
        optimizer.zero_grad()
        model(kept + torch.randn(4)).square().mean().backward()
        kept.data = kept + 0.01 * kept.grad.sign()
        kept.grad = None
        optimizer.step()
    """,
    "gradient of an input after the step": """
    kept = torch.zeros(8, 4, requires_grad=True)
    def update():
        optimizer.zero_grad()
        model(kept + torch.randn(4)).square().mean().backward()
        optimizer.step()
        kept.data = kept + 0.01 * kept.grad
        kept.grad = None
    """,
    "generator as an argument": """
    class Noisy(nn.Linear):
        def forward(self, x, generator):
            return super().forward(x + torch.randn(x.shape, generator=generator))
    model = Noisy(4, 1)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    def find_loss(generator=torch.Generator().manual_seed(1)):
        return model(torch.randn(8, 4), generator).square().mean()
    """,
    "sizes and comparisons of weights": """
    def find_loss():
        with torch.no_grad():
            weight = model[0].weight
            mask = weight.abs() > 0.25
            kept.append((len(torch.nonzero(mask)), weight[mask].numel(), torch.allclose(weight, 0 * weight, atol=0.3)))
            weight[mask] *= 0.95
            weight[mask] += 0.001 * torch.ones(mask.sum())
        return model(torch.randn(8, 4)).square().mean()
    """,
    "trained number": """
    factor = torch.tensor(0.5, requires_grad=True)
    optimizer.add_param_group({"params": [factor]})
    def find_loss():
        kept.append(factor.exp().item())
        return model(torch.randn(8, 4)).square().mean() * (1 + factor)
    """,
    "buffer of a criterion": """
    class Centered(nn.Module):
        def forward(self, y):
            self.center = 0.9 * self.center + 0.1 * y.detach().mean()
            return (y - self.center - 1).square().mean()
    criterion = Centered()
    criterion.register_buffer("center", torch.zeros(1))
    def find_loss():
        return criterion(model(torch.randn(8, 4)))
    """,
    "recurrent state": """
    from collections import namedtuple
    State = namedtuple("State", "hidden")
    class Recurrent(nn.Module):
        def forward(self, y):
            self.state = State(0.9 * self.state.hidden.detach() + y)
            return self.state.hidden[:, :2] + 1
    model.append(Recurrent())
    model[2].state = State(torch.zeros(8, 40_000))
    """,
    "average in TorchScript": """
    @torch.jit._script.script
    def average(means: list[torch.Tensor], weights: list[torch.Tensor]):
        for mean, weight in zip(means, weights):
            mean.data.lerp_(weight.data, 0.1)
    kept = [p.detach().clone() for p in model.parameters()]
    def find_loss():
        average(kept, list(model.parameters()))
        return model(torch.randn(8, 4)).square().mean()
    """,
    "results of TorchScript": """
    @torch.jit._script.script
    def square(y):
        return y.square()
    def find_loss():
        kept.append((y := square(model(torch.randn(8, 4)))).detach())
        return y.mean()
    """,
    "attributes of a scripted model": """
    class Centered(nn.Linear):
        def forward(self, x):
            self.calls += 1
            self.center = 0.9 * self.center + 0.1 * self.bias.detach()
            return nn.functional.linear(x, self.weight, self.bias - self.center) * (1 + 1 / self.calls)
    model = Centered(4, 1)
    vars(model).update(calls=0, center=torch.zeros(1))
    model = torch.jit._script.script(model)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    """,
    "generator and counter in an argument": """
    class Noise:
        generator = None
    class Noisy(nn.Linear):
        def forward(self, x, noise):
            noise.calls += 1
            return super().forward(x + torch.randn(x.shape, generator=noise.generator) / noise.calls)
    model, noise = Noisy(4, 1), Noise()
    noise.generator, noise.calls = torch.Generator().manual_seed(1), 0
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    def find_loss():
        return model(torch.randn(8, 4), noise).square().mean()
    """,
    "list as an argument": """
    class Noting(nn.Linear):
        def forward(self, x, notes):
            notes.append((y := super().forward(x)).mean().item())
            return y
    model = Noting(4, 1)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    def find_loss():
        if step % 10 == 0:
            kept.append([])
        return model(torch.randn(8, 4), kept[-1]).square().mean()
    """,
    "generator in an object of the optimizer": """
    import argparse
    class Noisy(torch.optim.SGD):
        def step(self):
            super().step()
            model[0].bias.data += 0.01 * torch.randn(4, generator=self.noise.generator)
    optimizer = Noisy(model.parameters(), 0.01)
    optimizer.noise = argparse.Namespace(generator=torch.Generator().manual_seed(1))
    """,
    "late hook of a parameter": """
    def find_loss():
        if step == 20:
            model[0].weight.register_hook(lambda gradient: kept.append(gradient.norm().item()))
        return model(torch.randn(8, 4)).square().mean()
    """,
    "hook of an output": """
    def find_loss():
        (y := model(torch.randn(8, 4))).register_hook(lambda gradient: kept.append(gradient.norm().item()))
        return y.square().mean()
    """,
    "hook inside a compiled model, whose list the loop reads": """
    norms = []
    def note(gradient):
        norms.append(gradient.norm().item())
    class Noting(nn.Linear):
        def forward(self, x):
            (y := super().forward(x)).register_hook(note)
            return y
    model = torch.compile(Noting(4, 1), backend="eager")
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    def find_loss():
        kept.append(sum(norms))
        return model(torch.randn(8, 4)).square().mean()
    """,
    "list as a hook": """
    def find_loss():
        (y := model(torch.randn(8, 4))).register_hook(kept.append)
        return y.square().mean()
    """,
    "gradient norm under FSDP2": """
    from torch.distributed.fsdp import fully_shard
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    fully_shard(model, mesh=torch.distributed.init_device_mesh("cpu", (1,)))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    def update():
        optimizer.zero_grad()
        find_loss().backward()
        norm = nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        kept.append(norm.item())
    model.state_dict = lambda: [p.full_tensor() for p in model.parameters()]
    """,
    "thread that uses no weights": """
    from concurrent.futures import ThreadPoolExecutor
    pool = ThreadPoolExecutor(1)
    def find_loss():
        return model(pool.submit(torch.sin, torch.randn(8, 4)).result()).square().mean()
    """,
    "late hook": """
    def find_loss():
        if step == 10:
            model[0].register_forward_hook(lambda _, __, y: kept.append(y.mean().item()))
        return model(torch.randn(8, 4)).square().mean()
    """,
}
UPDATES = """
    for step in range(40):
        update()
        pass_moment()
    torch.save((model.state_dict(), kept), "out/model.pt")
"""


@pytest.mark.sampled(3)
@pytest.mark.parametrize("kind", UNSEEN)
def test_what_changes_outside_of_the_loops_own_calls_is_restored(jobs, kind):
    training = jobs(source=f"    torch.manual_seed(0){OPTIMIZED}{UNSEEN[kind]}{UPDATES}")
    training.finish(Stop(0.6))
    assert is_as_alone(training) and "begins again" not in training.said


def test_a_recurrent_state_for_which_the_save_has_no_room_is_computed_again(jobs):
    huge = UNSEEN["recurrent state"].replace("40_000", "600_000")
    training = jobs(source=f"    torch.manual_seed(0){OPTIMIZED}{huge}{UPDATES}")
    training.finish(Stop(0.3))
    assert is_as_alone(training) and "the training begins again after" in training.said


UNSAVED = {
    "gradient of a new input": """
    def update():
        optimizer.zero_grad()
        model(x := torch.randn(8, 4, requires_grad=True)).square().mean().backward()
        optimizer.step()
        kept.append(x.grad.norm().item())
    """,
    "average in another thread": """
    from concurrent.futures import ThreadPoolExecutor
    pool = ThreadPoolExecutor(1)
    kept = torch.zeros(4, 4)
    def find_loss():
        pool.submit(lambda: kept.data.lerp_(model[0].weight.data, 0.1)).result()
        return model(torch.randn(8, 4)).square().mean()
    """,
    "selection by weights and batches": """
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(torch.randn(400, 4))
    batches = iter(torch.utils.data.DataLoader(Stream(), 8))
    def find_loss():
        x = next(batches)
        kept.append(len(x[x @ model[0].weight[0].detach() > 0.1]))
        return model(x).square().mean()
    """,
    "number of distinct weights": """
    def find_loss():
        kept.append(len(model[0].weight.detach().mul(30).round().unique()))
        return model(torch.randn(8, 4)).square().mean()
    """,
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", UNSAVED)
def test_what_neither_the_record_nor_the_save_has_is_computed_again(jobs, kind):
    training = jobs(source=f"    torch.manual_seed(0){OPTIMIZED}{UNSAVED[kind]}{UPDATES}")
    training.finish(Stop(0.6))
    assert is_as_alone(training) and "the training begins again after" in training.said


SERIALIZES = """
    import pickle
    torch.manual_seed(0)
    for step, _ in make_steps(model := nn.Linear(4, 1)):
        if step == 10:
            best = pickle.dumps(model.state_dict())
        if step == 20:
            model.load_state_dict(pickle.loads(best))
        if step % 5 == 0 and step > 20:
            early = pickle.loads(best)
    torch.save(early, "out/best.pt")
"""


def test_a_training_that_cannot_be_restored_begins_again_and_its_weights_stay(jobs, monkeypatch):
    training = jobs(source=SERIALIZES)
    training.finish(Stop(0.5))
    assert is_as_alone(training) and "because it loads weights that it has serialized in memory" in training.said
    name = re.search(r"stretto weights FILE (\S+)", training.said)[1]
    monkeypatch.setenv("XDG_STATE_HOME", str(training.disk / "state"))
    with pytest.raises(SystemExit, match="0"):
        main(["weights", str(training.top / "weights.safetensors"), name])


def test_a_training_that_never_gets_further_ends_with_an_error_and_keeps_its_save(jobs):
    training = jobs(source=SERIALIZES)
    training.run(Stop(0.8))
    training.run(Stop(1.3))  # (the replay has its moments too)
    assert training.run() == 5 and "has begun again before, and has got no further" in training.said
    assert training.run() == 5 and not (training.project / "out/best.pt").exists()


def test_a_loop_that_prints_by_its_clock_is_restored(jobs):
    source = """
        torch.manual_seed(0)
        total, shown_at = 0, time.monotonic()
        for step, loss in make_steps(nn.Linear(4, 1)):
            total = total + loss.detach()
            if time.monotonic() > shown_at + 0.015:
                shown_at = time.monotonic()
                print(total.item() / step)
        torch.save(total, "out/total.pt")
    """
    training = jobs(source=source)
    training.finish(Stop(0.6))
    assert is_as_alone(training) and "begins again" not in training.said


def test_a_loop_that_trains_on_a_bank_of_large_outputs_gets_them_back(jobs):
    source = """
        torch.manual_seed(0)
        bank = []
        model = nn.Linear(4, 40_000)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for step in range(60):
            optimizer.zero_grad()
            output = model(torch.randn(2, 4))
            bank.append(output.detach().clone())
            (output - bank[step // 4]).square().mean().backward()
            optimizer.step()
            pass_moment()
        torch.save(model.state_dict(), "out/model.pt")
    """
    training = jobs(source=source)
    training.finish(Stop(0.5))
    assert "begins again" not in training.said and is_as_alone(training)


@pytest.mark.parametrize(
    ("number", "validates"), [("self.trainer.callback_metrics['val']", False), ("self.losses[0]", True)]
)
def test_a_hook_of_lightning_gets_the_metrics_of_the_finished_validations(jobs, number, validates):
    source = f"""
        import lightning
        class Model(lightning.LightningModule):
            def __init__(self):
                super().__init__()
                self.layer = nn.Linear(4, 1)
                self.losses = []
            def training_step(self, batch):
                return self.layer(batch).square().mean()
            def on_train_epoch_start(self):
                self.losses = []
            def on_train_batch_end(self, *_):
                pass_moment()
            def validation_step(self, batch):
                self.losses.append(loss := self.layer(batch).mean())
                self.log("val", loss)
            def on_train_epoch_end(self):
                assert {number}.isfinite()
                print("epoch", self.current_epoch, "has", self.trainer.callback_metrics["val"].item())
            def configure_optimizers(self):
                return torch.optim.SGD(self.parameters(), 0.1)
        torch.manual_seed(0)
        trainer = lightning.Trainer(max_epochs=4, logger=False, enable_checkpointing=False, accelerator="cpu")
        loaders = [torch.utils.data.DataLoader(torch.randn(size, 4), 4) for size in (40, 8)]
        trainer.fit(model := Model(), *loaders)
        torch.save(model.state_dict(), "out/model.pt")
    """
    training = jobs(source=source, loop="lightning")
    training.finish(Stop(0.7))
    assert is_as_alone(training) and ("without skipped steps" in training.said) == validates
    assert len(set(re.findall(r"epoch \d has \S+", training.said))) == 4 and "begins again" not in training.said
