"""A trained model is never lost, overwritten or mistaken for another."""

import queue
import random
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from imitated_hosts import WEIGHTS, World

from stretto.errors import DataError, UsageError
from stretto.joined.result import collecting
from stretto.launch.hosts.run_folder import KEPT_STATES, RunFolder

RELEASE = "you can release the hosts"
FIRST, SECOND = "the final model of run-00", "the final model of run-01"


@pytest.fixture
def world(tmp_path, monkeypatch, capfd):
    return World(tmp_path, monkeypatch, capfd)


@pytest.fixture
def finished(world):
    """A run has finished while no terminal was attached."""
    assert world.join("--detach").code == 0
    world.finish()
    return world


def test_the_same_command_fetches_a_finished_result_and_trains_only_the_next_time(finished):
    assert RELEASE in finished.join().said
    assert (finished.model(), len(finished.runs)) == (FIRST, 1)
    said = finished.join().said
    assert "finds files of run-00" in said and ".stretto-replaced takes" in said
    assert (finished.model(), finished.seen["run-01"]) == (SECOND, {FIRST})


def test_another_command_fetches_the_waiting_result_first(finished):
    assert RELEASE not in finished.join("--detach", "sh other").said
    assert finished.model() == FIRST and finished.is_training


@pytest.mark.parametrize("fault", ["lost", "emptied", "overwritten"])
def test_another_host_supplies_the_result_if_the_leader_cannot(finished, fault):
    if fault == "lost":
        finished.down.add("a")
    elif fault == "emptied":
        shutil.rmtree(finished.out("a"))
    else:
        (finished.out("a") / "model").write_text("something else")
    assert "fetched the result from b" in finished.type("attach").said and finished.model() == FIRST


def test_a_run_stays_open_while_its_only_holder_is_away_until_the_user_gives_up(world):
    world.join("--detach")
    world.finish(saving="a")
    world.down.add("a")
    for ended in (world.type("attach"), world.join()):
        assert ended.code == DataError.exit_code and "a: no route" in ended.said and RELEASE not in ended.said
    world.type("attach --give-up")
    world.down.clear()
    assert world.join().code == 0 and world.seen["run-01"] == {None}
    world.type("attach run-00")
    assert (world.model(), Path("out-run-00/model").read_text()) == (SECOND, FIRST)


def test_the_weights_of_a_script_that_has_saved_no_model_come_home(world, monkeypatch):
    monkeypatch.setattr("stretto.joined.result.collecting._SMALL_BYTES", 0)
    world.join("--detach")
    world.finish(saving="")
    said = world.type("attach").said
    assert "lacks the final model" in said and RELEASE not in said
    world.down.update("ab")
    assert world.type("weights file").code == 0 and Path("file").exists()


def test_the_weights_of_a_stopped_run_come_from_a_host_and_never_from_an_earlier_run(world):
    world.join()
    world.join("--detach")
    world.stop()
    shutil.copy(WEIGHTS, world.root / "b/state/hosts/run-01/1/saved.safetensors")
    assert "tensors of run-01" in world.type("weights one").said
    world.down.add("b")
    assert world.type("weights two").code == DataError.exit_code


def test_only_the_last_runs_keep_their_final_weights(world):
    for _ in range(KEPT_STATES + 2):
        world.join()
    for name in ("laptop", "a"):
        assert sorted(path.parts[-3] for path in (world.root / name).rglob("final.*")) == list(world.runs)[1:]


def test_a_new_run_does_not_see_what_the_user_has_moved_away(world):
    world.join()
    world.out().rename("first")
    assert "files of run-00 have moved" in world.join().said and world.seen["run-01"] == {None}


def test_a_new_run_finds_the_checkpoints_of_a_stopped_one_and_says_so(world):
    world.join("--detach")
    world.stop()
    assert "finds files of run-00" in world.join().said and world.seen["run-01"] == {"part of run-00"}


def test_a_resumed_run_gets_its_own_files_back(world):
    world.join()
    world.join("--detach")
    world.stop()
    world.out().rename("first")
    world.join(command="sh other")
    world.join("--resume-from=run-01")
    assert (world.seen["run-02"], world.seen["run-03"]) == ({None}, {"part of run-01"})


