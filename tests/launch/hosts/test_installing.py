"""``--install`` with a stand-in for uv."""

import sys
import zipfile
from pathlib import Path

import pytest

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
    *) echo "$*" >>"$HOME/installs"; cp "$last" "$HOME/sent.whl";;
esac
"""


@pytest.fixture(autouse=True)
def _hosts_with_one_home(tmp_path, monkeypatch):
    (home := tmp_path / "my home").mkdir()
    monkeypatch.chdir(home)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("PATH", str(home), prepend=":")
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    Path("shell").write_text('echo Welcome; shift; exec sh -c "$*"\n')
    Path("uv").write_text(UV)
    Path("uv").chmod(0o755)


def install(hosts):
    said, parsed = [], launcher.parse_hosts(f"{hosts},ready", ["/no/python", f"ready={sys.executable}"])
    return [
        one.python for one in installing.install_where_missing(parsed, "sh shell", needs_gpu=False, say=said.append)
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


def test_a_failed_installation_names_its_log_and_is_tried_again(monkeypatch):
    monkeypatch.setenv("FAILS", "torch==")
    with pytest.raises(UsageError, match=r"^a: uv cannot install .*install\.log there$"):
        install("a")
    monkeypatch.setenv("FAILS", "--torch-backend")
    assert "Stretto gets the default build" in install("a")[1][-1]
