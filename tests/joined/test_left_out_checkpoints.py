"""A restart does without the checkpoints that a large backup has left out, unless the script reads them."""

import pytest
from stopped_jobs import Stop
from stopped_jobs import jobs as jobs
from stopped_jobs import real_pace_jobs as real_pace_jobs

pytestmark = [pytest.mark.network, pytest.mark.slow]

SCRIPT = """
    import transformers
    class Model(nn.Linear):
        def forward(self, x):
            pass_moment()
            return {{"loss": super().forward(x).square().mean()}}
    torch.manual_seed(0)
    samples = [{{"x": x}} for x in torch.randn(64, 600)]
    arguments = transformers.TrainingArguments(
        "out", max_steps=40, save_steps=5, save_total_limit={limit}, report_to=[], disable_tqdm=True, use_cpu=True
    )
    transformers.Trainer(Model(600, 600), arguments, train_dataset=samples).train()
    if {averages}:
        from safetensors.torch import load_file
        biases = [load_file(path)["bias"] for path in sorted(Path("out").glob("*/model.safetensors"))]
        torch.save(torch.stack(biases).mean(0), "out/average.pt")
"""


@pytest.mark.parametrize(("limit", "averages"), [(None, True), (None, False), (2, True)])
def test_only_reading_one_makes_the_training_begin_again(jobs, monkeypatch, limit, averages):
    pytest.importorskip("transformers.trainer")
    monkeypatch.setattr("stretto.joined.backup.pacing.Pacing.find_budget", lambda *_, **__: 0)
    training = jobs(source=SCRIPT.format(limit=limit, averages=averages))
    training.finish(Stop(0.5, takes_disk=True))
    assert "leaves out periodic" in training.said
    assert ("begins again" in training.said) == (averages and not limit)
    assert all(path.stat().st_size for path in training.project.rglob("*") if path.is_file())
    assert bool(training.list_differences()) != averages


@pytest.mark.parametrize("reads", [True, False])
def test_a_later_process_of_the_command_finds_them_all_too(jobs, monkeypatch, reads):
    pytest.importorskip("transformers.trainer")
    monkeypatch.setattr("stretto.joined.backup.pacing.Pacing.find_budget", lambda *_, **__: 0)
    source = SCRIPT.format(limit=None, averages=f"{reads} and sys.argv[1:]")
    source = source.replace("    transformers.Trainer(", "    sys.argv[1:] or transformers.Trainer(")
    training = jobs(source=source, shell="train(), train('average')")
    training.finish(Stop(0.5, takes_disk=True))
    assert "leaves out periodic" in training.said and ("begins again" in training.said) == reads
    assert all(path.stat().st_size for path in training.project.rglob("*") if path.is_file())
    assert bool(training.list_differences()) != reads
