"""A script that catches up has the same sync points as the others from then on."""

import sys

import pytest
import returning_script
import torch
from support import forked
from test_joined_runs import join as join

pytestmark = [pytest.mark.network, pytest.mark.slow]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", returning_script.KINDS)
def test_a_script_with_a_second_optimizer_can_return(join, kind):
    file = returning_script.__file__
    assert forked.ForkedPopen([sys.executable, file, kind, "alone"]).wait() == 0
    ended = join(kind, "--divide=steps", file=file)
    assert ended.code == 0 and ended.said.count("has caught up, and shares") == 1
    assert "missed no sample" in ended.said and ended.has_one_model()
    torch.testing.assert_close(ended.saved(0)["weights"], ended.saved("alone")["weights"])
