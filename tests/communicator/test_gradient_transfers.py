"""A communicator gives up a plan that fails, but does not try forever what can never work."""

from types import SimpleNamespace
from unittest.mock import Mock

import torch

from stretto.communicator.session.gradient_transfers import GradientTransfers, RankPort
from stretto.errors import UsageError
from stretto.hooks.messages.transfers import Begin, Routes


def test_memory_of_another_copy_that_stays_unreadable_ends_the_run_at_the_third_plan():
    endings, failures, replies = [], [], []

    def spawn(coroutine, on_end):
        coroutine.close()
        endings.append(on_end)
        return lambda: None

    transfers = GradientTransfers(Mock(spawn=spawn), failures.append)
    transfers.enter_view(SimpleNamespace(agents=[SimpleNamespace(label=0), SimpleNamespace(label=1)]), 0)
    port = RankPort(0, torch.empty(0), replies.append, is_local=True)
    transfers.carry_out(port, Routes((0, 1), 0, [], [], [], []))
    error = UsageError("too many open files")
    for plan in 1, 2, 3:
        assert not failures
        transfers.carry_out(port, Begin(plan))
        endings[-1](None, error)
        assert replies[-1].plan == plan and replies[-1].is_over
    assert failures == [error]
