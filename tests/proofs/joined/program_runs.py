"""Runs a program alone or joined, and judges it by the observer's tally."""

import atexit
import hashlib
import json
import re
import shutil
import subprocess
import sys
from collections import Counter, defaultdict
from tempfile import TemporaryDirectory

import numpy
from program_installs import HERE, ROOT, copy_source, install
from program_recipes import find_shortfalls, has_recipe, shares_steps
from programs import Source
from support.network_namespaces import only_loopback

PATIENCE = 900
"""Seconds."""
CHECKPOINTS = ("checkpoint-*", "*.pt", "*.pth", "*.pth.tar", "*.ckpt", "step-*", "checkpoints/0*", "lora*.safetensors")
EVALUATION = "a machine evaluates another number of samples"
ONE_FINAL_MODEL = "only one machine has the final model"
DIFFERENT_WEIGHTS = "the machines save different weights"
WHOLE_STEPS = 8
"""All machines may compute these in full: the first two, and those whose batches a loader has read by then."""
TURNS = "--divide turns"
SHARE = "--share 1,1"
PREPARED = {}
"""For each command that makes inputs, a copy of the working folder after that command."""


class Machine:
    """A working folder, and a way to run commands in it."""

    def __init__(self, program, folder):
        self.program, self.folder = program, folder
        self.environ = {
            "HOME": str(folder),
            "PATH": f"{install(program.environment)}/bin:/usr/sbin:/usr/bin",
            "PYTHONPATH": f"{HERE}/observer:{ROOT}",
            "TALLY": program.tally,
            "AWAITS_BACKWARD": "1" if program.accumulates else "",
            "OMP_NUM_THREADS": "1",
            "HF_HUB_OFFLINE": "1",
            "HF_HOME": "cache",
            "YOLO_OFFLINE": "true",
            "DO_NOT_TRACK": "1",
            "TQDM_DISABLE": "1",
            "DS_ACCELERATOR": "cpu",
            "KERAS_BACKEND": "torch",
        }
        shutil.copytree(HERE / "scripts", folder, dirs_exist_ok=True)
        if isinstance(program.origin, Source):
            copy_source(program.origin, folder)
        program.write(folder)
        if program.prepare:
            self.prepare()

    def prepare(self):
        """A command's imports take longer than the training, so later machines get a copy of its results."""
        command = self.program.prepare
        if command in PREPARED:
            shutil.copytree(PREPARED[command].name, self.folder, dirs_exist_ok=True)
            return
        code, output = self.run(command, "prepare.log")
        assert code == 0, output
        PREPARED[command] = TemporaryDirectory()
        atexit.register(PREPARED[command].cleanup)
        shutil.copytree(self.folder, PREPARED[command].name, dirs_exist_ok=True)

    def words(self, command, **environ):
        return [
            "env",
            "-i",
            *map("=".join, (self.environ | environ).items()),
            "timeout",
            "-k30",
            str(PATIENCE),
            "sh",
            "-c",
            command,
        ]

    def start(self, command, log, **environ):
        """Some programs report their use, so none gets a network."""
        with only_loopback(), open(self.folder / log, "w") as output:
            pipes = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            return subprocess.Popen(self.words(command, **environ), cwd=self.folder, **pipes)

    def run(self, command, log):
        """Return the exit code and the output."""
        process = self.start(command, log)
        try:
            return process.wait(), (self.folder / log).read_text()
        finally:
            process.terminate()

    def batches(self, kind="trained"):
        file = self.folder / kind
        return list(map(json.loads, file.read_text().splitlines())) if file.exists() else []

    def samples(self, kind="trained"):
        return [sample for batch in self.batches(kind) for sample in batch["samples"]]

    def forget_earlier_starts(self):
        """Keep the notes of each rank's last process, and return how many samples earlier processes have trained."""
        before = len(self.samples())
        last = {batch["rank"]: batch["process"] for batch in self.batches()}.values()
        for kind in ("trained", "computed", "evaluated"):
            kept = [json.dumps(batch) + "\n" for batch in self.batches(kind) if batch["process"] in last]
            (self.folder / kind).write_text("".join(kept))
        return before - len(self.samples()) + self.count_archived_samples()

    def count_archived_samples(self):
        """A script that insists on a new output folder makes Stretto move the files of its first start aside."""
        files = self.folder.glob(".before-restart/*/first-start/trained")
        return sum(len(self.samples(file.relative_to(self.folder))) for file in files)

    def samples_by_step(self):
        steps = defaultdict(Counter)
        for batch in self.batches():
            steps[batch["step"]].update(batch["samples"])
        return steps

    def checkpoints(self):
        paths = (path for pattern in CHECKPOINTS for path in self.folder.rglob(pattern))
        return sorted(
            path.name for path in paths if not path.parent.match("checkpoint-*") and path.parent.name != "model"
        )

    def weights_in_checkpoints(self):
        return [file.read_bytes() for file in sorted(self.folder.glob("out/checkpoint-*/*.safetensors"))]

    def read_weights(self):
        return next((dict(numpy.load(file)) for file in self.folder.rglob("weights.npz")), None)

    def load(self):
        """Load the saved model in its own program, and return a digest of the weights."""
        code, output = self.run(self.program.load, "load.log")
        assert code == 0, output
        return re.search(r"weights (\w{40})", output)[1]


