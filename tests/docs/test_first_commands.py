"""The README's own lines work in a fresh clone, and on hosts that were just rented."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest
from support.images import PYTHON, UV, write_program
from support.ssh_hosts import SshHosts, why_unavailable
from support.ssh_lab import PATIENCE

from stretto.autotune.auto import parse_strategy_or_auto
from stretto.cli import main

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text("utf-8")
MAKE, INSTALL, QUICK_START = (block.splitlines() for block in re.findall(r"```bash\n(.*?)```", README, re.S))
METHODS = re.findall(r"^\| (.*) \| `(.*)` \|$", README, re.M)
"""Each row of the library's table: its textbook terms, and its command."""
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


@pytest.mark.parametrize("script", ["plain.py", "trainer.py"])
def test_the_first_scripts_know_nothing_of_stretto(script):
    assert "stretto" not in (ROOT / "examples/tutorial" / script).read_text("utf-8").lower()


def test_the_names_beside_the_textbook_terms_are_strategies():
    names = [name for terms, _ in METHODS for name in re.findall(r"`(.*?)`", terms)]
    assert names and all(map(parse_strategy_or_auto, names))


def assert_has_learned(said):
    accuracy, percent = re.findall(r"accuracy (\d+\.\d+)( ?%)?", said)[-1]
    assert float(accuracy) > (85 if percent else 0.85)


@pytest.mark.slow
@pytest.mark.network
@pytest.mark.usefixtures("forked_agents")
@pytest.mark.parametrize("command", [command for _, command in METHODS])
def test_each_command_of_the_library_trains(command, monkeypatch, capfd):
    """Most trainings are shortened here. A proof below runs the commands as they are."""
    monkeypatch.chdir(ROOT)
    program, *arguments = shlex.split(command)
    if program == "python":
        arguments = ["run", "--agents=1", *arguments]
    elif "cartpole" in arguments:
        pytest.importorskip("stable_baselines3")
        from stretto.workloads.worlds import WORLDS

        monkeypatch.setitem(WORLDS, "cartpole", replace(WORLDS["cartpole"], steps=2000))
        arguments += ["--agents=2"]
    elif "digits" in arguments:
        # With these, timing decides the order or the kind of the updates. Only the end of such a training repeats.
        follows_timing = not {"ssp", "auto(bandit)"}.isdisjoint(arguments)
        arguments += ["--agents=2"] if follows_timing else ["--agents=2", "--epochs=4"]
    with pytest.raises(SystemExit) as ending:
        main(arguments)
    print(said := "".join(capfd.readouterr()))
    assert not ending.value.code
    if "cartpole" not in command:  # (tests/rl checks what it learns)
        assert_has_learned(said)


@pytest.fixture
def in_new_clone(tmp_path):
    """Runs lines in a copy of Git's index, with a new home. They really install, from pip's index."""
    clone = tmp_path / "clone"
    subprocess.run(["git", "checkout-index", "--all", f"--prefix={clone}/"], cwd=ROOT, check=True)
    (home := tmp_path / "home").mkdir()
    path = os.pathsep.join(folder for folder in os.get_exec_path() if not folder.startswith(sys.prefix))
    environ = {"XDG_CACHE_HOME": str(Path.home() / ".cache"), "XDG_CONFIG_HOME": str(Path.home() / ".config")}
    environ |= {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "PYTHON", "STRETTO"))}
    environ |= {"HOME": str(home), "PATH": path, "XDG_STATE_HOME": str(home)}

    def run(*lines):
        command = ["timeout", "-k30", "1800", "bash", "-ec", "\n".join(["exec 2>&1", *lines])]
        ended = subprocess.run(command, cwd=clone, env=environ, stdout=subprocess.PIPE, text=True, check=False)
        print(f"$ {lines[-1]}\n{ended.stdout}")
        assert ended.returncode == 0
        return ended.stdout

    yield run
    for folder in (clone, home):
        shutil.rmtree(folder)


@pytest.mark.proof
@pytest.mark.network
def test_in_a_new_clone_the_demo_ends_as_the_readme_shows(in_new_clone):
    said = in_new_clone(MAKE[0])
    (shown,) = re.findall(r"```text\n(.*?)```", README, re.S)
    figures = r"\d+\.\d+"  # (the last digit may differ with the CPU)
    assert re.sub(figures, "", shown) in re.sub(figures, "", said) and "kill -9" in said and len(said.splitlines()) < 40
    assert "-m pytest" in in_new_clone(f"MAKEFLAGS=--dry-run {MAKE[1]}")


@pytest.mark.proof
@pytest.mark.network
def test_in_a_new_clone_the_quick_start_installs_and_joins(in_new_clone, tmp_path):
    """A backend that uv refuses keeps it away from the index of PyTorch."""
    said = in_new_clone("export UV_TORCH_BACKEND=unreachable", *INSTALL)
    assert "default build" in said and "epoch 2: 45 steps" in said and "the run has finished" in said
    assert len({(tmp_path / f"clone/out-{machine}/model.pt").read_bytes() for machine in (0, 1)}) == 1


@pytest.mark.proof
@pytest.mark.network
def test_in_a_new_clone_each_command_of_the_library_trains(in_new_clone):
    (install,) = re.findall(r"`(pip install .*?)`", README)
    activate = "source ~/venv/bin/activate"
    in_new_clone("python3 -m venv ~/venv", activate, "export PIP_CONSTRAINT=$PWD/constraints.txt", install)
    assert METHODS
    for _, command in METHODS:
        said = in_new_clone(activate, command)
        if "cartpole" not in command:  # (tests/rl checks what it learns)
            assert_has_learned(said)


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
    try:
        code = hosts.start("laptop", *user, "bash", "-c", f"PATH=~/bin:$PATH; {line}", output=output).wait(PATIENCE)
    finally:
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
    assert code == 1 and "OutOfMemoryError: no room" in said and "machine 1 (b) ended with exit code 1" in said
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
