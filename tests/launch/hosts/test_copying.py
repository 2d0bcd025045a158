"""``--copy`` sends no ignored file, and destroys no file on the hosts."""

from __future__ import annotations

import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from stretto.errors import UsageError
from stretto.launch.hosts import ignored_data, launcher, remote
from stretto.launch.hosts.copying import Copier
from stretto.launch.hosts.ssh import HostError

pytestmark = pytest.mark.skipif(not shutil.which("rsync") or not shutil.which("git"), reason="needs rsync and git")


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path, monkeypatch):
    write(tmp_path, {"shell": 'echo Welcome >&2; shift; exec sh -c "$*"\n'})
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")


@pytest.fixture(params=["plain folder", "repository"])
def _any_project(request, _in_a_project):
    if request.param == "repository":
        git(".", "init")


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def git(folder, *arguments):
    subprocess.run(["git", "-C", folder, *arguments], check=True, capture_output=True)


def copy(target, hosts="a", checkpoint=None):
    copier = Copier("sh ../shell", checkpoint)
    with ThreadPoolExecutor() as pool:
        list(pool.map(copier.copy_to, launcher.parse_hosts(hosts, (), [str(target)])))


def files_in(folder):
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}


def advice_after_copy(target, checkpoint=None):
    copy(target, checkpoint=checkpoint)
    said = []
    Copier("sh ../shell", checkpoint).mention_ignored(launcher.parse_hosts("a", (), [str(target)]), said.append)
    return said


@pytest.mark.usefixtures("_any_project")
def test_ignored_data_are_named_with_a_command_that_sends_them(tmp_path):
    data = {"data/a/1.png", "my $(set)/x", "-e.npy", *(f"tables/{i}.csv" for i in range(5))}
    write(Path(), dict.fromkeys({*data, "train.py", "tables/README", "data/.gitkeep"}, ""))
    write(tmp_path, {"disk/x": ""})
    Path("linked").symlink_to(tmp_path / "disk")
    Path(".gitignore").write_text("*.png\nmy*\n*.npy\n*.csv\nlinked\n")
    (message,) = advice_after_copy(target := tmp_path / "new folder")
    sentence, command = message.splitlines()
    assert "will not find ./-e.npy, ./data, ./linked, './my $(set)', ./tables/*.csv on a" in sentence
    subprocess.run(command, shell=True, check=True)
    assert {*data, "linked/x"} <= files_in(target) and not advice_after_copy(target)


@pytest.mark.usefixtures("_any_project")
@pytest.mark.parametrize("many", [False, True], ids=["as arguments", "as a list"])
def test_a_pattern_sends_all_its_files_but_no_secret(tmp_path, monkeypatch, many):
    if many:
        monkeypatch.setattr(ignored_data, "_MOST_ASKED", 2)
        monkeypatch.setattr(ignored_data, "_MOST_ARGUMENTS", 5)
    data = {"set/a/x.json", *(f"{folder}{i}.json" for folder in ("", "my tables/") for i in range(6))}
    secrets = {"credentials.json", "my tables/secret[1].json"}
    write(Path(), dict.fromkeys({*data, *secrets, "my tables/README"}, "") | {".gitignore": "*.json"})
    (message,) = advice_after_copy(target := tmp_path / "host")
    _, command = message.splitlines()
    assert ("--files-from" in command) == many
    subprocess.run(command, shell=True, check=True)
    assert {name for name in files_in(target) if name.endswith(".json")} == data
    (target / "5.json").unlink()
    assert advice_after_copy(target)


@pytest.mark.usefixtures("_any_project")
def test_secrets_environments_and_checkpoints_are_not_taken_for_data(tmp_path):
    ignored = (".env", "api.key", "venv/pyvenv.cfg", "lib/__pycache__/x.pyc", "saved/1/x", "wandb/x")
    write(Path(), dict.fromkeys((*ignored, "lib/x.py"), "") | {".gitignore": "\n".join(ignored)})
    Path("empty").mkdir()
    assert not advice_after_copy(tmp_path / "host", checkpoint="saved/1")


@pytest.mark.usefixtures("_any_project")
def test_a_copy_has_neither_ignored_files_nor_checkpoints(tmp_path):
    wanted = {".gitignore": "data/\n*.log\n", "a b/train.py": "", "runs/10": "", "#ü\nx": ""}
    write(Path(), wanted | {"data/x": "", "x.log": "", "runs/1/x": "", ".stretto-replaced/1/x": ""})
    copy(tmp_path / "new folder" / "project", checkpoint="./runs/1/")
    assert files_in(tmp_path / "new folder" / "project") == set(wanted)


