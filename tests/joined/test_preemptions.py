"""Signals as schedulers and shutdowns send them: to any of a job's processes, in any order, and then SIGKILL."""

import errno
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import psutil
import pytest
import torch
from stopped_jobs import real_pace_jobs as real_pace_jobs
from support.forked import ForkedPopen
from support.network_namespaces import only_loopback
from support.ports import free_port
from support.power_cuts import cut_power, list_processes, send
from support.stores import seaweedfs
from test_parked_weights import large_model as large_model

from stretto.hooks.script.rank import Rank
from stretto.launch.hosts.run_folder import RunFolder
from stretto.launch.locks import lock_file

pytestmark = [pytest.mark.network, pytest.mark.slow, pytest.mark.usefixtures("large_model")]
GRACE = 10.0
SIGNALS = [(signal.SIGTERM,), (signal.SIGTERM, signal.SIGHUP), (signal.SIGUSR1, signal.SIGTERM)]
ORDERS = {
    "launcher": lambda processes, _: processes[:1],
    "parents first": lambda processes, _: processes,
    "workers first": lambda processes, _: processes[::-1],
    "any order": lambda processes, rng: rng.sample(processes, len(processes)),
}
TRAININGS = {
    "plain": {"habits": ("norm", "dropout", "average", "open log", "checkpoint"), "workers": 2, "augments": "numpy"},
    "trainer": {"loop": "trainer", "habits": ("dropout", "checkpoint")},
    "lightning": {"loop": "lightning", "habits": ("norm", "best file"), "workers": 2, "persists": True},
}


def is_alive(process):
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


def wait_until(condition, seconds=100.0):
    deadline = time.monotonic() + seconds
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.005)
    return condition()


def preempt(job, numbers, choose, pause=0.0, grace=GRACE):
    """The processes of a job count also after their parent has ended."""
    processes = set(found := list_processes(job))
    for number in numbers:
        for process in choose(found):
            send([process], number)
            time.sleep(pause)

    def have_ended():
        processes.update(child for process in list(processes) if is_alive(process) for child in list_processes(process))
        return not any(map(is_alive, processes))

    wait_until(have_ended, grace)
    send(processes, signal.SIGSTOP)
    have_ended()
    send(processes, signal.SIGKILL)
    assert wait_until(have_ended)


def find_saved_step(said):
    return int(max(re.findall(r"and continues: step ([\d,]+) is saved", said), default="0").replace(",", ""))


def run_storm(training, rng, stops, monkeypatch):
    """Return how many steps were repeated after each stop with full grace."""
    monkeypatch.setenv("PASS_SECONDS", "0.03")
    repeated, reached = [], None

    def interrupt(job):
        nonlocal reached
        said = (training.top / "said").read_text
        assert wait_until(lambda: re.search("begins on this machine|, and continues", said()))
        saved = find_saved_step(said())
        repeated.extend([] if reached is None else [reached - saved])
        if rng.random() < 0.15:  # (in the setup, or in the replay)
            time.sleep(rng.uniform(0, 1.5))
        else:
            steps = rng.randint(3, 14)
            assert wait_until(lambda: training.step >= saved + steps), said()
            time.sleep(rng.uniform(0, 0.1))
        numbers, order = rng.choice(SIGNALS), rng.choice(list(ORDERS))
        pause, grace = rng.choice([0, 0, 0.02, 0.2]), rng.choice([GRACE, GRACE, rng.uniform(0, 0.5)])
        print(f"after step {training.step}: {numbers} to {order}, {pause} s apart; SIGKILL after {grace:.2f} s")
        preempt(job, numbers, lambda processes: ORDERS[order](processes, rng), pause, grace)
        # A job that has made no step owes nothing for what an earlier SIGKILL has kept from the backup.
        is_judged = grace == GRACE and (training.step > saved or reached is not None)
        reached = max(saved, training.step) if is_judged else None

    for _ in range(stops):
        training.run(interrupt=interrupt)
        if rng.random() < 0.5 and (reached is not None or rng.random() < 0.5):
            shutil.rmtree(training.disk)
    monkeypatch.delenv("PASS_SECONDS")
    assert training.run() == 0
    print("repeated:", repeated)
    return repeated


def check_storm(make_jobs, kind, stops, monkeypatch, bucket=""):
    training = make_jobs(epochs=stops + 3, bucket=bucket, **TRAININGS[kind])
    rng = random.Random(f"{kind} {stops} {os.environ.get('STRETTO_TEST_SEEDS', '')}")
    assert max(run_storm(training, rng, stops, monkeypatch)) <= 1
    assert not training.list_differences() and training.claims_match


