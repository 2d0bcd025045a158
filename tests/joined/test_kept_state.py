"""A restarted script has all that its loop has kept, or else its training begins again."""

import re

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


def test_a_moving_average_that_compiled_code_updates_is_computed_again(jobs):
    training = jobs(source=AVERAGED.format(before="update = torch.compile(update, backend='eager')", inside="update()"))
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
