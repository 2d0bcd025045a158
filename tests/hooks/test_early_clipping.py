"""Between two micro-batches, each machine has another partial sum than the script alone."""

from unittest.mock import Mock, call

import pytest
import torch

from stretto.hooks.frameworks.accelerate import AccelerateAdapter
from stretto.hooks.shared.reasons import Cause, because


@pytest.mark.parametrize("clips_early", [False, True])
def test_only_clipping_before_the_last_micro_batch_withdraws_the_claim(clips_early):
    training = Mock(is_run_by_trainer=False, recipe=Mock(framework="Accelerate"))
    model = torch.nn.Linear(2, 2)
    adapter = AccelerateAdapter(Mock(controller=Mock(training=training)))
    accelerator = adapter._accelerator = Mock(_optimizers=[torch.optim.SGD(model.parameters(), 0.1)])
    for is_last in (False, False, True):
        accelerator.gradient_state.sync_gradients = is_last
        adapter._backward(lambda _, loss: loss.backward(), accelerator, model(torch.ones(2)).sum())
        if is_last or clips_early:
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    adapter._on_step()
    assert training.note_deviation.call_args_list == [call(because(Cause.CLIPS_EARLY))] * clips_early
