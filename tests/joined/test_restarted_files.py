"""A plain loop that starts again loses no file of the run. This file is also the script."""

import ast
import os
import pickle
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch
from test_joined_runs import join as join

from stretto.hooks.files.undo_log import ARCHIVE
from stretto.hooks.install import install
from stretto.joined.files.output_files import describe_archive, look_at_all
from stretto.joined.launch import Launch
from stretto.joined.machine.continuation import Continuation
from stretto.joined.machine.earlier_files import close_undo_log, open_undo_log
from stretto.launch.hosts.run_folder import RUN_VARIABLE, RunFolder

pytestmark = [pytest.mark.network, pytest.mark.slow]
DIVISIONS = pytest.mark.parametrize("division", ["--strategy=allreduce", "--divide=epochs"])


def make_training():
    """Return a function that trains an epoch, and returns a loss that rises with the run's steps."""
    weight = torch.nn.Parameter(torch.zeros(32))
    optimizer = torch.optim.SGD([weight], 1.0)
    loader = torch.utils.data.DataLoader(range(32), 4, shuffle=True)

    def train_epoch():
        for batch in loader:
            (-weight[batch]).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        return weight.sum().item()

    return train_epoch


def overfit(machine, patience=99, invents=False, starts_program=False):
    """The first epoch is the best. All scripts fail once, after the sixth."""
    out = Path(f"out-{machine}")
    shutil.rmtree(out / "samples", ignore_errors=True)
    (out / "samples").mkdir(parents=True)
    log = (out / "log").open("w", buffering=1)
    train_epoch = make_training()
    for epoch in range(1, 9):
        if epoch == 7 and not Path("again").exists():
            sys.exit(1)
        loss = train_epoch()
        print(epoch, file=log)
        (out / "samples" / str(epoch)).mkdir()
        (out / "samples" / str(epoch) / "loss").write_text(str(loss))
        assert ARCHIVE not in os.listdir(out)
        torch.save(epoch, out / "last.pt")
        if epoch == 3 and invents and Path("again").exists():
            torch.save(loss, out / "third.pt")
        if epoch == 1:
            torch.save(loss, out / "best.pt")
            (out / "best.pkl").write_bytes(pickle.dumps(loss))
            os.system(f"cp {out}/samples/1/loss {out}/best.copied && cat {out}/best.pkl > /dev/null")
            if starts_program:
                subprocess.Popen(["sh", "-c", f"echo $$ > {machine}.started"]).wait()
            torch.save(loss, out / "new")
            os.replace(out / "new", out / "best.renamed")
        if epoch > patience and Path("again").exists():
            break


def fail_in_turn(machine):
    """Machine 0 saves its best model while machine 1 catches up, and fails once that machine has the file."""
    out = Path(f"out-{machine}")
    out.mkdir(exist_ok=True)
    is_restarted = Path(f"failed-{machine}").exists()
    if is_restarted:
        Path("restarted").touch()
        while machine == 0 or not Path("out-0/best.pt").exists():
            time.sleep(0.05)
    train_epoch = make_training()
    for epoch in range(600):
        train_epoch()
        if machine == 0 and Path("restarted").exists() and not (out / "best.pt").exists():
            torch.save("the best", out / "best.pt")
        if not is_restarted and (epoch == 1 if machine else Path("out-1/best.pt").exists()):
            Path(f"failed-{machine}").touch()
            sys.exit(1)
        if Path("failed-0").exists():
            train_epoch()
            return
        time.sleep(0.1 * (machine == 0))


def resume_by_itself(machine):
    """It saves only in the fourth epoch, and only if it fails there. Each epoch adds 8 to the sum of the weights."""
    checkpoint = Path(f"checkpoint-{machine}.pt")
    weight = torch.nn.Parameter(torch.zeros(32))
    optimizer = torch.optim.SGD([weight], 1.0)
    loader = torch.utils.data.DataLoader(range(32), 4)
    first = 1
    if checkpoint.exists():
        first, weight.data, state = torch.load(checkpoint)
        optimizer.load_state_dict(state)
    for epoch in range(first, 9):
        for batch in loader:
            (-weight[batch]).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        if Path(f"fails-after-{epoch}").exists():
            if epoch == 4:
                torch.save((epoch + 1, weight.data, optimizer.state_dict()), checkpoint)
            sys.exit(1)
    Path(f"sum-{machine}").write_text(str(weight.sum().item()))


def read_best():
    return {path: path.read_bytes() for path in (*Path().glob("out-0/best.*"), Path("out-0/samples/2/loss"))}


