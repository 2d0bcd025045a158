"""``--install`` with a stand-in for uv."""

import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from support.images import write_program

from stretto.errors import UsageError
from stretto.launch.hosts import installing, launcher
from stretto.launch.hosts.programs import program_path

pytestmark = pytest.mark.slow

UV = """#!/bin/sh
for last; do :; done
case "$*" in
    *${FAILS:-nothing}*) exit 1;;
    *--help) echo --torch-backend;;
    venv*) mkdir -p "$last/bin";;
    *) echo "$* $UV_DEFAULT_INDEX" >>"$HOME/installs"; [ -d "$last" ] || cp "$last" "$HOME/sent.whl";;
esac
"""


@pytest.fixture(autouse=True)
def _hosts_with_one_home(tmp_path, monkeypatch):
    (home := tmp_path / "my home").mkdir()
    monkeypatch.chdir(home)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("PATH", str(home), prepend=":")
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    for name in ("UV_DEFAULT_INDEX", "UV_INDEX_URL", "UV_TORCH_BACKEND"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("SHELL", "/bin/sh")
    write_program(
        Path("python3"), """echo "global.index-url='file:///old'"; echo ":env:.index-url='$PIP_INDEX_URL'" """
    )
    Path("shell").write_text('echo Welcome; shift; exec sh -c "$*"\n')
    Path("uv").write_text(UV)
    Path("uv").chmod(0o755)


def install(hosts, *requirements):
    said, parsed = [], launcher.parse_hosts(f"{hosts},ready", ["/no/python", f"ready={sys.executable}"])
    return [
        one.python
        for one in installing.install_where_missing(
            parsed, "sh shell", needs_gpu=False, requirements=requirements, say=said.append
        )
    ], said


def test_hosts_that_lack_stretto_get_it_once_and_the_training_does_not_run_in_its_environment(monkeypatch):
    (first, second, ready), _ = install("a,b")
    assert first == second != ready == sys.executable
    assert install("a") == ([first, ready], [])
    (call,) = Path("installs").read_text().splitlines()
    assert "--torch-backend cpu torch==" in call
    assert (
        zipfile.Path("sent.whl", "stretto/launch/hosts/installing.py").read_text()
        == Path(installing.__file__).read_text()
    )
    monkeypatch.setattr(sys, "executable", first)
    assert str(Path(first).parent) in program_path(["python"], {})
    monkeypatch.setattr(sys, "prefix", str(Path(first).parents[1]))
    assert str(Path(first).parent) not in program_path(["python"], {})


def test_a_python_that_lacks_the_package_of_the_bucket_is_left_alone_for_one_that_has_it():
    (without, _), _ = install("a")
    (first, second), _ = install("a", "absentfs>=1")
    assert first == second and first not in (without, sys.executable)
    assert [" absentfs>=1 " in call for call in Path("installs").read_text().splitlines()] == [False, True]
    assert install("a", "fsspec>=1")[0][1] == sys.executable


def test_a_failed_installation_names_its_log_and_is_tried_again(monkeypatch):
    monkeypatch.setenv("FAILS", "torch==")
    with pytest.raises(UsageError, match=r"^a: uv cannot install .*install\.log there$"):
        install("a")
    monkeypatch.setenv("FAILS", "--torch-backend")
    assert "Stretto gets the default build" in install("a")[1][-1]


def test_a_host_installs_from_the_mirror_that_pip_has_in_its_terminal():
    Path(".profile").write_text("export PIP_INDEX_URL=file:///mirror")
    install("a")
    assert Path("installs").read_text().endswith(".whl file:///mirror\n")


@pytest.mark.parametrize(("no_index", "has_index"), [("True", False), ("1", False), ("0", True)])
def test_a_host_installs_without_an_index_if_pip_does(no_index, has_index):
    write_program(Path("python3"), f"""echo "global.no-index='yes'"; echo ":env:.no-index='{no_index}'" """)
    install("a")
    call = Path("installs").read_text()
    assert ("--torch-backend" in call) == ("--no-index" not in call) == has_index


def test_a_host_installs_through_the_proxy_of_pip(monkeypatch):
    for name in ("HTTP_PROXY", "HTTPS_PROXY"):
        monkeypatch.delenv(name, raising=False)
    write_program(Path("python3"), """echo "global.proxy='http://proxy.invalid'" """)
    Path("uv").write_text(UV.replace("$UV_DEFAULT_INDEX", "$HTTP_PROXY $HTTPS_PROXY"))
    install("a")
    assert Path("installs").read_text().split()[-2:] == ["http://proxy.invalid"] * 2


def test_a_copy_that_cannot_work_is_refused_before_the_installation(monkeypatch):
    write_program(Path("rsync"), "true")
    Path("project").mkdir()
    monkeypatch.chdir("project")
    hosts = launcher.parse_hosts("a", ["/no/python"], ["/dev/null/x"])
    with pytest.raises(UsageError, match=r"a: cannot write to /dev/null/x; .* --folder a=PATH"):
        installing.install_where_missing(hosts, "sh ../shell", needs_gpu=False, copies=True, say=pytest.fail)


@pytest.mark.parametrize("fails", ["nothing", "--torch-backend"])
def test_a_clone_installs_its_release_of_pytorch_with_or_without_the_index_of_pytorch(monkeypatch, fails):
    monkeypatch.setenv("FAILS", fails)
    clone = Path(__file__).parents[3]
    said = subprocess.check_output([clone / "install.sh", "my tools"], text=True)
    (call,) = Path("installs").read_text().splitlines()
    assert re.search(r"(?m)^torch==.*", (clone / "constraints.txt").read_text())[0] in call
    assert ("--torch-backend cpu" in call) == ("default build" not in said) == (fails == "nothing")
    assert Path("my tools/bin/stretto").readlink() == Path.cwd() / "my tools/share/stretto/env/bin/stretto"
