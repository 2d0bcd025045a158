"""What is wrong with the hosts is said before anything starts; and the files of a run."""

from __future__ import annotations

import stat
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace
from planned_runs import planned
from support.network_namespaces import run_in_own_network
from support.ports import free_port

from stretto.agent import connect
from stretto.errors import DataError, UsageError
from stretto.launch import read_identity
from stretto.launch.hosts import launcher, peers, script_files
from stretto.launch.hosts.run import Job, Message, Outcome
from stretto.launch.hosts.run_folder import Line, RunFolder


@pytest.fixture(autouse=True)
def _in_own_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")


def write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def local_shell(folder: Path) -> str:
    """Return a command that is called like ssh, and runs the command here. The host ``locked`` refuses."""
    refuse = '[ "$1" = locked ] && { echo "me@locked: Permission denied (publickey)." >&2; exit 255; }'
    write(folder, {"shell": f'{refuse}\nshift; exec sh -c "$*"\n'})
    return f"sh {folder}/shell"


@pytest.mark.parametrize("text", ["a,,b", "a:x", "-oProxyCommand=x", "a:-1", "a b"])
def test_invalid_hosts_are_refused(text: str) -> None:
    with pytest.raises(UsageError, match="separate hosts with commas"):
        launcher.parse_hosts(text)


def test_python_is_given_for_all_hosts_or_for_one() -> None:
    hosts = launcher.parse_hosts("a,me@b", ["b=~/venv/bin/python", "/opt/x=y/python"])
    assert [host.python for host in hosts] == ["/opt/x=y/python", "~/venv/bin/python"]
    with pytest.raises(UsageError, match="c is not one of the hosts, which are a"):
        launcher.parse_hosts("a", ["c=python"])


def test_all_hosts_that_cannot_run_stretto_are_named_with_the_remedy(tmp_path: Path) -> None:
    write(tmp_path, {"bare": f'#!/bin/sh\nexec {sys.executable} -I -S "$@"\n'})
    (tmp_path / "bare").chmod(0o700)
    hosts = launcher.parse_hosts("locked,a,b,c", ["b=/no/python", f"c={tmp_path}/bare"], ["a=/no/it's"])
    with pytest.raises(UsageError) as error:
        launcher.plan_run(Job(script="train.py"), hosts, local_shell(tmp_path), copies=False, say=print)
    assert str(error.value).split(". ") == [
        "locked: me@locked: Permission denied (publickey); "
        "ssh locked must work without a password prompt; see ssh-copy-id",
        "a: there is no directory /no/it's; create it with --copy, or name another one with --folder a=PATH",
        "b: there is no /no/python; name another Python with --python b=PATH, or use stretto join --install",
        f"c: {tmp_path}/bare has no Stretto; install it there, or name another Python with --python c=PATH, "
        "or use stretto join --install",
    ]


@pytest.mark.slow
def test_a_missing_script_and_a_module_that_differs_are_named(tmp_path: Path) -> None:
    write(Path(), {"train.py": "import losses", "losses.py": "sign = 1"})
    write(tmp_path / "b", {"train.py": "import losses", "losses.py": "sign = -1"})
    hosts = launcher.parse_hosts("a,b", (), [f"a={tmp_path}", f"b={tmp_path}/b"])
    with pytest.raises(
        UsageError, match=r"a: there is no train.py in .* b: losses.py there is not the same as on this"
    ):
        launcher.plan_run(Job(script="train.py"), hosts, local_shell(tmp_path), copies=False, say=print)


def test_the_files_of_a_script_are_those_that_it_imports_from_its_folder() -> None:
    used = {
        "src/train.py": "import os\nfrom net import layers",
        "src/net/__init__.py": "",
        "src/net/layers.py": "def build():\n    from . import init",
        "src/net/init.py": "from .layers import build",
    }
    write(Path(), used | {"src/notes.py": ""})
    assert set(script_files.checksums(Job(script="src/train.py"))) == set(used)
    assert "src/notes.py" in script_files.checksums(Job(script="src.notes", is_module=True))
    assert script_files.checksums(Job(script="json.tool", is_module=True)) == {}
    assert script_files.checksums(Job(script="no_such_module", is_module=True)) is None