def test_a_few_preemptions_each_cost_at_most_a_step(real_pace_jobs, monkeypatch):
    check_storm(real_pace_jobs, "plain", 6, monkeypatch)


@pytest.mark.proof
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("kind", "stops", "store"), [("plain", 45, ""), ("trainer", 20, ""), ("lightning", 20, ""), ("plain", 15, "S3")]
)
def test_a_storm_of_a_hundred_preemptions_ends_as_the_script_alone(real_pace_jobs, monkeypatch, kind, stops, store):
    with ExitStack() as stack:
        if store:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()), "store")
            stack.enter_context(only_loopback())
            for name, value in stack.enter_context(seaweedfs(folder, "runs")).items():
                monkeypatch.setenv(name, value)
            for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
                monkeypatch.delenv(name)
        check_storm(real_pace_jobs, kind, stops, monkeypatch, "s3://runs/mine" if store else "")


LOOP = """
torch.manual_seed(0)
for _ in make_steps(nn.Linear(4, 1), int(os.environ.get("STEPS", 200))):
    time.sleep(0.01)
"""


def at_step(training, step, act):
    def interrupt(job):
        assert wait_until(lambda: training.step >= step)
        act(job)

    return interrupt


def terminate(order):
    return lambda job: preempt(job, [signal.SIGTERM], lambda processes: ORDERS[order](processes, None))


@pytest.mark.parametrize("order", ["launcher", "workers first"])
def test_the_handler_of_a_script_runs_once_and_after_the_last_save(real_pace_jobs, order):
    handler = "signal.signal(signal.SIGTERM, lambda *_: [count(b'H'), time.sleep(1), sys.exit(1)])\n"
    training = real_pace_jobs(source=handler + LOOP)
    training.run(interrupt=at_step(training, 50, terminate(order)))
    reached = training.step
    training.finish()
    assert training.work[0]["H"] == 1 and find_saved_step(training.said) >= reached
    assert not training.list_differences()


def test_a_signal_right_after_the_start_of_the_supervisor_stops_it_too(real_pace_jobs, monkeypatch):
    def start(*arguments, original=RunFolder.start_supervisor):
        supervisor = original(*arguments)
        os.kill(os.getpid(), signal.SIGTERM)
        return supervisor

    monkeypatch.setattr(RunFolder, "start_supervisor", start)
    training = real_pace_jobs(source=LOOP)
    assert training.run() == 128 + signal.SIGTERM
    assert "saving and stopping" in training.said and training.step < 200


def test_a_signal_that_also_ends_the_starting_supervisor_gives_its_own_exit_code(real_pace_jobs, monkeypatch):
    def start(*arguments, original=RunFolder.start_supervisor):
        supervisor = original(*arguments)
        supervisor.kill()
        os.kill(os.getpid(), signal.SIGTERM)
        return supervisor

    monkeypatch.setattr(RunFolder, "start_supervisor", start)
    assert real_pace_jobs(source=LOOP).run() == 128 + signal.SIGTERM


def test_a_second_signal_waits_while_the_script_prepares_its_last_save(real_pace_jobs, monkeypatch):
    def describe(rank, original=Rank._describe, **options):
        if os.environ.pop("HANGS_UP", ""):
            signal.raise_signal(signal.SIGHUP)
        return original(rank, **options)

    monkeypatch.setattr(Rank, "_describe", describe)
    stop = """
    if _[0] == 50 and Path.cwd().name == "project" and not os.path.exists("../stopped"):
        os.mkfifo("../stopped")
        os.environ["HANGS_UP"] = "1"
        signal.raise_signal(signal.SIGTERM)
    """
    training = real_pace_jobs(source=LOOP + stop)
    training.finish()
    assert "trains on after step 51" in training.said and not training.list_differences()


@pytest.mark.parametrize(
    ("order", "has_handler"), [("launcher", True), ("parents first", True), ("parents first", False)]
)
def test_a_warning_leads_to_a_backup_and_ends_nothing(real_pace_jobs, monkeypatch, order, has_handler):
    def warn(job):
        send(ORDERS[order](list_processes(job), None), signal.SIGUSR2)
        assert wait_until(lambda: "is safe in" in (training.top / "said").read_text())
        step = training.step
        assert wait_until(lambda: training.step > step + 100)
        job.terminate()

    handler = "signal.signal(signal.SIGUSR2, lambda *_: count(b'H'))\n" * has_handler
    training = real_pace_jobs(source=handler + LOOP)
    monkeypatch.setenv("STEPS", "1000000")
    training.run(interrupt=at_step(training, 100, warn))
    assert training.work[0]["H"] == has_handler and "starts again" not in training.said


