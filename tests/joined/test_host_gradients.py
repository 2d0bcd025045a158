"""The copies of ``--local`` sum their exact gradients in shared memory."""

import os
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import test_failed_shortcuts as plain_loop
import torch
from test_default_runs import CLAIM
from test_joined_runs import join as join

from stretto.joined.machine import host_gradients
from stretto.joined.machine.gradients import GradientBuffer

pytestmark = [pytest.mark.network, pytest.mark.slow]


def test_copies_send_gradients_only_if_they_cannot_share_memory_and_get_the_same_bits(join, monkeypatch):
    all_reduce = GradientBuffer.all_reduce

    def note_sending(self, script, *arguments):
        if script is not None:
            Path("sent").touch()
        return all_reduce(self, script, *arguments)

    def train():
        ended = join("none", "--share=1,1", file=plain_loop.__file__)
        assert ended.code == 0 and CLAIM in ended.said
        return ended.said, ended.saved(1)

    monkeypatch.setattr(GradientBuffer, "all_reduce", note_sending)
    _, in_memory = train()
    assert not Path("sent").exists()

    monkeypatch.setattr(host_gradients, "os", SimpleNamespace(**vars(os) | {"open": Mock(side_effect=PermissionError)}))
    said, sent = train()
    assert Path("sent").exists() and "cannot share their memory" in said
    torch.testing.assert_close(sent, in_memory, rtol=0, atol=0)