@pytest.mark.usefixtures("_any_project")
@pytest.mark.parametrize("is_submodule", [False, True])
def test_ignored_files_of_a_nested_repository_are_not_sent(tmp_path, is_submodule):
    wanted = {".gitignore": "*.key\n", "lib/.gitignore": ".env\n", "lib/net.py": "", "lib/inner/loss.py": ""}
    write(Path(), wanted | {"lib/.env": "", "lib/my.key": "", "lib/inner/token": ""})
    git("lib", "init"), git("lib/inner", "init")
    write(Path(), {"lib/inner/.git/info/exclude": "token\n"})
    if is_submodule:
        git(".", "init"), git(".", "update-index", "--add", "--cacheinfo", f"160000,{'1' * 40},lib")
    copy(tmp_path / "host")
    assert files_in(tmp_path / "host") == set(wanted)


def test_a_project_that_an_outer_repository_ignores_is_copied_without_its_other_ignored_files(tmp_path):
    write(tmp_path, {".gitignore": "project/\n.env\n"})
    write(Path(), {"train.py": "", ".env": "", ".gitignore": "token \n", "token": ""})
    git(tmp_path, "init")
    copy(tmp_path / "host")
    assert files_in(tmp_path / "host") == {"train.py", ".gitignore"}


def test_tracked_folders_that_have_become_a_repository_or_a_link_send_nothing_more(tmp_path):
    write(Path(), {"lib/net.py": "", "data/list": ""})
    git(".", "init"), git(".", "add", "."), git("lib", "init")
    write(Path(), {"lib/.git/info/exclude": ".env\n", "lib/.env": ""})
    Path("data").rename(tmp_path / "elsewhere")
    Path("data").symlink_to(tmp_path / "elsewhere")
    copy(tmp_path / "host")
    assert (tmp_path / "host/data").is_symlink() and files_in(tmp_path / "host/lib") == {"net.py"}


def test_nothing_is_sent_if_git_cannot_tell_what_is_ignored(tmp_path):
    write(Path(), {".git": "gitdir: /moved/away\n", ".env": ""})
    with pytest.raises(UsageError, match="cannot tell which files"):
        copy(tmp_path / "host")


@pytest.mark.usefixtures("_any_project")
def test_a_copy_keeps_replaced_files_links_and_permissions(tmp_path):
    write(Path(), {"model.pt": "old", "data/train/list": "new list"})
    target, disk = tmp_path / "on the host", tmp_path / "another disk"
    write(target, {"model.pt": "trained all night"})
    write(disk, {"images": "", "train/list": "list"})
    (target / "data").symlink_to(disk)
    target.chmod(0o710)
    copy(target)
    assert [path.read_text() for path in target.glob(".stretto-replaced/*/model.pt")] == ["trained all night"]
    assert [path.read_text() for path in disk.glob(".stretto-replaced/*/train/list")] == ["list"]
    assert (target / "model.pt").read_text() == "old" and (disk / "train/list").read_text() == "new list"
    assert (target / "data/images").exists() and target.stat().st_mode & 0o777 == 0o710


def test_an_edit_that_keeps_size_and_time_is_copied_beside_a_large_file(tmp_path):
    write(Path(), {"train.py": "lr = 0.1", "data/large": "x" * (2 << 20)})
    write(tmp_path / "host", {"train.py": "lr = 0.3"})
    for path in ("train.py", tmp_path / "host/train.py"):
        os.utime(path, (1, 1))
    copy(tmp_path / "host")
    assert (tmp_path / "host/train.py").read_text() == "lr = 0.1" and "data/large" in files_in(tmp_path / "host")
    assert [path.read_text() for path in tmp_path.glob("host/.stretto-replaced/*/*")] == ["lr = 0.3"]


def test_a_link_to_a_missing_disk_is_named_and_stays(tmp_path):
    write(Path(), {"data/list": ""})
    (tmp_path / "host").mkdir()
    (tmp_path / "host/data").symlink_to(tmp_path / "not mounted")
    with pytest.raises(HostError, match=r"check that .*host/data/ is a writable directory"):
        copy(tmp_path / "host")
    assert (tmp_path / "host/data").is_symlink()


def test_hosts_that_share_a_folder_keep_each_replaced_file_once(tmp_path):
    write(Path(), {f"{i}.csv": "from the laptop" for i in range(200)})
    write(tmp_path / "home", {f"{i}.csv": "result" for i in range(200)})
    copy(tmp_path / "home", "a,b,c")
    assert [path.read_text() for path in tmp_path.glob("home/.stretto-replaced/*/*")] == ["result"] * 200


def test_the_home_folder_is_not_copied(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(Path.cwd()))
    with pytest.raises(UsageError, match="with your keys"):
        copy(tmp_path / "a")


def test_a_checkpoint_directory_is_recognized_however_it_is_spelled():
    assert all(remote._is_same_place("runs/1", place) for place in ("runs/1/", "./runs/1", f"{Path.cwd()}/runs/1"))
    assert remote._is_same_place("s3://bucket/run/", "s3://bucket/run")
    assert not any(remote._is_same_place(place, "runs/1") for place in ("runs/10", "s3://runs/1", None))
