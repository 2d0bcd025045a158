"""Two copies of a script that save to the same paths leave what one leaves, however their lines interleave."""

import os
import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from itertools import combinations
from pathlib import Path

import pytest
import torch

from stretto.hooks.files.config import SharingConfig
from stretto.hooks.files.shared_paths import SharedPaths
from stretto.hooks.files.versions import remove_hidden_folders
from stretto.joined.machine.local_files import CopyFiles

pytestmark = pytest.mark.slow
COPY = """
import fcntl, os, shutil, sys
from pathlib import Path
from stretto.hooks.files.config import SharingConfig
from stretto.hooks.files.shared_paths import share_paths

config = SharingConfig(folder=sys.argv[1], copy=sys.argv[2], pid=os.getpid())
paths = share_paths(config)
me = config.copy
save = lambda name, text="new": paths.save(lambda name: Path(name).write_text(text), name, lambda: None)
for line in sys.stdin:
    try:
        exec(line)
        print(flush=True)
    except (OSError, AssertionError) as error:
        print(type(error).__name__, flush=True)
"""
SCRIPTS = {
    "append": (["os.remove('old')", "open('log', 'a').write('ne')", "Path('log').open('a').write('w')"], "log"),
    "header": (["open('old', 'w').write('n')", "open('old', 'a').write('e')", "open('old', 'a').write('w')"], "old"),
    "replace": (["save('tmp')", "os.replace('tmp', 'old')"], "old"),
    "remove first": (["save('tmp')", "os.remove('old')", "os.rename('tmp', 'old')"], "old"),
    "open": (["file = open('tmp', 'w')", "file.write('new'); file.close()", "Path('tmp').replace('old')"], "old"),
    "rotate": (["os.makedirs('out')", "save('out/2')", "Path('old').unlink()"], "out/2"),
    "folder": (["os.mkdir('tmp')", "save('tmp/2')", "os.rename('tmp', 'out')", "os.remove('old')"], "out/2"),
    "read and remove": (["save('tmp')", "save('old', Path('tmp').read_text())", "os.remove('tmp')"], "old"),
    "new folder": (
        ["os.mkdir('a'); save('a/1')", "shutil.rmtree('a'); os.mkdir('a')", "save('a/2')", "os.remove('old')"],
        "a/2",
    ),
}


@pytest.fixture
def notes(tmp_path_factory):
    return str(tmp_path_factory.mktemp(".stretto-notes"))


@pytest.fixture
def machines(notes):
    files = [CopyFiles(SharingConfig(folder=notes, copy=copy, pid=os.getpid())) for copy in "01"]
    files[0].set_leading(True)
    return files


