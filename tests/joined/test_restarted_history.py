"""What a restarted script does with the checkpoints and the history of its run. No process starts."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from stretto.hooks.frameworks.transformers_state import TrainerState
from stretto.hooks.script.history import RankHistory


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(*steps):
    for step in steps:
        Path(f"out/checkpoint-{step}").mkdir(parents=True)
        Path(f"out/checkpoint-{step}/trainer_state.json").write_text("{}")


def test_a_history_counts_on_the_best_checkpoint_before_that_has_arrived():
    save(8)
    trainer = SimpleNamespace(
        _get_output_dir=lambda _: "out",
        args=SimpleNamespace(save_total_limit=2),
        state=SimpleNamespace(log_history=[], best_model_checkpoint="out/checkpoint-4"),
        callback_handler=SimpleNamespace(callbacks=[]),
    )
    history = RankHistory(SimpleNamespace(global_step=9, steps_since_sync=1), SimpleNamespace(training=1))
    with history.following(TrainerState(trainer, None)):
        assert history.describe().checkpoints == {(0, "checkpoint-4"), (0, "checkpoint-8")}