@pytest.mark.parametrize("order", ["launcher", "workers first"])
def test_a_stop_in_the_evaluation_after_an_epoch_waits_for_no_step(real_pace_jobs, monkeypatch, order):
    source = """
        torch.manual_seed(0)
        model, loader = nn.Linear(4, 1), torch.utils.data.DataLoader(torch.randn(30, 4), shuffle=True)
        optimizer = torch.optim.Adam(model.parameters())
        for epoch in range(1, 4):
            for x in loader:
                optimizer.zero_grad()
                model(x).square().mean().backward()
                optimizer.step()
            count(b"<%d>" % epoch)
            time.sleep(float(os.environ.get("EVALUATION", 0)) * (epoch == 2))
        torch.save(model.state_dict(), "out/model.pt")
    """
    training = real_pace_jobs(source=source)
    monkeypatch.setenv("EVALUATION", "1000")
    training.run(interrupt=at_step(training, 2, terminate(order)))
    monkeypatch.delenv("EVALUATION")
    shutil.rmtree(training.disk)
    training.finish()
    assert find_saved_step(training.said) == 60 and not training.list_differences()


def test_workers_that_wait_to_deliver_their_batches_end_with_their_script(real_pace_jobs, monkeypatch):
    source = """
        loader = torch.utils.data.DataLoader([(x, "x" * 99_999) for x in torch.randn(999, 4)], num_workers=4)
        batches = iter(loader)
        for _ in make_steps(nn.Linear(4, 1), int(os.environ.get("STEPS", 3)), lambda: next(batches)[0]):
            time.sleep(0.05)
        del batches  # (a fork lacks the handler by which multiprocessing ends its workers at the exit)
    """
    training = real_pace_jobs(source=source)
    monkeypatch.setenv("STEPS", "999")
    assert training.run(interrupt=at_step(training, 9, lambda job: job.terminate())) == 128 + signal.SIGTERM


def test_a_pool_of_the_script_can_still_be_terminated(real_pace_jobs, monkeypatch):
    monkeypatch.setenv("STEPS", "30")
    pool = "import multiprocessing\nwith multiprocessing.Pool(1) as pool:\n    pool.apply_async(time.sleep, (1000,))"
    assert real_pace_jobs(source=LOOP + pool).run() == 0


def test_a_child_that_gets_sigterm_as_it_is_forked_ends_by_it(real_pace_jobs, monkeypatch):
    monkeypatch.setenv("STEPS", "30")
    forks = """
import signal
for _ in range(30):
    if not (child := os.fork()):
        time.sleep(5)
        os._exit(0)
    os.kill(child, signal.SIGTERM)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGTERM
"""
    assert real_pace_jobs(source=LOOP + forks).run() == 0


