"""Others' programs train unchanged under ``stretto join``. docs/details/joined-programs.md says what they need."""

import json
import os
import re
import shlex
import signal
import sys
import time
from contextlib import suppress
from dataclasses import replace
from subprocess import Popen

import psutil
import pytest
from program_inputs import EPOCHS, FIRST_SAMPLE, SAMPLES, edit
from program_recipes import ONE_MACHINE, division
from program_results import RESULTS, RUNS, measure, recorded_alone
from program_runs import PATIENCE, SHARE, Machine, is_acceptable, joining, run_joined, split_epochs, tally
from programs import PROGRAMS, TRIED_WITH_EPOCHS
from support.power_cuts import cut_power
from support.ssh_hosts import SshHosts, why_unavailable

pytestmark = pytest.mark.proof


class Host(Machine):
    def __init__(self, program, hosts, name):
        super().__init__(program, hosts.work(name))
        self.hosts, self.name = hosts, name

    def join(self, arguments):
        words = self.words(joining(arguments, self.program.train))
        self.process = self.hosts.start(self.name, *words, output=self.folder / "join.log")

    def hold_at(self, samples):
        (self.folder / "hold").write_text(str(samples))

    @property
    def output(self):
        return (self.folder / "join.log").read_text()


def wait_until(condition, machines):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        for machine in machines:
            assert machine.process.poll() is None and time.monotonic() < deadline, machine.output
        time.sleep(0.3)


@pytest.mark.parametrize("name", PROGRAMS)
def test_the_forecast_names_the_division_of_the_recorded_run(name, tmp_path):
    program = PROGRAMS[name]
    recorded = json.loads(RESULTS.read_text())[name]["joined"]
    joined = recorded.get(SHARE, recorded[""])  # (whether one machine is faster depends on the clock)
    expected = division(recorded_alone(name), joined)
    # Without its length, a tiny training would be taken for a long one.
    options = "" if expected == "epochs" else f"--steps {recorded_alone(name)['steps']}"
    machine = Machine(program, tmp_path)
    plan = f"exec {sys.executable} -m stretto plan {options} --network 10gbit,200us --json plan.json"
    code, output = machine.run(f"{plan} -- {program.train}", "plan.log")
    print(output)
    if code:
        assert joined["verdict"] == "refused" and program.refusal in output
        return
    row = json.loads((tmp_path / "plan.json").read_text())["forecasts"][0]
    named = {"batches": "steps", "slices": "steps"}.get(row["division"], row["division"])
    assert row["trains_alone"] if expected == ONE_MACHINE else named == expected
    assert not list(tmp_path.glob("out/checkpoint-*"))


@pytest.mark.parametrize("name", PROGRAMS)
def test_two_local_machines_train_what_one_trains_or_refuse_the_program(name):
    results = measure(name)["joined"]
    assert is_acceptable(PROGRAMS[name], results), f"{results}; the logs are in {RUNS / name}"


@pytest.mark.parametrize("name", TRIED_WITH_EPOCHS)
def test_two_local_machines_divide_the_epochs_on_request(name, tmp_path):
    program = PROGRAMS[name]
    joined = run_joined(program, tmp_path, recorded_alone(name), f"--divide epochs {program.options}")
    assert joined["verdict"] == ("refused" if program.refusal else "right"), joined


def stop_at(machine, step, stop):
    """Run a job until that step, and return its output."""

    def has_arrived():
        assert job.poll() is None, log.read_text()
        with suppress(FileNotFoundError):  # (a replay hides it)
            return f'"step": {step},' in (machine.folder / "trained").read_text()
        return False

    log = machine.folder.parent / "job.log"
    job = machine.start(joining("", machine.program.train), log, SLOW_FROM=str(step))
    try:
        wait_until(has_arrived, [])
        stop(job)
        job.wait()
    finally:
        cut_power(job)
    return log.read_text()


