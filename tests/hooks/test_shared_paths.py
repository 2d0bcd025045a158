"""Two copies of a script that save to the same paths leave what one leaves, however their lines interleave."""

import subprocess
import sys
from contextlib import ExitStack
from itertools import combinations

import pytest

pytestmark = pytest.mark.slow
COPY = """
import fcntl, os, shutil, sys
from pathlib import Path
from stretto.hooks.files.config import SharingConfig
from stretto.hooks.files.shared_paths import share_paths

paths = share_paths(SharingConfig(folder=sys.argv[1], machine=int(sys.argv[2]), machines=2, pid=os.getpid()))
save = lambda name, text="new": paths.save(lambda name: Path(name).write_text(text), name)
for line in sys.stdin:
    try:
        exec(line)
        print(flush=True)
    except OSError as error:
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


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    def run_line(machine, line):
        print(line, file=copies[machine].stdin, flush=True)
        return copies[machine].stdout.readline().replace("\n", ".")

    words = [sys.executable, "-c", COPY, tmp_path_factory.mktemp("notes")]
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


def test_a_lock_excludes_the_other_copy(run, tmp_path):
    line = f"lock = open('{tmp_path}/data.lock', 'w'); fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)"
    assert [run(machine, line) for machine in (0, 1)] == [".", "BlockingIOError."]


def test_an_error_that_no_other_copy_has_caused_stays_one(run, tmp_path):
    assert run(0, f"os.chdir({str(tmp_path)!r}); os.mkdir('out')") == "."
    assert run(0, "os.mkdir('out')") == "FileExistsError."
    assert run(0, "os.remove('model')") == run(0, "os.rename('model', 'out')") == "FileNotFoundError."
