"""Without options, a framework gets slices only if their gradients add up to that of their batch."""

import re
import sys
from pathlib import Path

import pytest
import torch
from support import forked, scripted_policy
from test_joined_runs import import_framework
from test_joined_runs import join as join

pytestmark = [pytest.mark.network, pytest.mark.slow]
SCRIPTS = str(Path(__file__).with_name("framework_scripts.py"))


@pytest.fixture
def train(join, monkeypatch):
    """Return what the run has said, and the rows of its last batch. Its weights are those of the script alone."""
    scripted_policy.share_if_possible(monkeypatch)

    def run(loop, *options, machines=2, **arguments):
        import_framework(loop)
        words = [f"{name}={value!r}" for name, value in arguments.items()]
        assert forked.ForkedPopen([sys.executable, SCRIPTS, loop, "alone", *words]).wait() == 0
        ended = join(loop, *options, file=SCRIPTS, machines=machines, chooses=True, **arguments)
        assert ended.code == 0 and "It matches" in ended.said and "may change" not in ended.said
        trainer = re.search(r"machine (\d) trains alone", ended.said)
        saved = ended.saved(trainer[1] if trainer else 0)
        torch.testing.assert_close(saved["weights"], ended.saved("alone")["weights"], rtol=1e-3, atol=1e-4)
        return ended.said, saved["rows"]

    return run


@pytest.mark.parametrize(
    ("loop", "arguments"),
    [("trainer", {}), ("lightning", {}), ("lightning", {"strategy": "ddp"}), ("lightning", {"is_manual": True})],
    ids=str,
)
def test_slices_that_add_up_are_cut(train, loop, arguments):
    _, rows = train(loop, **arguments)
    assert rows == 4


def test_each_machine_compares_the_micro_batch_that_it_computes(train):
    said, _ = train("trainer", "--share=1,1,1", machines=3, accumulate=2)
    assert "slice" in said


@pytest.mark.parametrize(
    ("loop", "arguments"),
    [
        ("trainer", {"ignores_padding": False}),
        ("lightning", {"centers": True}),
        ("lightning", {"centers": True, "strategy": "ddp"}),
    ],
    ids=str,
)
def test_any_other_batches_stay_whole(train, loop, arguments):
    said, rows = train(loop, **arguments)
    assert rows == 8 and "do not add up to that of their batch" in said
