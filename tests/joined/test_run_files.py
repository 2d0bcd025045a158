"""A restarted script gets each file of its save, or finds it marked. No process starts here."""

import os
import stat
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from stretto.errors import UsageError
from stretto.hooks.files.journal import Journal
from stretto.hooks.files.logs import LogEnd
from stretto.hooks.files.programs import find_named_files, removes_files
from stretto.hooks.files.rewind import RunFiles
from stretto.hooks.files.saved_versions import SavedFile, end_keeping
from stretto.hooks.files.undo_log import walk_files
from stretto.hooks.files.watch import FileWatch
from stretto.hooks.shared.saved_files import MAX_SETTINGS_BYTES, sample_digest
from stretto.joined.files.run_files import locate_files
from stretto.joined.launch import Launch
from stretto.joined.machine.file_copies import _choose_own

LARGE = 8 * MAX_SETTINGS_BYTES


class Script:
    """Does to files what a script does in its training, with the calls that its hooks would make."""

    def __init__(self):
        self.journal = Journal(replace(locate_files(Launch(command=()), 1, 0), started=time.time()))
        self.watch = FileWatch(self.journal)
        self.watch.step = 1
        self.files = RunFiles(self.journal, self.watch.counts)
        self.written_at = time.time() - 1000

    def write(self, name, content):
        """Each version has a time of its own, however coarse the clock of the disk is."""
        self.watch.before_write(name)
        Path(name).write_bytes(content)
        self.written_at += 0.01
        os.utime(name, (self.written_at, self.written_at))

    def remove(self, name):
        self.watch._on_event("os.remove", (name, -1))
        os.remove(name)

    def restart(self, save):
        """Return the names of the marked files."""
        self.files.hide(save["files"], save["time"], ())
        self.files.restore(save)
        return [path.name for path in self.files.list_wrong()]


@pytest.fixture
def script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Script()


@pytest.mark.parametrize("size", [10, LARGE])
def test_a_file_that_was_replaced_or_deleted_after_the_save_is_back(script, size):
    script.write("best.pt", b"a" * size)
    script.write("epoch-1.pt", b"b" * size)
    save = script.files.describe_save()
    for content in (b"c", b"d"):
        script.write("best.pt", content * size)
        script.files.describe_save()
    script.remove("epoch-1.pt")
    assert not script.restart(save)
    assert (Path("best.pt").read_bytes(), Path("epoch-1.pt").read_bytes()) == (b"a" * size, b"b" * size)


def test_a_folder_that_the_setup_has_made_stays_although_another_copy_had_made_it_at_first(script):
    save = script.files.describe_save()
    script.files.hide(save["files"], save["time"], ())
    script.watch.step = 0
    script.watch._on_event("os.mkdir", ("out", 0o777, -1))
    os.mkdir("out")
    script.files.restore(save)
    assert Path("out").is_dir()


@pytest.mark.parametrize("has_room", [True, False])
def test_a_later_version_does_not_pass_for_the_saved_one_although_their_samples_agree(script, monkeypatch, has_room):
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=has_room * 10 * LARGE))
    script.write("best.pt", bytes(LARGE))
    save = script.files.describe_save()
    script.write("best.pt", b"x" + bytes(LARGE - 1))
    assert sample_digest("best.pt") == save["files"]["best.pt"]["digest"]
    assert script.restart(save) == ([] if has_room else ["best.pt"])
    assert Path("best.pt").read_bytes()[:1] == (b"\0" if has_room else b"x")


def test_a_copy_of_the_folder_with_other_times_has_the_files_of_the_save(script):
    script.write("best.pt", bytes(LARGE))
    save = script.files.describe_save()
    os.utime("best.pt")
    assert not script.restart(save)


def test_a_lost_file_stays_marked_through_a_rename_and_a_restart_until_it_is_written_again(script):
    script.write("last.pt", b"model")
    save = script.files.describe_save()
    os.remove("last.pt")
    assert script.restart(save) == ["last.pt"]
    script.watch._on_event("os.rename", ("last.pt", "before.pt", -1, -1))
    os.rename("last.pt", "before.pt")
    assert script.restart(script.files.describe_save()) == ["before.pt"]
    script.write("before.pt", b"new")
    assert not script.files.list_wrong()


