"""What a restarted script does with the checkpoints and the history of its run. No process starts."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from stretto.hooks.frameworks.transformers_state import TrainerState
from stretto.hooks.leader_messages import TrainingHistory
from stretto.hooks.script.history import RankHistory
from stretto.joined.machine.script_state import ScriptState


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


def test_scripts_that_all_restart_in_new_folders_get_the_checkpoints_of_the_former_ones():
    save(4, 8)
    torch.save({"global_step": 4}, "out/best.ckpt")
    checkpoints = frozenset({(0, "best.ckpt"), (0, "checkpoint-4"), (0, "lost.ckpt")})
    history = TrainingHistory(training=1, global_step=9, state="{}", folders=("out",), checkpoints=checkpoints)
    kept, adopted = ScriptState(0, None), []
    kept.keep_history(SimpleNamespace(history=history, pop_adopted=lambda: None))
    restarted = SimpleNamespace(history=replace(history, folders=("new",)), adopt_history=adopted.append)
    kept.restore_history(restarted, history)
    assert {path.name for path in Path("new").iterdir()} == {"best.ckpt", "checkpoint-4"}
    assert adopted[0].checkpoints == {(0, "lost.ckpt")}
