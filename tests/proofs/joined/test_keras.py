"""Keras on PyTorch shares its steps, and keeps its model."""

import json
import sys

import pytest
from program_runs import Machine
from programs import PROGRAMS

pytestmark = pytest.mark.proof


@pytest.mark.parametrize("variant", ["", "killed"])
def test_fit_with_callbacks_ends_with_the_weights_of_one_machine(variant, tmp_path):
    machine = Machine(PROGRAMS["keras"], tmp_path)
    machine.environ["PYTHONPATH"] = machine.environ["PYTHONPATH"].partition(":")[2]  # (without the observer)
    join = f"exec {sys.executable} -m stretto join --local 2 --strategy allreduce --"
    for launcher, name in ("", "alone"), (join, "{machine}"):
        code, output = machine.run(f"{launcher} python keras_with_callbacks.py {name} {variant}", "train.log")
        assert code == 0, output
    alone, *joined = (json.loads((tmp_path / f"{name}.json").read_text()) for name in ("alone", 0, 1))
    assert min(one["computed"] for one in joined) < alone["computed"]
    for one in joined:
        assert one["steps"] == alone["steps"]
        assert one["weights"] == pytest.approx(alone["weights"], abs=1e-5)