def test_a_lost_file_is_mended_from_a_later_one_with_the_same_bytes(script):
    script.write("first-arguments", b"with a secret")
    save = script.files.describe_save()
    os.remove("first-arguments")
    assert script.restart(save) and script.restart(script.files.describe_save())
    script.write("later-arguments", b"with a secret")
    assert not script.files.list_wrong() and Path("first-arguments").read_bytes() == b"with a secret"


def test_a_large_file_that_the_setup_has_opened_is_a_result_once_it_grows(script):
    script.watch.step = 0
    script.watch.before_write("outputs.bin")
    with open("outputs.bin", "wb", buffering=0) as file:
        for is_result in (False, True):
            file.write(bytes(LARGE))
            script.watch.flush()
            assert bool(script.files.describe()) == is_result


def test_old_checkpoints_that_the_user_has_deleted_are_not_missed(script):
    for epoch in range(3):
        script.write(f"epoch-{epoch}.pt", b"%d" % epoch)
    save = script.files.describe_save()
    os.remove("epoch-0.pt")
    assert not script.restart(save) and not script.restart(script.files.describe_save())
    assert [path.name for path in script.files.list_left_out()] == ["epoch-0.pt"]
    script.files.put_back()
    assert not Path("epoch-0.pt").exists()


@pytest.mark.parametrize("is_moved", [False, True])
def test_a_later_script_finds_them_marked_unless_their_folder_was_moved_away(script, is_moved):
    os.mkdir("out")
    for epoch in range(3):
        script.write(f"out/epoch-{epoch}.pt", b"%d" % epoch)
    save = script.files.describe_save()
    os.remove("out/epoch-0.pt")
    script.restart(save)
    script.files.remove_left_out()
    if is_moved:
        os.rename("out", "first")
    assert script.files.show_left_out() == Path("out").exists() == bool(script.files.list_left_out()) != is_moved


def test_changed_files_with_the_same_name_are_each_kept(script):
    names = ("a/table.csv", "b/table.csv")
    for name in names:
        Path(name).parent.mkdir()
        script.write(name, b"own")
    save = script.files.describe_save()
    later = time.time() + 60
    for name in names:
        Path(name).write_text(name)
        os.utime(name, (later, later))
    copies = script.files.hide(save["files"], save["time"], ())
    assert {copy.read_text() for copy in copies.values()} == set(names)


def test_a_file_that_a_thread_was_writing_at_the_save_is_not_taken_for_whole(script):
    script.watch.before_write("last.pt")
    with open("last.pt", "wb", buffering=0) as file:
        file.write(b"half")
        save = script.files.describe_save()
    assert script.restart(save) == ["last.pt"]


def test_the_work_of_a_restart_and_the_kept_copies_grow_like_the_number_of_files(script, monkeypatch):
    def count(number):
        os.mkdir(folder := str(number))
        os.chdir(folder)
        one = Script()
        saves = []
        for epoch in range(4):
            for index in range(number):
                one.write(f"{index}.txt", b"%5d %d" % (index, epoch))
            saves.append(one.files.describe_save())
            end_keeping(one.journal, but={saves[0]["time"], saves[-1]["time"]})
        assert len(list(walk_files(one.journal.folder / "kept"))) == number
        looks.clear()
        assert not one.restart(saves[0]) and Path("1.txt").read_bytes() == b"    1 0"
        return len(looks)

    looks = []
    begins = SavedFile.begins
    monkeypatch.setattr(SavedFile, "begins", lambda *args: looks.append(1) or begins(*args))
    assert count(50) == 10 * count(5)


@pytest.mark.parametrize("arrives", [True, False])
def test_a_private_folder_is_private_after_a_restart(script, arrives):
    script.watch._on_event("os.mkdir", ("private", 0o700, -1))
    os.mkdir("private", 0o700)
    script.write("private/key", b"key")
    save = script.files.describe_save()
    script.files.hide(save["files"], save["time"], ())
    script.files.restore(save) if arrives else script.files.put_back()
    assert stat.S_IMODE(os.stat("private").st_mode) == 0o700


