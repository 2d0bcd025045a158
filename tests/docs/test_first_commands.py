"""The README's own lines work in a fresh clone, and on hosts that were just rented."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from support.images import PYTHON, UV, write_program
from support.ssh_hosts import SshHosts, why_unavailable
from support.ssh_lab import PATIENCE

ROOT = Path(__file__).parents[2]
MAKE, INSTALL, QUICK_START = (
    block.splitlines() for block in re.findall(r"```bash\n(.*?)```", (ROOT / "README.md").read_text("utf-8"), re.S)[:3]
)
USER = """
import os, pty, sys
def read(terminal):
    data = os.read(terminal, 65536)
    if b"(yes/no" in data:
        os.write(terminal, sys.argv[1].encode() + b"\\n")
    return data
sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[2:], read)))
"""
"""Runs a command in a terminal, and gives each question of ssh the same answer."""
STARTUP = """
case $- in *i*) ;; *) return;; esac
export PATH=~/venv/bin:$PATH HF_TOKEN=hf_secret
"""
BEFORE_SCRIPT = """
import os, sys
sys.modules["stretto"] = None
assert os.getuid() and os.environ["HF_TOKEN"] and os.environ["IN_VENV"]
"""


def test_the_tutorial_installs_as_the_readme_does_and_its_script_knows_nothing_of_stretto():
    assert INSTALL[0] in (ROOT / "docs/tutorial.md").read_text("utf-8")
    assert "stretto" not in (ROOT / "examples/tutorial/plain.py").read_text("utf-8").lower()


@pytest.mark.proof
@pytest.mark.network
def test_a_fresh_clone_runs_the_demo_installs_and_joins(tmp_path):
    """This really installs, from pip's index. A backend that uv refuses keeps it away from the index of PyTorch."""
    clone, home = tmp_path / "clone", tmp_path / "home"
    subprocess.run(["git", "checkout-index", "--all", f"--prefix={clone}/"], cwd=ROOT, check=True)
    home.mkdir()
    path = os.pathsep.join(folder for folder in os.get_exec_path() if not folder.startswith(sys.prefix))
    environ = {"XDG_CACHE_HOME": str(Path.home() / ".cache"), "XDG_CONFIG_HOME": str(Path.home() / ".config")}
    environ |= os.environ | {
        "HOME": str(home),
        "PATH": path,
        "XDG_STATE_HOME": str(home),
        "MAKEFLAGS": "",
        "MAKELEVEL": "",
    }

    def run(*lines):
        command = ["bash", "-ec", "\n".join(["exec 2>&1", *lines])]
        ended = subprocess.run(command, cwd=clone, env=environ, stdout=subprocess.PIPE, text=True, check=False)
        print(ended.stdout)
        assert ended.returncode == 0
        return ended.stdout

    try:
        results = run(MAKE[0]).partition("== results")[2]
        assert re.search(r"steps per epoch.* 45 +23\n", results) and "stretto join --local 2 --" in results
        assert [float(value) > 95 for value in re.findall(r"(\S+)%", results)] == [True, True]
        assert "-m pytest" in run(f"MAKEFLAGS=--dry-run {MAKE[1]}")
        said = run("export UV_TORCH_BACKEND=unreachable", *INSTALL)
        assert "default build" in said and "all machines have the final model" in said
        assert (clone / "out-1/model.pt").exists()
    finally:
        for folder in (clone, home):
            shutil.rmtree(folder)


@pytest.fixture
def hosts():
    """Hosts with real sshd, unknown keys and the user ubuntu, who cannot enter the home of the laptop."""
    if (reason := why_unavailable()) is not None:
        pytest.skip(reason)
    if subprocess.run(
        ["setpriv", "--reuid=65534", "env", sys.executable, "-Ic", "import stretto"], check=False
    ).returncode:
        pytest.skip("needs a clone and a Python that other users can read")
    with (
        tempfile.TemporaryDirectory() as name,
        SshHosts(folder := Path(name), [*"abc", "laptop"], user="ubuntu") as hosts,
    ):
        folder.chmod(0o755)
        (folder / "laptop").chmod(0o700)
        (folder / "known_hosts").write_text("")
        (folder / "laptop/env").symlink_to(sys.prefix)
        write_program(folder / "laptop/bin/stretto", 'exec ~/env/bin/python -m stretto "$@"')
        write_program(folder / "laptop/bin/ssh", f'exec {shutil.which("ssh")} -F {folder}/ssh_config "$@"')
        shutil.copy(ROOT / "examples/tutorial/digits.csv.gz", hosts.work("laptop"))
        (hosts.work("laptop") / "train.py").write_text(
            BEFORE_SCRIPT + (ROOT / "examples/tutorial/plain.py").read_text()
        )
        for host in "abc":
            (folder / host / ".profile").write_text(STARTUP)
            write_program(folder / host / "venv/bin/python", f"IN_VENV=1 {PYTHON}")
            write_program(folder / host / "venv/bin/uv", UV)
        yield hosts


def type_in(hosts, line, answer="yes"):
    """Return the exit code and the output of a line on the laptop. Without an answer, it has no terminal."""
    (output := hosts.folder / "output").write_text("")
    user = (sys.executable, "-c", USER, answer) if answer else ()
    code = hosts.start("laptop", *user, "bash", "-c", f"PATH=~/bin:$PATH; {line}", output=output).wait(PATIENCE)
    print(said := output.read_text())
    return code, said


@pytest.mark.proof
@pytest.mark.network
def test_the_quick_start_trains_on_hosts_that_were_just_rented(hosts):
    code, said = type_in(hosts, QUICK_START[0])
    assert code == 0 and (hosts.work("laptop") / "out/model.pt").exists()
    assert [said.count(text) for text in ("(yes/no", "installing Stretto", "directory there is ~/work")] == [3, 3, 1]
    assert "hf_secret" not in said + type_in(hosts, "stretto logs")[1]


@pytest.mark.proof
@pytest.mark.network
def test_the_first_error_is_shown_with_its_host(hosts):
    script = hosts.work("laptop") / "train.py"
    failure = 'if os.uname().nodename == "b":\n            raise torch.OutOfMemoryError("no room")\n        '
    script.write_text(script.read_text().replace("optimizer.step()", failure + "optimizer.step()"))
    code, said = type_in(hosts, QUICK_START[0])
    assert code == 1 and "OutOfMemoryError: no room" in said and "on b, the training ended" in said
    assert "b 1| torch.OutOfMemoryError: no room" in type_in(hosts, "stretto logs")[1]


@pytest.mark.proof
@pytest.mark.network
def test_no_host_key_is_accepted_against_the_user_or_after_a_change(hosts):
    known, line = hosts.folder / "known_hosts", QUICK_START[0]
    strict = line.replace("--install", "--ssh 'ssh -o StrictHostKeyChecking=yes'")
    for typed, answer, questions in (line, "", 0), (line, "no", 3), (strict, "yes", 0):
        code, said = type_in(hosts, typed, answer)
        assert (code, said.count("(yes/no"), known.read_text()) == (2, questions, "")
        assert "confirm the fingerprint" in said and "password" not in said
    known.write_text(other := f"* {(hosts.folder / 'user_key.pub').read_text()}")
    code, said = type_in(hosts, line)
    assert code == 2 and "host key has changed" in said and "accept-new" not in said and known.read_text() == other