@pytest.fixture
def resume(join, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv(RUN_VARIABLE, "run")
    for machine in 0, 1:
        RunFolder("run", machine).create()

    def run(division, **arguments):
        words = ("overfit", division, "--output=out-{machine}", "--restarts=0")
        assert join(*words, file=__file__, **arguments).code == 1
        before = read_best()
        Path("again").touch()
        ended = join(*words, file=__file__, **arguments)
        assert len(before) == 5 and not [*Path().glob(".stretto-undo*"), *Path().glob(".stretto-archive*")]
        return before, ended

    return run


@DIVISIONS
def test_what_a_script_writes_before_it_has_caught_up_replaces_no_file(resume, division):
    before, ended = resume(division)
    assert ended.code == 0 and read_best() == before
    assert torch.load("out-0/last.pt") == 8
    # If the lead passes to machine 1, its archive is copied here too.
    undone = list(Path("out-0", ARCHIVE).glob("*/while-catching-up/best.pt"))
    assert bool(undone) == (division == "--divide=epochs"), "there, the script has trained that model"
    assert Path("out-0", ARCHIVE).exists() == (division == "--divide=epochs")
    assert Path("out-0/log").read_text().split()[-1] == "8", "a file that the script holds open stays its own"


def test_a_program_that_a_replay_starts_replaces_no_file(join, resume):
    words = ("overfit", "--strategy=allreduce", "--output=out-{machine}", "--restarts=0")
    assert join(*words, file=__file__, starts_program=True).code == 1
    before = Path("0.started").read_text()
    Path("again").touch()
    assert join(*words, file=__file__, starts_program=True).code == 0
    assert Path("0.started").read_text() == before


def test_a_run_fails_rather_than_end_with_a_file_that_a_replay_has_invented(resume):
    before, ended = resume("--strategy=allreduce", invents=True)
    assert ended.code == 5 and "'out-0/third.pt' is not what the run has written" in ended.said
    assert read_best() == before and RunFolder("run", 0).has_saved_state


def test_a_checkpoint_that_a_replay_has_written_is_not_taken_for_the_progress_of_the_run(join, resume, tmp_path):
    def run(fails_after=None):
        (mark := Path(f"fails-after-{fails_after}")).touch()
        ended = join("resume_by_itself", "--strategy=allreduce", "--restarts=0", file=__file__)
        mark.unlink()
        return ended

    run(fails_after=2)
    shutil.copytree(tmp_path / "state", tmp_path / "earlier")
    run(fails_after=6)
    run(fails_after=4)
    shutil.copytree(tmp_path / "earlier", tmp_path / "state", dirs_exist_ok=True)
    ended = run()
    assert ended.code == 5 and "was written during a replay" in ended.said
    shutil.move(tmp_path / "state", tmp_path / "saved")
    for machine in 0, 1:
        RunFolder("run", machine).create()
    ended = run()
    assert ended.code == 5 and "loads a checkpoint that was written during a replay" in ended.said
    shutil.copytree(tmp_path / "saved", tmp_path / "state", dirs_exist_ok=True)
    for machine in 0, 1:
        Path(f"checkpoint-{machine}.pt").unlink()
    assert run().code == 0 and Path("sum-0").read_text() == "64.0"


@DIVISIONS
def test_a_training_that_stops_before_it_has_caught_up_has_failed(resume, division):
    before, ended = resume(division, patience=2)
    assert ended.code == 6 and "before it caught up with the run" in ended.said
    assert read_best() == before and torch.load("out-0/last.pt") == 6
    assert RunFolder("run", 0).has_saved_state


def test_a_script_gets_what_the_leader_has_saved_while_it_caught_up(join):
    ended = join("fail_in_turn", "--strategy=allreduce", "--output=out-{machine}", file=__file__)
    assert ended.code == 0 and torch.load("out-1/best.pt") == "the best"


def test_originals_that_a_power_cut_has_left_come_into_the_output_folder(tmp_path):
    launch = Launch(command=("train",), output=str(tmp_path / "out"))
    (best := tmp_path / "out" / "best.pt").parent.mkdir()
    best.write_text("the best")
    open_undo_log(launch, 0, is_restart=True, is_dry_run=False).add(best)
    best.unlink()
    log = open_undo_log(launch, 0, is_restart=True, is_dry_run=False)
    [look] = look_at_all(best.parent, lambda name: name.endswith(b"best.pt")).values()
    assert look.tail == b"the best", "a backup has it while the script runs"
    close_undo_log(log)
    assert (best.parent / os.fsdecode(look.name)).read_text() == "the best"


def test_a_save_that_ends_while_the_journal_is_removed_leaves_nothing_in_the_project(tmp_path, monkeypatch):
    (project := tmp_path / "project").mkdir()
    monkeypatch.chdir(project)
    continuation = Continuation(Launch(command=("train",), output="out"), tmp_path / "machine")
    journal = Path(continuation.prepare(0, 7, is_alone=True).journal)
    remove_folder = os.rmdir

    def save_first(path, **options):
        if Path(path) == journal:
            continuation.note_save()
        remove_folder(path, **options)

    monkeypatch.setattr(os, "rmdir", save_first)
    continuation.remove_journal()
    assert journal.exists()
    continuation.close()
    assert not journal.exists()


def test_the_user_is_not_asked_to_compare_an_empty_file(tmp_path):
    (archive := tmp_path / ".before-restart" / "20270101-120000").mkdir(parents=True)
    (archive / "log.csv").touch()
    assert not describe_archive(tmp_path)
    (archive / "best.pt").write_text("the best")
    assert "or an earlier one: 'best.pt'. " in describe_archive(tmp_path)


if __name__ == "__main__":
    install()
    pairs = (word.split("=") for word in sys.argv[3:])
    globals()[sys.argv[1]](int(sys.argv[2]), **{name: ast.literal_eval(value) for name, value in pairs})