@pytest.mark.parametrize("command", ["", "ssh 'open"])
def test_an_ssh_command_that_is_none_is_refused(command: str) -> None:
    with pytest.raises(UsageError, match="--ssh is not a valid command"):
        launcher.plan_run(Job(script="train.py"), launcher.parse_hosts("a"), command, copies=False, say=print)


def test_agents_keep_to_a_range_of_ports_and_leave_that_of_the_coordinator_free() -> None:
    def listen_until_none_is_left() -> tuple[list[int], str]:
        identity, sockets = read_identity({"STRETTO_PORTS": "29400-29403"}), []
        with pytest.raises(UsageError) as error:
            for _ in range(5):
                sockets.append(connect._listen(identity, "a:29401", "grpc"))
        return [sock.getsockname()[1] for sock in sockets], str(error.value)

    ports, message = run_in_own_network(listen_until_none_is_left)
    assert ports == [29400, 29402, 29403] and "give a larger range" in message


def test_users_of_two_hosts_are_told_about_the_tie() -> None:
    assert "if a is lost, b waits for it;" in launcher.describe_tie(planned(1, 1), is_attached=False)
    assert "unless this command is attached" in launcher.describe_tie(planned(1, 1), is_attached=True)
    assert "both train alone" in launcher.describe_tie(planned(1, 1, min_agents=1), is_attached=True)
    assert "both train alone" in launcher.describe_tie(planned(1, 2), is_attached=True)
    assert launcher.describe_tie(planned(1, 1, 0), is_attached=False) is None


def test_only_its_owner_can_read_the_file_with_the_secret() -> None:
    folder = RunFolder("run", 0)
    folder.save(planned(1))
    assert folder.load() == planned(1) and stat.S_IMODE((folder.path / "run.json").stat().st_mode) == 0o600


def test_output_is_read_in_whole_lines_from_any_offset() -> None:
    folder = RunFolder("run", 0)
    folder.save(planned(1))
    for text in ("0| first", "0| out of  memory"):
        folder.write_line("err", text)
    with (folder.path / "output.log").open("a") as file:
        file.write("half a li")
    lines, offset, is_last = folder.read("output.log", 0)
    assert [Line.parse(line)[1:] for line in lines] == [("err", "0| first"), ("err", "0| out of  memory")] and is_last
    assert folder.read("output.log", offset)[0] == [] and folder.read("output.log", -70)[0] == lines[1:]


def test_stop_does_not_guess_between_runs_that_may_be_running() -> None:
    with pytest.raises(DataError, match="this machine knows no run on hosts"):
        launcher.find_run(None)
    ended = Outcome(kind="finished", exit_code=0, wall=0.0)
    for name, outcome in (("1-small", None), ("2-large", None), ("3-large", ended)):
        RunFolder(name, None).save(replace(planned(1), name=name, outcome=outcome))
    assert launcher.find_run(None).name == "3-large" and launcher.find_run("large", is_only=True).name == "2-large"
    with pytest.raises(UsageError, match="name one of 2-large, 1-small"):
        launcher.find_run(None, is_only=True)


def test_a_supervisor_hears_only_those_who_have_the_secret() -> None:
    run, port = planned(1), free_port()
    run = replace(run, hosts=(replace(run.hosts[0], port=port),))
    stopped = replace(run, outcome=Outcome(kind="stopped", exit_code=143, wall=0.0))
    with peers.PeerSupervisors(run, 0, 1) as own:
        assert peers.exchange(f"127.0.0.1:{port}", Message(replace(stopped, secret="t" * 32))) is None
        assert own.situation().run == run
        assert peers.exchange(f"127.0.0.1:{port}", Message(stopped)).run == stopped
