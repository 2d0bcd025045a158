"""Which scripts count as alive, and which as slow."""

import pytest
import torch

from stretto.hooks.script.pulse import Pulse
from stretto.hooks.settings import Options
from stretto.joined.protocol.divisions.paces import slow_down
from stretto.joined.protocol.run_state import Contribution, Record, RunState
from stretto.joined.protocol.status import Effort, Report, Training


def test_batches_and_forward_passes_and_checkpoints_are_signs_of_life_but_logs_are_not(tmp_path, monkeypatch):
    monkeypatch.setattr("stretto.hooks.script.pulse.has_compiled", lambda: False)  # other tests compile
    batches, beats = [], []
    pulse = Pulse(batches.__len__, lambda: beats.append(1))

    def beats_after(action):
        pulse.look(), beats.clear(), action(), pulse.look()
        return len(beats)

    assert beats_after(lambda: (tmp_path / "log").write_text("still here")) == 0
    assert beats_after(lambda: torch.nn.Sequential(torch.nn.ReLU())(torch.ones(1))) == 1
    assert beats_after(lambda: torch.save(torch.zeros(1 << 19), tmp_path / "checkpoint")) == 1
    assert beats_after(lambda: batches.append(1)) == 1
    assert not torch.nn.modules.module._global_forward_pre_hooks


@pytest.mark.parametrize(("steps", "lost", "speed"), [(50, 9, 1), (50, 90, 0.25), (5000, 90, 1)])
def test_a_script_makes_fewer_steps_only_after_it_has_cost_much_time(steps, lost, speed):
    training = [
        Training(m, steps, Report(steps=16, step_seconds=1 + 3 * m, effort=Effort(steps, steps + m * lost)))
        for m in (0, 1)
    ]
    state = RunState(steps=steps, machines=dict.fromkeys((0, 1), Contribution()))
    assert slow_down(state, Record(options=Options(), machines=2), training).of(1).speed == speed