@pytest.mark.parametrize("name", ["timm", "monai"])
def test_one_machine_ends_with_the_programs_own_weights_also_after_sigterm_and_sigkill(name, tmp_path):
    program, steps = PROGRAMS[name], recorded_alone(name)["steps"]
    alone, unbroken, stopped = (Machine(program, tmp_path / folder) for folder in ("alone", "unbroken", "stopped"))
    assert alone.run(program.train, "../alone.log")[0] == 0
    said = stop_at(stopped, steps // 3, Popen.terminate) + stop_at(stopped, 2 * steps // 3 + 2, cut_power)
    for machine in (unbroken, stopped):
        code, output = machine.run(joining("", program.train), "../joined.log")
        assert code == 0 and "It matches" in output and machine.load() == alone.load(), output
    said += output
    assert said.count("replays its finished steps") == 2 and "begins again" not in said, said


def keep_own_lines(file, machine):
    file.write_text("\n".join(file.read_text().splitlines()[machine::2]))


def keep_own_words(folder, machine):
    """The observer does not see the first words. The best epoch may end between two exchanges, so the last is saved."""
    edit(folder / "main.py", "batchify(corpus.train,", f"batchify(corpus.train[{FIRST_SAMPLE}:].chunk(2)[{machine}],")
    edit(folder / "main.py", "if not best_val_loss or", "if epoch == args.epochs or not best_val_loss or")


WAYS_OUT = {
    "language-model-adamw": ("--data own --steps 192", keep_own_words),
    "grpo": ("--data own", lambda at, m: keep_own_lines(at / "prompts/train.jsonl", m)),
    "opacus": (
        "--data own",
        lambda at, m: edit(at / "with_opacus.py", "tiny.make_data()", f"list(tiny.make_data())[{m}::2]"),
    ),
    "ignite": (
        "--divide epochs",
        lambda at, m: edit(at / "with_ignite.py", "evaluator.run(d)", "torch.no_grad()(evaluator.run)(d)"),
    ),
}


@pytest.mark.parametrize("name", WAYS_OUT)
def test_the_way_out_of_a_refusal_or_a_warning_gives_one_model_in_half_the_batches(name, tmp_path):
    program, (options, change) = PROGRAMS[name], WAYS_OUT[name]
    a, b = machines = [Machine(program, tmp_path / str(number)) for number in range(2)]
    change(a.folder, 0), change(b.folder, 1)
    code, output = a.run(joining(f"--local 2 {options}", f"env -C ../{{machine}} {program.train}"), "train.log")
    assert code == 0 and (program.refusal or program.warning or "cannot") not in output, output
    alone, joined = recorded_alone(name), tally(machines)
    assert (2 * joined["batches"], joined["evaluated"]) == (alone["batches"], alone["evaluated"])
    assert a.load() == b.load() and not set(split_epochs([a])[0]) & set(split_epochs([b])[0])


SHORT_STEPS = {
    "nanogpt": "--gradient_accumulation_steps=1",
    "trl": "--gradient_accumulation_steps 2",
    "llama-factory": "per_device_train_batch_size=2 gradient_accumulation_steps=2",
}
"""The test below pauses the machines every eight samples, and needs steps between the pauses."""


@pytest.mark.parametrize(
    "name", ["trl", "llama-factory", "lightning", "diffusers", "nanogpt", "fsdp2", "zero-2", "zero-3"]
)
def test_three_hosts_divide_epochs_with_one_behind_nat_and_one_killed(name, tmp_path):
    if reason := why_unavailable():
        pytest.skip(reason)
    program, share = PROGRAMS[name], SAMPLES // 3
    if name in SHORT_STEPS:
        program = replace(program, train=f"{program.train} {SHORT_STEPS[name]}")
    with SshHosts(tmp_path, "abc", containers={"c": {}}) as hosts:
        a, b, c = machines = [Host(program, hosts, host) for host in hosts.names]
        for machine, epochs in ((a, 1.75), (b, 1.5), (c, 1.75)):
            machine.hold_at(int(epochs * share))
        a.join("--machines 3 --divide epochs")
        wait_until(lambda: "stretto join " in a.output, [a])
        invitation = shlex.split(re.search(r"^ +stretto join .*", a.output, re.MULTILINE)[0])[2]
        b.join(invitation)
        c.join(invitation)

        wait_until(lambda: len(b.samples()) >= 1.5 * share, machines)
        killed = {batch["process"] for batch in b.batches()}
        os.kill(max(killed), signal.SIGKILL)
        (b.folder / "hold").unlink()
        wait_until(lambda: not any(map(psutil.pid_exists, killed)), machines)
        for samples in range(2 * share, EPOCHS * share - 16, 8):  # a restart needs others that still exchange
            if "restarted" not in b.output:
                for machine in (a, c):
                    machine.hold_at(samples)
                wait_until(lambda samples=samples: min(len(a.samples()), len(c.samples())) >= samples, machines)
                time.sleep(1)
        wait_until(lambda: "restarted" in b.output, machines)
        wait_until(lambda: b.batches()[-1]["process"] not in killed, machines)
        for machine in (a, c):
            (machine.folder / "hold").unlink()
        for machine in machines:
            assert machine.process.wait(PATIENCE) == 0, machine.output

        assert "has the current weights" in b.output
        assert len(a.samples()) == len(c.samples()) >= EPOCHS * share
        if program.has_epochs:
            assert sorted(sample for host in machines for sample in host.samples()[:share]) == list(range(SAMPLES))
        assert c.load()
