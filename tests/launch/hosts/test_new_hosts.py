"""A host has its own folders, its own startup files, and the libraries of another PyTorch."""

import os
import shutil
import subprocess
import sys
from types import SimpleNamespace

import msgspec
import psutil
import pytest
from support.images import write_program
from support.launched_scripts import wait_until

from stretto.launch.hosts import checks, programs
from stretto.launch.hosts.admission import Application
from stretto.launch.hosts.folders import place_of, settle_folder
from stretto.launch.hosts.launcher import parse_hosts
from stretto.launch.hosts.remote import version
from stretto.launch.hosts.run import Job
from stretto.launch.hosts.ssh import HostError


@pytest.fixture
def terminal(tmp_path):
    def ask(startup):
        (tmp_path / ".profile").write_text(f"case $- in *i*) ;; *) return;; esac\n{startup}\n")
        return programs.terminal_environment({"HOME": str(tmp_path), "SHELL": "/bin/bash", "PATH": "/of/ssh:/bin"})

    return ask


def test_a_command_gets_the_variables_of_a_terminal_that_greets_asks_and_enters_tmux(terminal, capfd):
    environ, warning = terminal(
        '[ -n "$TMUX" ] || exit; read answer; set -x; export PATH=/venv/bin TOKEN="a\n=b"; printf "$TOKEN"; cd /'
    )
    assert (environ["TOKEN"], environ["PATH"], warning) == ("a\n=b", "/venv/bin:/of/ssh:/bin", "")
    assert not {"TMUX", "PWD"} & environ.keys()
    assert capfd.readouterr() == ("", "")


@pytest.mark.parametrize("startup", ["exit", "exec sh", "echo 1; exit", "echo {}; exit"])
def test_startup_files_that_never_run_the_command_cause_a_warning(terminal, startup):
    environ, warning = terminal(startup)
    assert environ["PATH"] == "/of/ssh:/bin" and "startup files of /bin/bash" in warning


def test_startup_files_that_hang_are_ended(terminal, tmp_path, monkeypatch):
    monkeypatch.setattr(programs, "_SHELL_SECONDS", 0.3)
    assert "take over 0.3 s" in terminal("sleep 600")[1]
    wait_until(
        lambda: all(str(tmp_path) != (p.info["environ"] or {}).get("HOME") for p in psutil.process_iter(["environ"]))
    )


@pytest.mark.parametrize(
    ("command", "owner"),
    [
        ("{}/other/bin/tuner", "other"),
        ("env A=1 {}/other/bin/tuner", "other"),
        ("{}/usr/bin/bash", "active"),
        ("./run.sh", "active"),
    ],
)
def test_a_program_finds_its_neighbors_but_the_system_does_not_hide_the_active_environment(tmp_path, command, owner):
    for name in ("other", "active", "usr"):
        write_program(tmp_path / name / "bin/starter", "true")
    path = programs.program_path(
        command.format(tmp_path).split(), {"PATH": f"{tmp_path}/active/bin:{tmp_path}/usr/bin"}
    )
    assert shutil.which("starter", path=path) == f"{tmp_path}/{owner}/bin/starter"


@pytest.mark.parametrize(("home", "folder"), [("/dev/null/me", "~/it's"), ("/elsewhere", "~/dev/null/me/it's")])
def test_a_folder_that_cannot_be_made_moves_below_the_home_and_is_found_again(tmp_path, monkeypatch, home, folder):
    write_program(login := tmp_path / "login", f'echo Welcome; shift; HOME={tmp_path} exec sh -c "$*"')
    with monkeypatch.context() as patch:
        patch.setenv("HOME", home)
        patch.setattr(os, "getcwd", lambda: "/dev/null/me/it's")
        (given,) = parse_hosts("a")
        assert settle_folder(given, str(login), copies=False) == given
        host = settle_folder(given, str(login), copies=True)
        assert host.folder == folder and (tmp_path / folder[2:]).is_dir()
        assert settle_folder(given, str(login), copies=False) == host and place_of(host) == place_of(given)


def test_only_the_command_gets_the_libraries_of_another_pytorch(tmp_path):
    (tmp_path / "libtorch_python.so").touch()
    script = (
        "import os; from stretto.launch.libraries import *; restart_with_own_libraries(); "
        "print(os.environ['LD_LIBRARY_PATH'], with_user_libraries(os.environ)['LD_LIBRARY_PATH'])"
    )
    environ = os.environ | {"LD_LIBRARY_PATH": f"{tmp_path}:/driver"}
    said = subprocess.check_output([sys.executable, "-c", script], env=environ, text=True)
    assert said.split() == ["/driver", f"{tmp_path}:/driver"]


def test_a_machine_with_another_protocol_gets_no_place():
    with pytest.raises(msgspec.ValidationError):
        msgspec.json.decode(b'{"type":"Application"}', type=Application)
    checked = SimpleNamespace(host=parse_hosts("a")[0], facts=SimpleNamespace(stretto=version("stretto"), protocol=0))
    with pytest.raises(HostError, match=r"another commit.*--install"):
        checks._compare(checked, Job(script="", command=("train",)), "", {})
