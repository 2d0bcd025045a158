"""Runs a program alone or joined, and judges it by the observer's tally."""

import json
import re
import shutil
import subprocess
import sys
from itertools import chain

from program_inputs import EPOCHS
from program_installs import HERE, ROOT, copy_source, install
from programs import Source
from support.network_namespaces import only_loopback

PATIENCE = 900
"""Seconds."""
EVALUATION = "a machine evaluates another number of samples"
SCHEDULE = "the schedule ends at another rate"
WARNED_SCHEDULE = f"{SCHEDULE}, with a warning"
ONE_FINAL_MODEL = "only one machine has the final model"
DIFFERENT_WEIGHTS = "the machines save different weights"
NEEDS_OPTIONS = (WARNED_SCHEDULE, ONE_FINAL_MODEL, DIFFERENT_WEIGHTS)
"""No option excuses another fault, such as a crash, a repeated sample, or a missing warning about the schedule."""


class Machine:
    """A working folder, and a way to run commands in it."""

    def __init__(self, program, folder):
        self.program, self.folder = program, folder
        self.environ = {
            "HOME": str(folder),
            "PATH": f"{install(program.environment)}/bin:/usr/sbin:/usr/bin",
            "PYTHONPATH": f"{HERE}/observer:{ROOT}",
            "TALLY": program.tally,
            "OMP_NUM_THREADS": "1",
            "HF_HUB_OFFLINE": "1",
            "HF_HOME": "cache",
            "YOLO_OFFLINE": "true",
            "TQDM_DISABLE": "1",
            "DS_ACCELERATOR": "cpu",
            "KERAS_BACKEND": "torch",
        }
        shutil.copytree(HERE / "scripts", folder, dirs_exist_ok=True)
        if isinstance(program.origin, Source):
            copy_source(program.origin, folder)
        program.write(folder)

    def words(self, command):
        return [
            "env",
            "-i",
            *map("=".join, self.environ.items()),
            "timeout",
            "-k30",
            str(PATIENCE),
            "sh",
            "-c",
            command,
        ]

    def run(self, command, log):
        """Return the exit code and the output. Some programs report their use, so none gets a network."""
        with only_loopback(), open(self.folder / log, "w") as output:
            pipes = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            process = subprocess.Popen(self.words(command), cwd=self.folder, **pipes)
        try:
            return process.wait(), (self.folder / log).read_text()
        finally:
            process.terminate()

    def batches(self, kind="trained"):
        file = self.folder / kind
        return list(map(json.loads, file.read_text().splitlines())) if file.exists() else []

    def samples(self, kind="trained"):
        return [sample for batch in self.batches(kind) for sample in batch["samples"]]

    def epoch(self, number):
        samples = self.samples()
        return samples[number * len(samples) // EPOCHS : (number + 1) * len(samples) // EPOCHS]

    def load(self):
        """Load the saved model in its own program, and return a digest of the weights."""
        code, output = self.run(self.program.load, "load.log")
        assert code == 0, output
        return re.search(r"weights (\w{40})", output)[1]


def joining(arguments, command):
    return f"exec {sys.executable} -m stretto join {arguments} -- {command}"


def tally(machines):
    samples = [sample for machine in machines for sample in machine.samples()]
    rates = [batch["rate"] for batch in machines[0].batches()]
    return {
        "batches": max(len(machine.batches()) for machine in machines),
        "trained": len(samples),
        "distinct": len(set(samples)),
        "distinct by epoch": sum(len(set(chain(*(m.epoch(number) for m in machines)))) for number in range(EPOCHS)),
        "evaluated": min(len(machine.samples("evaluated")) for machine in machines),
        "last rate": round(rates[-1] / max(rates), 2) if any(rates) else None,
    }


def run_alone(program, folder):
    machine = Machine(program, folder / "0")
    code, output = machine.run(program.train, "train.log")
    assert code == 0 and machine.samples(), output
    return tally([machine])


def run_joined(program, folder, alone, options=""):
    """Return the tally of two machines, with a ``verdict``: "right", "warned", "refused", or what is wrong."""
    machines = [Machine(program, folder / str(number)) for number in range(2)]
    command = joining(f"--local 2 {options}", f"env -C ../{{machine}} {program.train}")
    code, output = machines[0].run(command, "train.log")
    joined = tally(machines)
    if code:
        is_refused = program.refusal and program.refusal in output
        return joined | {"verdict": "refused" if is_refused else f"exit code {code}"}
    faults = "; ".join(find_faults(program, machines, alone, joined))
    if program.warning and program.warning in output:
        faults = {EVALUATION: "warned", SCHEDULE: WARNED_SCHEDULE}.get(faults, faults)
    return joined | {"verdict": faults or "right"}


def find_faults(program, machines, alone, joined):
    if program.has_epochs:
        if any(joined[count] != alone[count] for count in ("trained", "distinct", "distinct by epoch")):
            yield "samples are repeated or missed"
        if joined["batches"] > alone["batches"] / 2 + EPOCHS:
            yield "a machine trains more than half of the batches"
    else:
        pairs = zip(*(machine.batches() for machine in machines), strict=False)
        if sum(a["samples"] == b["samples"] for a, b in pairs) >= joined["batches"] / 8:
            yield "the machines train the same batches"
    if abs(joined["trained"] / joined["batches"] / 2 / (alone["trained"] / alone["batches"]) - 1) > 0.25:
        yield "the batches have another size"
    if joined["evaluated"] != alone["evaluated"]:
        yield EVALUATION
    if alone["last rate"] is not None and abs(joined["last rate"] - alone["last rate"]) > 0.1:
        yield SCHEDULE
    is_only_one = "only machine" in (machines[0].folder / "train.log").read_text()
    if is_only_one and not program.steps_after_saving:  # the other may be ended before it saves
        yield ONE_FINAL_MODEL
    elif len({machine.load() for machine in machines}) > 1 and not program.saves_average:
        yield DIFFERENT_WEIGHTS


def try_joined(program, folder, alone):
    """Run a program as it is, and with its options if it needs them. Return the results by options."""
    results = {"": run_joined(program, folder / "plain", alone)}
    if program.options and results[""]["verdict"] in NEEDS_OPTIONS:
        results[program.options] = run_joined(program, folder / "options", alone, program.options)
    return results


def is_acceptable(results):
    options, last = list(results.items())[-1]
    return last["verdict"] in ("right", "warned") or (last["verdict"] == "refused" and not options)
