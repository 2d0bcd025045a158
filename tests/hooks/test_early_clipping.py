"""Between two micro-batches, each machine has another partial sum than the script alone."""

from unittest.mock import Mock, call, patch

import pytest
import torch

from stretto.hooks.frameworks.accelerate import _OTHER, AccelerateAdapter
from stretto.hooks.shared.reasons import Cause, because


@pytest.mark.parametrize("clips_early", [False, True])
def test_only_clipping_before_the_last_micro_batch_withdraws_the_claim(clips_early):
    training = Mock(is_run_by_trainer=False, recipe=Mock(framework="Accelerate"))
    model = torch.nn.Linear(2, 2)
    adapter = AccelerateAdapter(Mock(controller=Mock(training=training)), may_be_plain=True)
    accelerator = adapter._accelerator = Mock(_optimizers=[torch.optim.SGD(model.parameters(), 0.1)])
    for is_last in (False, False, True):
        accelerator.gradient_state.sync_gradients = is_last
        adapter._backward(lambda _, loss: loss.backward(), accelerator, model(torch.ones(2)).sum())
        if is_last or clips_early:
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    adapter._on_step()
    assert training.note_deviation.call_args_list == [call(because(Cause.CLIPS_EARLY))] * clips_early


@pytest.mark.parametrize("drops_gradients", [False, True])
def test_a_loop_that_drops_gradients_between_micro_batches_counts_as_a_plain_one(drops_gradients):
    context = Mock(controller=Mock(training=Mock(is_run_by_trainer=False, recipe=Mock(framework="Accelerate"))))
    model = torch.nn.Linear(2, 2)
    adapter = AccelerateAdapter(context, may_be_plain=True)
    accelerator = adapter._accelerator = Mock(_optimizers=[torch.optim.SGD(model.parameters(), 0.1)])
    with patch.object(adapter, "_note") as note:
        for is_last in (False, True):
            accelerator.gradient_state.sync_gradients = is_last
            adapter._backward(lambda _, loss: loss.backward(), accelerator, model(torch.ones(2)).sum())
            if drops_gradients:
                model.zero_grad()
    assert (call(_OTHER) in note.call_args_list) == drops_gradients