def test_a_job_continues_from_a_mount_that_cannot_rename_in_a_home_without_locks(real_pace_jobs, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    def replace(source, target, original=os.replace, **folders):
        return refuse() if "bucket" in Path(target).parts else original(source, target, **folders)

    monkeypatch.setattr("fcntl.flock", refuse)
    monkeypatch.setattr("os.replace", replace)
    training = real_pace_jobs(source=LOOP)
    training.run(interrupt=at_step(training, 50, terminate("launcher")))
    shutil.rmtree(training.disk)
    training.finish()
    assert find_saved_step(training.said) >= 50 and not training.list_differences()


def test_without_flock_a_lock_still_has_one_holder(tmp_path, monkeypatch):
    monkeypatch.setattr("fcntl.flock", Mock(side_effect=OSError(errno.ENOLCK, "")))
    with lock_file(tmp_path / "lock") as first, lock_file(tmp_path / "lock") as second:
        assert first is not None and second is None
    with lock_file(tmp_path / "lock") as later:
        assert later is not None


def test_a_run_with_a_spare_saves_its_last_step_too(real_pace_jobs, monkeypatch):
    def add_spare_and_stop(job):
        run = json.loads(next(training.disk.glob("state/**/0/run.json")).read_text())
        (folder := training.top / "spare").mkdir()
        words = [sys.executable, "-m", "stretto.cli", "join", invite(run["name"]), "--", *training.script]
        with (folder / "said").open("w") as log, monkeypatch.context() as patch:
            patch.chdir(folder)
            patch.setenv("XDG_STATE_HOME", str(folder / "state"))
            spare = ForkedPopen(words, stdout=log, stderr=log)
        try:
            assert wait_until(lambda: "has joined the run" in (training.top / "said").read_text())
            step = training.step
            assert wait_until(lambda: training.step > step + 150)
            terminate("workers first")(job)
        finally:
            cut_power(spare)
            print((folder / "said").read_text())

    def invite(name):
        words = [sys.executable, "-m", "stretto.cli", "invite", name]
        environ = os.environ | {"XDG_STATE_HOME": str(training.disk / "state")}
        printed = subprocess.run(words, env=environ, capture_output=True, text=True, check=True)
        return re.search(r"stretto://\S+", printed.stdout + printed.stderr)[0]

    training = real_pace_jobs(0, "--address=127.0.0.1", source=LOOP)
    monkeypatch.setenv("STEPS", "1000000")
    training.run(interrupt=at_step(training, 20, add_spare_and_stop))
    assert f"the work up to step {training.step + 1:,} is safe" in training.said


STARTED_WORKERS = """
import multiprocessing, os, sys, time
from pathlib import Path

import torch

if __name__ != "__main__" and Path("hold").exists():  # (a worker of the second epoch, in the midst of its imports)
    print("a worker starts.", flush=True)
    while Path("hold").exists():
        time.sleep(0.01)

if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[1])
    context.set_forkserver_preload(["torch"])  # (the step must end within 10 s of the signal)
    (child := context.Process(target=time.sleep, args=(1000,))).start()
    os.kill(child.pid, 15)
    child.join()
    loader = torch.utils.data.DataLoader(torch.randn(9, 4), num_workers=1, multiprocessing_context=context)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters())
    for epoch in range(1000):
        for number, x in enumerate(loader, 1):
            if number < 5:
                model(x).sum().backward()
                optimizer.step()
            else:
                Path("hold").touch()
                break
"""


@pytest.mark.parametrize("method", ["forkserver", pytest.param("spawn", marks=pytest.mark.proof)])
def test_a_shutdown_spares_the_fork_server_and_a_starting_worker_but_no_other_child(tmp_path, method):
    def choose(processes):
        return [*processes, SimpleNamespace(send_signal=lambda _: (tmp_path / "hold").unlink())]

    (tmp_path / "train.py").write_text(STARTED_WORKERS)
    said = (tmp_path / "said").read_text
    words = [sys.executable, "-m", "stretto.cli", "join", "--", sys.executable, "train.py", method]
    with (tmp_path / "said").open("w") as log:
        environ = os.environ | {"XDG_STATE_HOME": str(tmp_path / "state")}
        job = subprocess.Popen(words, cwd=tmp_path, env=environ, stdout=log, stderr=log)
    try:
        assert wait_until(lambda: "a worker starts." in said() or job.poll() is not None)
        preempt(job, SIGNALS[0], choose, grace=60)
    finally:
        cut_power(job)
    assert job.returncode == 128 + signal.SIGTERM and "Error" not in said(), said()
    assert "step 5 is saved" in said()


RANKS = """
import os, time, torch
from torch.utils.data import DataLoader, DistributedSampler
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
data = torch.randn(600, 8)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 200_000))
optimizer = torch.optim.Adam(model.parameters())
for step, x in enumerate(DataLoader(data, 4, sampler=DistributedSampler(data), num_workers=1), 1):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
    print(f"step {step}.", flush=True)
if os.environ["RANK"] == "0":
    torch.save(model.module.state_dict(), "model.pt")
torch.distributed.destroy_process_group()
"""


@pytest.mark.proof
def test_torchrun_behind_a_shell_saves_and_prints_no_traceback(tmp_path):
    def start(*launcher):
        environ = {"XDG_STATE_HOME": str(tmp_path / "state"), "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
        with (tmp_path / "said").open("w") as log:
            words = [*launcher, "sh", "run.sh"]
            return subprocess.Popen(words, cwd=tmp_path, env=os.environ | environ, stdout=log, stderr=log)

    ranks = f"--nproc-per-node=2 --master-addr=127.0.0.1 --master-port={free_port()}"
    (tmp_path / "run.sh").write_text(f"set -e\n{sys.executable} -m torch.distributed.run {ranks} train.py\necho done")
    (tmp_path / "train.py").write_text(RANKS)
    assert start().wait() == 0
    alone = torch.load(tmp_path / "model.pt")
    said, reached = (tmp_path / "said").read_text, 0
    for step, order in [(15, "launcher"), (35, "parents first"), (55, "workers first"), (None, None)]:
        job = start(sys.executable, "-m", "stretto.cli", "join", "--")
        try:
            assert wait_until(lambda: f"step {step}." in said() or job.poll() is not None)  # noqa: B023
        finally:
            preempt(job, SIGNALS[0], lambda processes: ORDERS[order](processes, 0) if order else [], 0.02, 30)  # noqa: B023
        print(said())
        assert "Traceback" not in said() and find_saved_step(said()) >= reached
        reached = max(map(int, re.findall(r"step (\d+)\.$", said(), re.M)))
    assert job.wait() == 0
    torch.testing.assert_close(torch.load(tmp_path / "model.pt"), alone, rtol=0, atol=0)