@pytest.fixture
def run(notes, machines, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run_line(machine, line):
        print(line, file=copies[machine].stdin, flush=True)
        return copies[machine].stdout.readline().replace("\n", ".")

    words = [sys.executable, "-c", COPY, notes]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with ExitStack() as stack:
        copies = [stack.enter_context(subprocess.Popen([*words, machine], **pipes)) for machine in "01"]
        yield run_line


def run_in_each_order(run, tmp_path, lines):
    """Yield the files that the copies leave, with their texts."""
    turns = range(2 * len(lines))
    for of_second in combinations(turns, len(lines)):
        (folder := tmp_path / str(of_second)).mkdir()
        (folder / "old").write_text("old")
        rests = [iter(lines), iter(lines)]
        for machine in (turn in of_second for turn in turns):
            assert run(machine, f"os.chdir({str(folder)!r}); {next(rests[machine])}") == ".", of_second
        yield {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("name", SCRIPTS)
def test_each_order_of_the_lines_leaves_only_the_result(run, tmp_path, name):
    lines, result = SCRIPTS[name]
    assert all(files == {result: "new"} for files in run_in_each_order(run, tmp_path, lines))


def test_a_copy_that_lags_does_not_replace_a_backup_with_the_new_model(run, tmp_path):
    for files in run_in_each_order(run, tmp_path, ["os.replace('old', 'backup')", "save('old')"]):
        assert files == {"backup": "old", "old": "new"}


def test_a_file_that_is_being_written_does_not_replace_a_complete_one(run, tmp_path):
    for machine in (0, 1):
        assert run(machine, f"os.chdir({str(tmp_path)!r})") == "."
    assert run(0, "Path('tmp').write_text('new')") == run(1, "file = open('tmp', 'w')") == "."
    assert run(0, "os.replace('tmp', 'model')") == "."
    assert (tmp_path / "model").read_text() == "new"


@pytest.mark.parametrize("name", ["model.pt", "model.v2.pt", "model", "模型.pt"])
def test_a_saved_model_has_the_bytes_that_it_has_alone(notes, tmp_path, monkeypatch, name):
    (folder := tmp_path / "项目").mkdir()
    monkeypatch.chdir(folder)
    write = partial(torch.save, torch.ones(2))
    write(name)
    alone = (folder / name).read_bytes()
    (folder / name).unlink()
    SharedPaths(SharingConfig(folder=notes, copy="0", pid=os.getpid())).save(write, name, lambda: None)
    assert {path.name: path.read_bytes() for path in folder.iterdir()} == {name: alone}


def test_a_save_that_was_killed_is_in_no_listing_and_is_removed_at_the_end(run, notes, tmp_path):
    write = "lambda name: [Path(name).write_text('ne'), os._exit(1)]"
    assert run(0, f"paths.save({write}, '{tmp_path}/model.pt', lambda: None)") == ""
    assert list(tmp_path.iterdir()) and not list(tmp_path.rglob("*.pt"))
    assert run(1, f"assert not os.listdir('{tmp_path}')") == "."
    remove_hidden_folders(Path(notes))
    assert not list(tmp_path.iterdir())


def test_a_file_that_is_being_saved_outlives_the_deletion_of_its_folder_by_another_copy(run, tmp_path):
    write = "lambda name: [Path(name).write_text('new'), print(flush=True), sys.stdin.readline()]"
    assert run(0, f"os.mkdir('{tmp_path}/out'); paths.save({write}, '{tmp_path}/out/model', lambda: None)") == "."
    assert run(1, f"shutil.rmtree('{tmp_path}/out')") == run(0, "") == "."
    assert (tmp_path / "out/model").read_text() == "new"


def test_a_lock_excludes_the_other_copy(run, tmp_path):
    line = f"lock = open('{tmp_path}/data.lock', 'w'); fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)"
    assert [run(machine, line) for machine in (0, 1)] == [".", "BlockingIOError."]


def test_an_error_that_no_other_copy_has_caused_stays_one(run, tmp_path):
    assert run(0, f"os.chdir({str(tmp_path)!r}); os.mkdir('out')") == "."
    assert run(0, "os.mkdir('out')") == "FileExistsError."
    assert run(0, "os.remove('model')") == run(0, "os.rename('model', 'out')") == "FileNotFoundError."


ROW = "is_new = not os.path.exists('log'); open('log', 'a').write('head ' * is_new + me)"
OWN_TEXTS = {
    "model": (["save('old', me)", "save('old', me * 2)"], {"old": "00"}),
    "plot": (["Path('old').write_bytes(me.encode())"], {"old": "0"}),
    "renamed": (["save('tmp', me)", "os.replace('tmp', 'old')"], {"old": "0"}),
    "folder": (["os.mkdir('tmp')", "save('tmp/a', me)", "os.rename('tmp', 'out')"], {"old": "old", "out/a": "0"}),
    "rotated": (["save('old', me)", "os.replace('old', 'a')", "save('old', me * 2)"], {"old": "00", "a": "0"}),
    "open log": (["log = open('old', 'w')", "log.write(me); log.close()"], {"old": "0"}),
    "earlier log": (["open('old', 'a').write(me)", "open('old', 'ab').write(me.encode())"], {"old": "old00"}),
    "table": ([ROW, ROW], {"old": "old", "log": "head 00"}),
    "table by its mode": ([ROW.replace("'a'", "'w' if is_new else 'a'")] * 2, {"old": "old", "log": "head 00"}),
    "table by its size": (
        ["Path('log').touch()", "open('log', 'a').write('head ' * (not os.path.getsize('log')) + me)"],
        {"old": "old", "log": "head 0"},
    ),
    "history": (
        ["path = Path('history.json'); path.write_text((path.read_text() if path.exists() else '') + me)"] * 2,
        {"old": "old", "history.json": "00"},
    ),
    "extended cache": (["rest = 'older'[len(open('old').read()):]; open('old', 'a').write(rest)"], {"old": "older"}),
    "cache": (["open('old', 'w').write(me)", "assert open('old').read() == me"], {"old": "0"}),
}


@pytest.mark.parametrize("name", OWN_TEXTS)
def test_copies_that_write_different_things_leave_the_files_of_the_leader(run, tmp_path, name):
    lines, expected = OWN_TEXTS[name]
    for files in run_in_each_order(run, tmp_path, lines):
        assert files == expected


def test_a_new_leader_shows_its_whole_logs_but_not_what_it_has_saved_while_it_caught_up(run, machines, tmp_path):
    for machine in (0, 1):
        assert run(machine, f"{ROW}; out = open('out', 'w'); out.write(me); out.flush(); save('best', me)") == "."
    assert run(1, "paths.is_behind = lambda: True; save('best', 'wrong'); paths.is_behind = bool") == "."
    machines[0].discard()
    machines[1].set_leading(True)
    assert run(1, f"{ROW}; out.write(me); out.close()") == "."
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"log": "head 11", "out": "11", "best": "0"}


def test_a_copy_that_has_missed_a_save_does_not_bring_back_its_earlier_one(run, machines, tmp_path):
    assert run(0, "save('best', 'early')") == run(1, "save('best', 'early'); paths.on_falling_behind()") == "."
    assert run(0, "save('best', 'late')") == "."
    machines[1].set_leading(True)
    assert (tmp_path / "best").read_text() == "late"


def test_the_end_names_stale_folders_and_leaves_tensorboard_one_file(run, machines, tmp_path):
    for machine in (0, 1):
        line = "os.mkdir('run-' + me); save(f'run-{me}/model'); open('events.out.tfevents.' + me, 'wb'); save('tmp')"
        assert run(machine, line) == "."
    assert run(1, "save('download')") == run(0, "os.remove('tmp')") == "."
    said = machines[0].deliver()
    assert said == "the result is in 'run-0'. Other copies of the script have left stale files in 'run-1'"
    assert {path.name for path in tmp_path.glob("[a-z]*")} == {"run-0", "run-1", "download", "events.out.tfevents.0"}
    assert len(list(tmp_path.glob("*tfevents*"))) == 1


def test_a_copy_gives_up_its_large_versions_once_the_run_has_moved_on(run, machines, monkeypatch):
    monkeypatch.setattr("stretto.joined.machine.local_files._KEPT_BYTES", 5)
    monkeypatch.setattr("stretto.joined.machine.local_files._PRUNING_SECONDS", 0)
    for machine in (0, 1):
        assert run(machine, "save('large', me * 9); save('small', me)") == "."
    for number, expected in (2, "11"), (3, "11"), (4, "01"):
        machines[1].prune(number)
        assert run(1, f"assert open('large').read(1) + open('small').read() == {expected!r}") == "."


def test_a_copy_reads_its_own_version_under_any_name(run, tmp_path):
    (tmp_path / "latest").symlink_to("model")
    (tmp_path / "here").symlink_to(".")
    assert run(0, "save('model', me)") + run(1, "save('model', me)") == ".."
    for name in ("latest", "here/model", b"./model"):
        assert run(1, f"assert open({name!r}).read() == me") == "."


def test_reading_a_file_that_no_copy_has_written_does_not_resolve_its_path(run, tmp_path):
    (tmp_path / "data").write_text("old")
    assert run(0, "save('model'); os.path.realpath = None") == "."
    assert run(0, "assert os.path.exists('data') and open('data').read() == 'old'") == "."


@pytest.mark.parametrize("listing", ["os.listdir('.')", "__import__('glob').glob('*')", "next(os.walk('.'))[2]"])
@pytest.mark.parametrize("saving", ["save({!r})", "save('../tmp'); os.rename('../tmp', {!r})"], ids=["save", "rename"])
def test_a_script_that_prunes_by_a_listing_keeps_its_last_checkpoints(run, tmp_path, listing, saving):
    prune = f"assert len(found := sorted({listing})) == 2; os.remove(found[0])"
    lines = [f"paths.is_training = True; {saving.format('v1')}; os.remove('old')", saving.format("v2"), prune]
    for left in run_in_each_order(run, tmp_path, [*lines, f"{saving.format('v3')}; {prune}"]):
        assert left == {"v3": "new"}


@pytest.mark.parametrize("is_training", [False, True])
def test_a_folder_of_another_copy_exists_once_this_one_has_made_it_or_has_missed_steps(run, is_training):
    looks = "[os.path.exists(x), os.path.isdir(x), Path(x).is_dir(), x in os.listdir(), Path(x) in Path().glob('*')]"
    assert run(0, f"paths.is_training = {is_training}; os.makedirs('a/b'); os.mkdir('c')") == "."
    assert run(1, f"paths.is_training = {is_training}; x = 'a'; assert not any({looks})") == "."
    assert run(1, f"os.makedirs('a/b'); assert all({looks}) and os.listdir() == ['a']") == "."
    assert run(1, f"paths.on_falling_behind(); x = 'c'; assert all({looks})") == "."


def test_a_folder_does_not_exist_for_another_copy_while_one_is_making_it(run):
    make = "lambda name: [os.mkdir(name), print(flush=True), time.sleep(0.5)]"
    assert run(0, f"import time; paths._change(paths._make_folder, {make}, 'new')") == "."
    assert run(1, "assert not os.path.isdir('new') and not os.listdir()") == "."


def test_a_copy_has_the_folders_above_one_that_it_makes(run):
    assert run(0, "Path('runs/exp/weights').mkdir(parents=True); os.mkdir('runs/exp2')") == "."
    assert run(1, "Path('runs/exp/weights').mkdir(parents=True); assert os.listdir('runs') == ['exp']") == "."


@pytest.mark.parametrize("use", ["assert os.path.exists('data/done')", "open('flag').close()", "os.listdir('data')"])
def test_a_copy_that_uses_what_another_has_prepared_sees_its_folders(run, use):
    assert run(0, "os.makedirs('data/cats'); os.system('touch data/done'); save('flag')") == "."
    assert run(1, f"{use}; assert os.path.isdir('data') and sorted(os.listdir('data')) == ['cats', 'done']") == "."


def test_a_copy_lists_the_data_that_it_has_left_to_another_one(run):
    assert run(1, "paths.is_training = True; os.mkdir('data'); save('data/a')") == "."
    assert run(0, "paths.is_training = True; assert os.listdir('data') == ['a']") == "."
    assert run(0, "os.path.exists('data/a'); save('data/b'); assert len(os.listdir('data')) == 2") == "."
