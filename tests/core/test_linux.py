"""What Stretto needs from Linux, without the functions that some Pythons and kernels lack."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from stretto.core import linux


@pytest.mark.parametrize("has_function", [True, False], ids=["glibc 2.27", "older glibc"])
def test_a_memory_file_can_be_opened_through_proc(has_function: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not has_function:
        old = SimpleNamespace(syscall=linux.libc().syscall)
        monkeypatch.setattr(linux, "libc", lambda: old)
    with open(linux.memory_file("example"), "wb", buffering=0) as file:
        file.write(b"content")
        path = Path(f"/proc/self/fd/{file.fileno()}")
        assert path.read_bytes() == b"content"
        assert "memfd:example" in os.readlink(path)
        assert not os.get_inheritable(file.fileno())


def test_waiting_for_a_child_leaves_its_exit_code() -> None:
    with subprocess.Popen(["sh", "-c", "read line; exit 3"], stdin=subprocess.PIPE) as child:
        assert not linux.wait_for_exit(child.pid, 0.01)
        child.stdin.close()
        assert linux.wait_for_exit(child.pid, 60)
        assert child.wait() == 3


def test_the_end_of_a_process_that_is_no_child_is_noticed() -> None:
    command = ["sh", "-c", "exec 3<&0; cat <&3 >/dev/null & echo $!"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        orphan = int(parent.stdout.readline())
        assert not linux.has_exited(orphan)
    assert linux.wait_for_exit(orphan, 60)


LIKE_CONDA = """
import os
for name in ("pidfd_open", "memfd_create", "MFD_CLOEXEC"):
    vars(os).pop(name, None)
"""
TWO_AGENTS = """
import os, stretto
assert not hasattr(os, "memfd_create")
agent = stretto.join()
print(agent.gather(agent.rank))
"""


@pytest.mark.proof
@pytest.mark.slow
@pytest.mark.network
def test_two_agents_run_on_a_python_without_pidfd_open_and_memfd_create(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(LIKE_CONDA)
    (tmp_path / "train.py").write_text(TWO_AGENTS)
    command = [sys.executable, "-m", "stretto", "run", "--agents", "2", "train.py"]
    environ = os.environ | {"PYTHONPATH": str(tmp_path)}
    run = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)
    assert (run.returncode, run.stdout.count("[0, 1]")) == (0, 2), run.stderr