def test_a_script_is_stopped_before_it_writes_a_file_that_the_journal_cannot_note(script, monkeypatch):
    def fail(*_):
        raise OSError(28, "No space left on device")

    script.write("old.pt", b"old")
    script.journal.refresh()
    monkeypatch.setattr(script.journal, "add", fail)
    script.remove("old.pt")
    with pytest.raises(UsageError, match="Make room"):
        script.write("new.pt", b"new")


def test_a_shared_log_gets_only_the_lines_that_it_lacks():
    end = LogEnd(lines=1, most_lines=4)
    assert [end.add(data) for data in (b"2\n", b"3", b"\n4\n5", b"\n6\n")] == [b"", b"", b"5", b"\n6\n"]


@pytest.mark.parametrize("foreign", [b"", b"x\n", b"of another job\n"])
@pytest.mark.parametrize(("is_piped", "written"), [(False, 2), (False, 3), (True, 1), (True, 2), (True, 3)])
def test_lines_that_a_kill_keeps_from_a_log_do_not_count_as_written(script, is_piped, written, foreign):
    (log := Path("log.txt").resolve()).write_bytes(b"earlier\n")
    script.watch._note(log, is_stream=True, is_appended=True)
    with log.open("ab", buffering=0) as file:
        for step in (1, 2, 3):
            script.watch._append(log, file.write if step <= written else len, b"step %d\n" % step, is_piped=is_piped)
        file.write(foreign)
    script.files.hide({}, time.time(), ())
    assert script.journal.log_ends.read(log).most_lines == written
    assert script.journal.written[log].is_shared == bool(foreign)


def test_piped_lines_count_although_another_job_has_written_before_them(tmp_path):
    end = LogEnd()
    end.expect(end.add(b"1\n2\n"), 0, is_piped=True)
    (log := tmp_path / "log").write_bytes(b"of another job\n1\n2\n")
    end.confirm(log)
    assert end.most_lines == 2


def test_lines_do_not_pile_up_as_unconfirmed_after_their_log_was_emptied():
    end = LogEnd(size=1000)
    for size in range(0, 20, 2):
        end.expect(b"1\n", size, is_piped=True)
    assert (end.size, end.unconfirmed) == (20, b"1\n")


@pytest.mark.parametrize("command", ["cp 'a b' copies && ls", ["cp", "a b", "copies"], ["sh", "-c", 'cp "a b" copies']])
def test_the_files_that_a_program_gets_include_the_copy_in_a_folder(script, command):
    os.mkdir("copies")
    assert {Path("a b").resolve(), Path("copies/a b").resolve()} <= find_named_files(command).keys()


@pytest.mark.parametrize(
    ("command", "removes"),
    [("rm a", True), ("ls *.pt | xargs -r rm", True), (["sh", "clean.sh"], True), ("cp a b && rm a", False)],
)
def test_a_program_that_cleans_up_reads_no_checkpoint(script, command, removes):
    Path("clean.sh").write_text(". ./env.sh\nrm -f old.pt")
    assert removes_files([command], {}) == removes and Path.cwd() not in find_named_files(command)


def test_another_machine_gets_no_file_that_the_command_has_not_written(script):
    Path("data.txt").write_text("private")
    script.write("best.pt", b"model")
    script.journal.refresh()
    names = ("best.pt", "data.txt", str(Path("data.txt").resolve()), "none/../data.txt")
    assert list(_choose_own(script.journal, dict.fromkeys(names, SavedFile()))) == ["best.pt"]


@pytest.mark.parametrize(("is_loading", "used"), [(False, ["evaluation.yaml"]), (True, [])])
def test_a_file_that_the_loop_reads_counts_as_used_unless_it_is_a_sample(script, is_loading, used):
    Path("evaluation.yaml").write_text("samples: 10")
    os.utime("evaluation.yaml", (0, 0))
    script.watch.is_loading = is_loading
    script.watch._on_event("open", ("evaluation.yaml", "r", os.O_RDONLY))
    assert list(script.files.describe_save()["used"]) == used
