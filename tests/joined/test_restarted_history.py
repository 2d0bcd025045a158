"""What a restarted script does with the checkpoints and the history of its run. No process starts."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import torch

from stretto.hooks.frameworks.context import AdapterContext
from stretto.hooks.frameworks.transformers.state import TrainerState
from stretto.hooks.messages.leader import ENDING, OFFSET, STOP, Answer, Briefing, Decision, TrainingHistory
from stretto.hooks.messages.rounds import Resume
from stretto.hooks.script.history.rank_history import RankHistory
from stretto.hooks.script.link.leader import Leader
from stretto.hooks.settings import Options, Settings
from stretto.hooks.shared.errors import UsageError
from stretto.hooks.shared.recipes import BATCHES, Recipe
from stretto.hooks.step.controller import StepController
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
        model=torch.nn.Linear(1, 1),
        _get_output_dir=lambda _: "out",
        args=SimpleNamespace(save_total_limit=2, save_strategy="steps"),
        state=SimpleNamespace(log_history=[], best_model_checkpoint="out/checkpoint-4"),
        callback_handler=SimpleNamespace(callbacks=[]),
    )
    controller = SimpleNamespace(counter=SimpleNamespace(global_step=9), syncs=SimpleNamespace(steps_since_sync=1))
    state = TrainerState(trainer, None)
    own = MagicMock(framework=state)
    history = RankHistory(controller, SimpleNamespace(training=1), own)
    with history.following(state):
        own.following.assert_called_once_with(state)
        assert history.describe().checkpoints == {(0, "checkpoint-4"), (0, "checkpoint-8")}


def test_scripts_that_all_restart_in_new_folders_get_the_checkpoints_of_the_former_ones():
    save(4, 8)
    torch.save({"global_step": 4}, "out/best.ckpt")
    checkpoints = frozenset({(0, "best.ckpt"), (0, "checkpoint-4"), (0, "lost.ckpt")})
    history = TrainingHistory(training=1, global_step=9, state="{}", folders=("out",), checkpoints=checkpoints)
    kept, adopted = ScriptState(0, None, None, SimpleNamespace(is_rewound=False)), []
    kept.keep_history(SimpleNamespace(history=history, pop_adopted=lambda: None))
    restarted = SimpleNamespace(history=replace(history, folders=("new",)), adopt_history=adopted.append)
    kept.restore_history(restarted, history)
    assert {path.name for path in Path("new").iterdir()} == {"best.ckpt", "checkpoint-4"}
    assert adopted[0].checkpoints == {(0, "lost.ckpt")}


def restart(**known):
    """Return the context of a restarted script whose first training begins."""
    briefing = Briefing(has_begun=True, **known)
    options = Options(divide="steps")
    settings = Settings(machine=0, machines=2, options=options, address="", division=BATCHES, briefing=briefing)
    controller = StepController(settings)
    leader = Leader(settings, controller, None)
    leader.begin_training()
    return AdapterContext(
        SimpleNamespace(leader=leader), SimpleNamespace(controller=controller, shortcuts=None), options, print
    )


@pytest.mark.parametrize(
    ("known", "chosen"),
    [
        ({"decisions": (Decision(STOP, 1, 8),)}, "out/checkpoint-4"),
        ({"decisions": (Decision(STOP, 1, 4),)}, None),
        ({"decisions": (Decision(STOP, 1, 9), Decision(STOP, 2, 8))}, "out/checkpoint-8"),
        ({"endings": (f"{ENDING} 1 after step 8",)}, "out/checkpoint-4"),
        ({"endings": (f"{ENDING} 1 after step 0", f"{ENDING} 11 after step 8")}, "out/checkpoint-8"),
    ],
)
def test_a_restarted_script_loads_no_checkpoint_after_which_it_would_train_past_the_end(known, chosen):
    save(4, 8)
    assert restart(**known).choose_checkpoint("out/checkpoint-8") == chosen


def test_the_step_of_a_checkpoint_of_lightning_counts_whatever_its_name():
    Path("out").mkdir()
    for name, step in (("best", 300), ("last", 70_000)):
        torch.save({"epoch": 1, "global_step": step, "state_dict": {"weight": torch.ones(2)}}, f"out/{name}.ckpt")
    assert restart(decisions=(Decision(STOP, 1, 70_000),)).choose_checkpoint("out/last.ckpt") == "out/best.ckpt"


def begin_second_training(*, offset):
    """The first one has had 100 steps, and the run is at step 160."""
    context = restart(offsets={} if offset is None else {f"{OFFSET} 2 after step 100": offset})
    context.controller.begin_sync()
    context.controller.end_sync(Resume(60, 100, fast_forward_until=160, is_active=False))
    context.controller.training.adopt_recipe(Recipe(counts_steps=True), has_told_length=False)
    context.rank.leader.begin_training()
    context.rank.leader._ask = lambda _: Answer(value=offset and str(offset))
    return context


def test_a_later_training_counts_the_steps_of_its_checkpoint_as_the_run_does():
    save(50, 60, 70)
    context = begin_second_training(offset=100)
    assert context.choose_checkpoint("out/checkpoint-70") == "out/checkpoint-50"
    context.count_loaded_steps(50)
    context.controller.announce_step(51, needs_full_sync=False)
    assert context.controller.counter.completed_steps == 150 and context.controller.orders.is_fast_forwarding


@pytest.mark.parametrize(("offset", "loaded"), [(None, 50), (100, 60), (70, 20)], ids=["unknown", "late", "early"])
def test_a_later_training_that_cannot_reach_the_step_of_the_run_fails(offset, loaded):
    with pytest.raises(UsageError, match="cannot catch up"):
        begin_second_training(offset=offset).count_loaded_steps(loaded)