def test_two_runs_do_not_write_to_one_folder(world):
    world.join("--detach")
    assert "run-00 is writing to" in world.join(command="sh other").said and len(world.runs) == 1


@pytest.mark.parametrize("side", ["laptop", "b"])
@pytest.mark.parametrize(
    ("target", "reason"),
    [("home", "the home folder"), ("state/x", "Stretto's state"), ("no/disk", "cannot be written")],
)
def test_an_unfit_output_folder_is_refused_before_the_training(world, monkeypatch, side, target, reason):
    (home := world.root / side / "home").mkdir()
    monkeypatch.setenv("HOME", str(home))
    world.out(side).symlink_to(world.root / side / target)
    ended = world.join()
    assert ended.code == UsageError.exit_code and reason in ended.said and not world.runs


def test_the_result_goes_to_the_folder_that_was_named_at_the_start(world, monkeypatch):
    world.out().symlink_to("no/disk")
    world.join("--detach --fetch-to=other")
    monkeypatch.chdir(world.root)
    assert RELEASE in world.type("attach").said
    assert (world.out().with_name("other") / "model").read_text() == FIRST


def test_the_hosts_are_not_released_while_the_copy_lacks_something(finished):
    (finished.out("a") / "best").symlink_to(finished.root)
    said = finished.type("attach").said
    assert "the copy lacks 'best' (a link out of the folder" in said and RELEASE not in said


def test_the_status_says_whether_the_result_is_home(finished, monkeypatch):
    client = SimpleNamespace(run=finished.runs["run-00"], contacts={})
    monkeypatch.setattr("stretto.cli.status.RunClient", lambda *_, **__: nullcontext(client))
    monkeypatch.setattr("stretto.cli._runs_on_hosts.read_events", lambda _: [])
    assert "before you release the hosts, run: stretto attach run-00" in finished.type("status").said
    finished.type("attach")
    assert f"was fetched to {finished.out()}\n" in finished.type("status").said


def test_a_host_that_has_got_the_result_is_not_released(finished, monkeypatch):
    monkeypatch.setattr(collecting, "is_here", lambda _, index: index == 0)
    assert "release the other hosts" in finished.type("attach").said


def test_the_hosts_get_the_empty_folders_that_a_script_may_rely_on(world):
    world.join()
    (world.out() / "model").unlink()
    (world.out() / "samples").mkdir()
    assert "have moved" in world.join("--detach").said
    assert all((world.out(name) / "samples").is_dir() for name in "ab")


def test_files_are_set_aside_from_a_read_only_folder(world, monkeypatch):
    def rename(source, target):  # (as for a user other than root)
        if not source.parent.stat().st_mode & 0o200:
            raise PermissionError(source)
        source.replace(target)

    monkeypatch.setattr(Path, "rename", rename)
    world.join("--detach")
    shutil.copytree(world.out("b"), world.out("a") / "base").chmod(0o555)
    world.type("attach")
    world.out().rename("first")
    assert world.join().code == 0 and not (world.out("a") / "base").exists()


def test_a_run_with_another_output_does_not_replace_checkpoints_silently(world):
    world.join()
    assert "newer files" not in world.join("--copy --detach --output=second").said
    world.stop()
    world.join("--detach")
    world.stop()
    assert "newer files of run-02" in world.join("--copy --detach --output=second").said


def test_an_old_folder_beside_the_destination_is_not_sent_over_a_result(world):
    world.out().mkdir()
    (world.out() / "model").write_text("a trial")
    for _ in range(2):
        world.join("--copy --fetch-to=other")
    assert world.seen == {"run-00": {"a trial"}, "run-01": {FIRST}}


@pytest.mark.parametrize("option", ["", "--resume"])
def test_edited_settings_in_the_output_folder_are_sent_and_old_checkpoints_are_not(world, option):
    world.out().mkdir()
    for name in ("model", "settings"):
        (world.out() / name).write_text("old")
    world.join("--copy --detach")
    world.stop()
    (world.out() / "settings").write_text("edited")
    world.join(f"--copy --detach {option}")
    assert (world.out("b") / "settings").read_text() == "edited" and world.seen["run-01"] == {"part of run-00"}


