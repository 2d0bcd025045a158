"""Others' programs train unchanged under ``stretto join``. docs/details/joined-programs.md says what they need."""

import os
import re
import shlex
import signal
import time

import psutil
import pytest
from program_inputs import EPOCHS, SAMPLES
from program_runs import PATIENCE, Machine, is_acceptable, joining, run_alone, try_joined
from programs import PROGRAMS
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


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_two_imitated_machines_train_what_one_trains_or_refuse_the_program(program, tmp_path):
    results = try_joined(program, tmp_path, run_alone(program, tmp_path / "alone"))
    assert is_acceptable(results), f"{results}; the logs are in {tmp_path}"


@pytest.mark.parametrize(
    "name", ["trl", "llama-factory", "lightning", "diffusers", "nanogpt", "fsdp2", "zero-2", "zero-3"]
)
def test_three_hosts_train_with_one_behind_nat_and_one_killed(name, tmp_path):
    if reason := why_unavailable():
        pytest.skip(reason)
    program, share = PROGRAMS[name], SAMPLES // 3
    with SshHosts(tmp_path, "abc", containers={"c": {}}) as hosts:
        a, b, c = machines = [Host(program, hosts, host) for host in hosts.names]
        for machine, epochs in ((a, 1.75), (b, 1.5), (c, 1.75)):
            machine.hold_at(int(epochs * share))
        a.join("--machines 3")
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