def joining(arguments, command):
    return f"exec {sys.executable} -m stretto join --all-output {arguments} -- {command}"


def split_epochs(machines):
    """Return the samples of each epoch. Where no steps are observed, the machines are taken to keep pace."""
    batches = [
        (batch["step"], place, batch["samples"])
        for machine in machines
        for place, batch in enumerate(machine.batches())
    ]
    return split([sample for *_, batch in sorted(batches) for sample in batch], machines[0].program.epochs)


def split(samples, epochs):
    size = len(samples)
    return [samples[number * size // epochs : (number + 1) * size // epochs] for number in range(epochs)]


def count_evaluated(machines):
    """``Trainer`` divides an evaluation after its first batch. Shards of a loader would differ from the start."""
    samples = [machine.samples("evaluated") for machine in machines]
    if samples[0][:1] == samples[-1][:1] and set(samples[0]) != set(samples[-1]):
        return (Counter(samples[0]) | Counter(samples[-1])).total()
    return min(map(len, samples))


def list_steps(machines):
    """Return the samples of each shared step. A batch that stays whole on a machine counts once."""
    first, *others = (machine.samples_by_step() for machine in machines)
    for other in others:
        for step, samples in other.items():
            is_part = samples < first[step] or first[step] < samples or step < WHOLE_STEPS
            is_repeat = first[step] == samples or (is_part and machines[0].program.has_epochs)
            first[step] = first[step] | samples if is_repeat else first[step] + samples
    return [sorted(first[step].elements()) for step in sorted(first)]


def tally(machines):
    samples = [sample for machine in machines for sample in machine.samples()]
    by_step = defaultdict(list)
    for machine in machines:
        for batch in machine.batches():
            by_step[batch["step"]].append(batch["rate"])
    rates = [min(by_step[step]) for step in sorted(by_step)]  # minimind sets a rate for each micro-batch
    computed = max(len(machine.samples("computed") or machine.samples()) for machine in machines)
    work = {"work": computed}
    if machines[0].program.tally == "latents":  # The observer sees a frozen encoder, and not the model that trains.
        work = {"work": max(len(machine.samples()) for machine in machines), "encoded": computed}
    return {
        "steps": len(rates),
        **work,
        "batches": max(len(machine.batches()) for machine in machines),
        "trained": len(samples),
        "distinct": len(set(samples)),
        "distinct by epoch": sum(len(set(epoch)) for epoch in split_epochs(machines)),
        "evaluated": count_evaluated(machines),
        "last rate": round(rates[-1] / max(rates), 2) if any(rates) else None,
        "warm-up": rates.index(max(rates)) if rates else 0,
        "rates": hashlib.sha1(" ".join(f"{rate:.5e}" for rate in rates).encode()).hexdigest()[:8],
        "order": hashlib.sha1(repr(list_steps(machines)).encode()).hexdigest()[:8],
        "checkpoints": machines[-1].checkpoints(),
    }


def run_alone(program, folder):
    """Return the tally, and the weights."""
    machine = Machine(program, folder / "0")
    code, output = machine.run(program.train, "train.log")
    assert code == 0 and machine.samples(), output
    return tally([machine]), machine.read_weights()


def compare_weights(alone, joined):
    """Return their distance, over that which the training has moved them; None unless they have begun equal."""
    if alone is None or joined is None or not numpy.array_equal(alone["initial"], joined["initial"]):
        return None
    distance, moved = (numpy.linalg.norm(alone["final"] - other) for other in (joined["final"], alone["initial"]))
    return float(f"{distance / moved:.2g}")


def run_joined(program, folder, alone, options="", weights=None):
    """Return the tally of two machines, with a ``verdict``: "right", "warned", "refused", or what is wrong."""
    machines = [Machine(program, folder / str(number)) for number in range(2)]
    command = joining(f"--local 2 {options}", f"env -C ../{{machine}} {program.train}")
    code, output = machines[0].run(command, "train.log")
    has_started_again = re.search("scripts start again|Its script starts again", output)
    wasted = max(machine.forget_earlier_starts() for machine in machines) if has_started_again else 0
    if trainer := re.search(r"machine (\d) trains alone", output):
        machines = [machines[int(trainer[1])]]
    joined = tally(machines) | {"machines": len(machines), "claims a match": "It matches" in output}
    joined["work"] += wasted
    joined["difference"] = compare_weights(weights, machines[0].read_weights())
    if code:
        is_refused = (program.refusal and program.refusal in output) or "cannot take turns" in output
        return joined | {"verdict": "refused" if is_refused else f"exit code {code}"}
    find = find_faults_of_one_machine if trainer else find_faults_of_turns if options == TURNS else find_faults
    faults = "; ".join(find(program, machines, alone, joined))
    if faults == EVALUATION and program.warning and program.warning in output:
        faults = "warned"
    return joined | {"verdict": faults or "right"}


def list_differences(alone, joined, *counts):
    return [f"{count}: {joined[count]} instead of {alone[count]}" for count in counts if joined[count] != alone[count]]


def find_faults_of_one_machine(program, machines, alone, joined):
    """It may have shared its first steps, if the run claims no match."""
    machines[0].load()
    counts = ["evaluated", "checkpoints", *["trained"] * joined["claims a match"]]
    counts += ["steps", "rates"] * has_recipe(alone)
    return list_differences(alone, joined, *counts)


def find_faults_of_turns(program, machines, alone, joined):
    yield from list_differences(alone, joined, "evaluated", "checkpoints", *["distinct"] * program.has_epochs)
    last_step = max(batch["step"] for machine in machines for batch in machine.batches())
    if last_step + 1 < alone["steps"]:  # (the tally has only steps with samples that the observer knows)
        yield "the script makes fewer steps"
    if not have_one_model(*machines):
        yield DIFFERENT_WEIGHTS


def find_faults_of_shared_steps(program, machines, alone, joined):
    samples = [sample for step in list_steps(machines) for sample in step]
    distinct = sum(len(set(epoch)) for epoch in split(samples, program.epochs))
    if len(samples) != alone["trained"] or (program.has_epochs and distinct != alone["distinct by epoch"]):
        yield "samples are repeated or missed"
    a, b = (machine.samples_by_step() for machine in machines)
    if sum(a[step] == b[step] and a[step].total() > 1 for step in a if step >= WHOLE_STEPS) >= len(a) / 3:
        yield "the machines train the same batches"
    if program.keeps_batches and joined["order"] != alone["order"]:
        yield "the steps have other samples than alone"
    if machines[0].weights_in_checkpoints() != machines[1].weights_in_checkpoints():
        yield "the checkpoints of the machines hold different weights"
    yield from find_shortfalls(alone, joined)


def find_faults_of_own_steps(program, machines, alone, joined):
    if program.has_epochs:
        gap = max(abs(joined[count] - alone[count]) for count in ("distinct", "distinct by epoch"))
        if joined["trained"] != alone["trained"] or gap > program.own_repeats * program.epochs * len(machines):
            yield "samples are repeated or missed"
        if joined["batches"] > alone["batches"] / 2 + program.epochs:
            yield "a machine trains more than half of the batches"
    else:
        pairs = zip(*(machine.batches() for machine in machines), strict=False)
        if sum(a["samples"] == b["samples"] for a, b in pairs) >= joined["batches"] / 8:
            yield "the machines train the same batches"
    if program.shares_steps:
        yield "the machines do not share the steps"
    if abs(joined["trained"] / joined["batches"] / 2 / (alone["trained"] / alone["batches"]) - 1) > 0.25:
        yield "the batches have another size"


def have_one_model(a, b):
    """Loading with Transformers takes longer than the training, so equal files are loaded only once."""
    digest = a.load()
    first, second = ([file.read_bytes() for file in sorted(one.folder.glob("out/*.safetensors"))] for one in (a, b))
    return (bool(first) and first == second) or digest == b.load()


def find_faults(program, machines, alone, joined):
    find = find_faults_of_shared_steps if shares_steps(alone, joined) else find_faults_of_own_steps
    yield from find(program, machines, alone, joined)
    if alone["evaluated"] not in (joined["evaluated"], min(len(one.samples("evaluated")) for one in machines)):
        yield EVALUATION
    if alone["last rate"] is not None and abs(joined["last rate"] - alone["last rate"]) > 0.1:
        yield "the schedule ends at another rate"
    is_only_one = "only machine" in (machines[0].folder / "train.log").read_text()
    if is_only_one:  # the other may be ended before it saves
        yield ONE_FINAL_MODEL
    elif not have_one_model(*machines):
        yield DIFFERENT_WEIGHTS


def try_joined(program, folder, alone, weights):
    """Return the results by options. If one machine trains, a larger model may get both, so ask for those too."""
    results = {"": run_joined(program, folder / "plain", alone, "", weights)}
    if results[""]["machines"] == 1 and results[""]["verdict"] != "refused":
        options = SHARE if program.shares_steps else TURNS
        results[options] = run_joined(program, folder / "both", alone, options, weights)
    return results


def is_acceptable(program, results):
    verdicts = ["right", "warned", "refused", *[ONE_FINAL_MODEL] * bool(program.options)]
    return all(result["verdict"] in verdicts for result in results.values())