def test_an_interrupted_start_does_not_let_the_next_run_see_what_was_moved_away(world, monkeypatch):
    world.join()
    monkeypatch.setattr("stretto.joined.result.preparing.Copier", Mock(side_effect=KeyboardInterrupt))
    assert "interrupted" in world.join("--copy").said
    world.out().rename("first")
    world.join()
    assert world.seen["run-02"] == {None}


def test_a_file_that_has_not_come_home_is_kept_from_the_next_run(world):
    world.join("--detach")
    (world.out("a") / "best").write_text("only here")
    world.finish()
    world.down.add("a")
    attached = world.type("attach")
    assert "the copy lacks 'best'" in attached.said and attached.code == DataError.exit_code
    world.down.clear()
    world.join("--detach")
    assert [".stretto-replaced" in path.parts for path in world.root.rglob("best")] == [True]


def test_a_terminal_waits_while_another_one_fetches_the_result(finished, monkeypatch):
    said = queue.SimpleQueue()
    monkeypatch.setattr(collecting, "say", said.put)
    with ThreadPoolExecutor(1) as pool, RunFolder("run-00", None).lock("fetch"):
        second = pool.submit(collecting.collect, finished.runs["run-00"], None)
        assert "another terminal" in said.get(timeout=30) and finished.model() is None
    assert second.result() and finished.model() == FIRST


def test_a_machine_without_weights_says_which_runs_keep_none(world):
    ended = world.type("weights file")
    assert ended.code == DataError.exit_code and "--local" in ended.said


def test_weights_on_this_disk_need_no_host(finished):
    finished.type("attach")
    RunFolder("run-00", None).final_weights.rename(RunFolder("run-00", None).saved_state)
    finished.down.update("ab")
    assert "may have later weights" in finished.type("weights file").said and Path("file").exists()


def find_models(world):
    """Return the disks that have each final model."""
    found = {}
    for path in world.root.rglob("model"):
        if (text := path.read_text()).startswith("the final"):
            found.setdefault(text, set()).add(path.relative_to(world.root).parts[0])
    return found


def act(world, rng, user):
    """Do one random thing. Return its name, and what the laptop has said."""
    action = rng.choice(["join", "detach", "detach", "finish", "finish", "stop", "attach", "change", "lose", "move"])
    if action in ("join", "detach"):
        return action, world.join("--detach" * (action == "detach"), **user).said
    if action == "attach" and world.runs:
        return action, world.type(f"attach {rng.choice(['', *world.runs])}").said
    if action == "finish" and world.is_training:
        world.finish(saving=rng.choice(["abc", "abc", "a", "b"]))
    elif action == "stop" and world.is_training:
        world.stop()
    elif action == "change":
        user.update(command=f"sh {rng.randrange(3)}", hosts=rng.choice(["ab", "bc", "ca", "abc"]))
    elif action == "lose":
        world.down = set() if world.down else {rng.choice("abc")}
    elif action == "move" and world.out().exists():
        world.out().rename(f"moved-{rng.random()}")
    return action, ""


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(8), *(pytest.param(seed, marks=pytest.mark.proof) for seed in range(8, 100))])
def test_no_sequence_of_events_loses_a_finished_model(world, seed):
    """A host may only lose a model that the laptop has. So it does not matter which hosts never come back."""
    rng, user, before, history = random.Random(seed), {}, {}, []
    for _ in range(40):
        runs, at_home = set(world.runs), world.model()
        action, said = act(world, rng, user)
        history.append(f"{action} {user}, down: {world.down}\n{said}")
        now, story = find_models(world), "\n".join(history)
        for model, disks in before.items():
            assert "laptop" in now.get(model, ()) or disks <= now.get(model, set()), story
        for name in world.runs.keys() - runs:
            taken_up = world.seen[name] - {None}
            assert not taken_up or "the script finds files" in said, story
            fetched = {model for model in now if f"the earlier run {model.split()[-1]}" in said}
            assert taken_up & now.keys() <= {at_home, *fetched}, story
        if RELEASE in said and action == "join":
            assert all("laptop" in disks for disks in now.values() if disks & set(user.get("hosts", "ab"))), story
        before = now
    world.down.clear()
    for model in (model for model, disks in before.items() if "laptop" not in disks):
        name = model.split()[-1]
        said = world.type(f"attach {name} --fetch-to={name}").said
        assert Path(name, "model").read_text() == model, said
