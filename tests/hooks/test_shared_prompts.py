"""Which GRPO trainings the machines share, and what they say of the others."""

import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from stretto.hooks.frameworks.transformers import grpo
from stretto.hooks.shared.errors import UsageError
from stretto.hooks.shared.recipes import BATCHES, Recipe
from stretto.hooks.step.divisions import DIVISIONS

_OVERRIDDEN = ("get_batch_samples", "_generate_and_score_completions", "_calculate_rewards")


def _make_trainer(**settings):
    """It has two prompts in a step."""
    method = SimpleNamespace(__module__="trl.trainer.grpo_trainer")
    methods = dict.fromkeys((*_OVERRIDDEN, "_prepare_inputs", "compute_loss", "_compute_loss"), method)
    trainer = type("GRPOTrainer", (), methods | vars(method))()
    trainer._step = trainer._buffered_inputs = trainer._metrics = None
    trainer.accelerator = SimpleNamespace(distributed_type="NO")
    sizes = dict.fromkeys(("train_batch_size", "gradient_accumulation_steps", "steps_per_generation"), 2)
    trainer.args = SimpleNamespace(**sizes, num_generations=2, n_gpu=1, **{"loss_type": "dapo"} | settings)
    return trainer


def _share(trainer, machines=2):
    """Return what is said."""
    context = Mock(controller=Mock(training=Mock(machines=machines), division=DIVISIONS[BATCHES]))
    assert grpo.share_prompts(context, trainer, None, Recipe(), None)
    return [call.args[0] for call in context.say_once.call_args_list]


@pytest.mark.parametrize("name", _OVERRIDDEN)
def test_a_trainer_that_samples_or_scores_in_its_own_way_is_refused(name):
    trainer = _make_trainer()
    assert not _share(trainer)
    setattr(trainer, name, lambda: None)
    with pytest.raises(UsageError, match=f"use TRL's own {name}"):
        _share(trainer)


@pytest.mark.parametrize("settings", [{"importance_sampling_level": "token"}, {"beta": 0.1}], ids=str)
def test_luspo_is_refused_only_where_it_is_a_mean_over_the_padding(monkeypatch, settings):
    usual = {"loss_type": "luspo", "importance_sampling_level": "sequence", "beta": 0.0}
    monkeypatch.setitem(sys.modules, "trl", SimpleNamespace(__version__="1.20.0"))
    assert not _share(_make_trainer(**usual | settings))
    sys.modules["trl"].__version__ = "1.9.0"
    assert not _share(_make_trainer(**usual))
    with pytest.raises(UsageError, match="ignores the padding"):
        _share(_make_trainer(**usual | settings))


def test_all_settings_that_must_change_are_named_at_once():
    with pytest.raises(UsageError, match="set num_iterations=1, and set scale_rewards='group'"):
        _share(_make_trainer(num_iterations=2, scale_rewards="batch"))


def test_machines_without_a_prompt_are_told_what_to_raise():
    [said] = _share(_make_trainer(), machines=3)
    assert "spares; raise gradient_accumulation_steps to at least 3" in said
