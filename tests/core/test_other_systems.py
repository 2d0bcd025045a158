"""On macOS and Windows a script trains alone, and everything else says that it needs Linux.

Both are imitated on Linux: what they lack is removed from Python's modules, and ``/proc`` cannot be opened.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

IMITATION = """
import ctypes, mmap, os, platform, re, select, signal, socket, sys, time
import psutil, torch, torch._dynamo  # (they have their own builds for each system)

def remove(module, pattern):
    for name in [name for name in vars(module) if re.fullmatch(pattern, name)]:
        delattr(module, name)

def refuse_proc(event, arguments):
    if event in ("open", "os.listdir") and str(arguments[0]).startswith(("/proc/", "/sys/", "/dev/shm")):
        raise FileNotFoundError(2, "No such file or directory", arguments[0])

def c_library(name, *args, **options):
    if name is not None:
        raise FileNotFoundError(name)
    if SYSTEM == "Windows":
        raise TypeError("argument of type 'NoneType' is not iterable")
    return object()

platform.system, ctypes.CDLL = lambda: SYSTEM, c_library
sys.addaudithook(refuse_proc)
remove(os, "(memfd|pidfd|eventfd|sched_|posix_f|MFD_|EFD_).*|splice|pipe2|fdatasync|waitid|O_(DIRECT|TMPFILE|PATH)")
remove(select, "epoll|EPOLL.*")
remove(socket, "TCP_(INFO|KEEPIDLE|USER_TIMEOUT|CONGESTION|CORK|QUICKACK)|SO_(PEERCRED|PASSCRED)|SOCK_CLOEXEC")
remove(mmap, "MADV_HUGEPAGE|MAP_POPULATE")
if SYSTEM == "Windows":
    sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios", "pwd", "grp"]))
    remove(os, "fork|register_at_fork|get(e?[ug]id|pgid|loadavg)|killpg|setsid|p(read|write)v?|(read|write)v|uname")
    remove(os, "sysconf|mkfifo|fchmod|O_(CLOEXEC|DIRECTORY|NONBLOCK|NOFOLLOW)|W[A-Z]+|CLD_.*|P_PID")
    remove(select, "poll|POLL.*")
    remove(signal, "SIG(?!INT|TERM|ABRT|FPE|ILL|SEGV|_)[A-Z0-9]+|alarm|pthread_.*|setitimer")
    remove(socket, "AF_UNIX|MSG_DONTWAIT|SO_REUSEPORT|SOCK_SEQPACKET")
    remove(time, "clock_.*|CLOCK_.*")
"""
SCRIPT = """
import stretto.federated, stretto.integrations.torch_backend
from stretto.cli import COMMANDS, main
from stretto.errors import UsageError

def train(strategy, epochs):
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 1)
    with stretto.join(environ={"STRETTO_CHECKPOINT": strategy, "STRETTO_TRACE": "events.jsonl"}) as agent:
        model, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), strategy=strategy)
        steps = 0
        for (x,) in agent.shard(torch.utils.data.TensorDataset(torch.ones(8, 2)), batch_size=2, epochs=epochs):
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            steps += 1
    return steps, model(x).abs().max().item() < 0.01

for strategy in ("allreduce", "auto", "local_sgd"):
    print(strategy, train(strategy, 2), "resumed", train(strategy, 3))

two = {"STRETTO_RANK": "0", "STRETTO_SIZE": "2", "STRETTO_COORDINATOR": "127.0.0.1:1", "STRETTO_SECRET": "0" * 32}
for start in (
    lambda: stretto.join(environ=two),
    lambda: stretto.join(replica="tensor=2"),
    lambda: stretto.rl.Learner(torch.nn.Linear(1, 1)),
    lambda: torch.distributed.init_process_group("stretto", store=torch.distributed.HashStore(), rank=0, world_size=1),
    lambda: stretto.federated.simulate(print, clients=2, rounds=1),
):
    try:
        start()
    except UsageError as e:
        print(e)

arguments = {"predict": ["--help"], "invite": ["--machines=2", "--address=pod:10027"]}
for command in COMMANDS:
    try:
        main([command, *arguments.get(command, [])])
    except SystemExit as end:
        if end.code == 0:
            print("works:", command)
"""
WORK_EVERYWHERE = ["codecs", "invite", "predict", "strategies"]


@pytest.mark.slow
@pytest.mark.parametrize("system", ["Windows", pytest.param("Darwin", marks=pytest.mark.proof)])
def test_a_script_trains_alone_and_all_else_asks_for_linux(system: str, tmp_path: Path) -> None:
    from stretto.cli import COMMANDS

    command = [sys.executable, "-c", f"SYSTEM = {system!r}{IMITATION}{SCRIPT}"]
    run = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stderr
    refusal = f"needs Linux, and this is {system.replace('Darwin', 'macOS')}"
    assert run.stdout.count("(8, True) resumed (4, True)") == 3, run.stdout
    assert "stretto://pod:10027/2/" in run.stdout
    assert run.stdout.count(refusal) == 5, run.stdout
    assert sorted(line[7:] for line in run.stdout.splitlines() if line.startswith("works: ")) == WORK_EVERYWHERE
    assert run.stderr.count(refusal) == len(COMMANDS) - len(WORK_EVERYWHERE), run.stderr
