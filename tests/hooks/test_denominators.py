"""When an estimate of a step's tokens will do."""

import sys
from types import SimpleNamespace

import pytest

from stretto.hooks.frameworks.transformers import denominator as transformers_denominator


@pytest.mark.parametrize(("module", "may_estimate"), [("trl.trainer.sft_trainer", True), ("__main__", False)])
def test_only_the_training_step_of_a_library_may_get_an_estimate(monkeypatch, module, may_estimate):
    monkeypatch.setitem(sys.modules, "transformers.loss.loss_utils", SimpleNamespace(fixed_cross_entropy=None))
    monkeypatch.setattr(transformers_denominator, "has_mean_loss", lambda _: True)
    args = SimpleNamespace(world_size=1, torch_compile=False, n_gpu=1)
    trainer = SimpleNamespace(args=args, training_step=SimpleNamespace(__module__=module))
    denominator = transformers_denominator.Denominator(SimpleNamespace(controller=None), trainer)
    assert (denominator._divides_loss is not False) == may_estimate
