"""``stretto plan -- COMMAND`` times a few steps, and leaves nothing behind."""

import json
import sys
from pathlib import Path
from unittest.mock import Mock

import generated_scripts
import planned_scripts
import psutil
import pytest
from test_joined_runs import join as join

from stretto.cli import _plan_join, main
from stretto.cli._plan_join import _spell_command, plan_join
from stretto.cli.plan import plan as plan_command
from stretto.joined.forecast.advice import Recommendation
from stretto.joined.forecast.text import describe_script

pytestmark = [pytest.mark.network, pytest.mark.slow]


@pytest.fixture
def plan(join, capfd):
    transformers = pytest.importorskip("transformers")
    assert transformers.Trainer and pytest.importorskip("lightning")  # (forks then need not import these)

    def run(*arguments, options=(), file=planned_scripts.__file__, code=0):
        before = psutil.Process().children(recursive=True)
        with pytest.raises(SystemExit) as ending:
            main(["plan", "--json", "-", *options, "--", sys.executable, file, *arguments])
        out, said = capfd.readouterr()
        assert (ending.value.code or 0) == code, said
        assert psutil.Process().children(recursive=True) == before
        return json.loads(out or "{}") | {"said": said}

    return run


def files():
    return [path for path in Path().rglob("*") if path.is_file()]


@pytest.mark.parametrize("script", ["trainer", "lightning", "accelerate"])
def test_a_framework_writes_no_checkpoint_and_starts_no_tracker(plan, script):
    pytest.importorskip("tensorboard")
    found = plan(script)
    assert not files() and ("rough" in found["said"]) == (script == "accelerate"), "its own save ends it"
    for row in found["forecasts"]:  # By the times of its steps, a long training may change to turns later.
        assert row["machines"] > 4 or row["division"] == ("turns" if row["turns_after"] else "batches")
    assert found["said"].splitlines()[-1].endswith(f"planned_scripts.py {script}")
    assert script != "lightning" or found["steps"] == 750


def test_lightning_tells_its_length_on_one_machine(plan):
    assert plan("lightning", "1")["steps"] == 3000


def test_a_plain_loop_is_ended_before_it_replaces_its_model(plan):
    found = plan("plain", options=["--network", "50mbit,10ms"])
    assert not files() and (found["steps"], found["is_length_known"]) == (24, False)
    assert [row["network"] for row in found["forecasts"]] == ["50mbit,10ms"] * 3
    for row in found["forecasts"]:  # The measured times decide whether turns follow the slices.
        assert row["division"] == ("turns" if row["turns_after"] else "slices")


def test_a_half_and_an_eighth_of_a_batch_are_timed(plan):
    found = plan("sliced", options=["--divide=steps"])
    assert [one["fraction"] for one in found["slices"]] == [1 / 2, 1 / 8]
    assert "a batch of 8." in found["said"] and "a batch of 2." in found["said"]
    assert not any(row["is_upper_bound"] or row["trains_alone"] for row in found["forecasts"])


@pytest.mark.parametrize(("least", "divisions"), [("16", "refused refused refused"), ("4", "slices slices refused")])
def test_a_script_that_fails_on_slices_gets_a_forecast(plan, least, divisions):
    found = plan("sliced", least, options=["--divide=steps", "--network=1gbit"])
    assert [row["division"] for row in found["forecasts"]] == divisions.split()
    assert found["step"] and "The script has failed on 1/" in found["said"]


@pytest.mark.parametrize(("options", "pauses"), [([], 0), (["--steps=100"], 0), (["--steps=300"], 1)])
def test_the_end_of_an_epoch_is_passed_only_if_another_is_known_to_follow(plan, options, pauses):
    found = plan("sliced", options=[*options, "--network=1mbit,5s"])
    assert found["said"].count("it evaluates") == pauses and (found["pause"] is not None) == bool(pauses)
    assert options or all(row["trains_alone"] for row in found["forecasts"])


def test_a_save_between_two_epochs_ends_the_dry_run(plan):
    said = plan("sliced", "1", "save", options=["--steps=300"])["said"]
    assert "it evaluates" in said and "it uploads" not in said and not files()


@pytest.mark.parametrize("saves", ["no", "epoch"])
def test_the_evaluation_of_a_trainer_counts_as_divided(plan, monkeypatch, saves):
    monkeypatch.setattr(_plan_join.text, "describe_script", describe := Mock(wraps=describe_script))
    assert "it uploads" not in plan("evaluating", saves)["said"] and not files()
    assert describe.call_args.args[0].pause.is_divided


def test_the_length_of_a_plain_loop_does_not_ask_for_divided_epochs(plan):
    found = plan("plain", options=["--steps", "1000"])
    assert found["steps"] == 1000 and {row["division"] for row in found["forecasts"]} == {"slices"}


def test_named_turns_begin_at_once(plan):
    found = plan("sliced", options=["--divide=turns"])
    assert {(row["division"], row["turns_after"]) for row in found["forecasts"]} == {("turns", 0)}
    assert "fewer and larger updates" in found["said"] and not found["slices"]


def test_a_script_that_must_start_again_may_insist_on_a_new_folder(plan):
    Path("notes").write_text("from before")
    found = plan("insisting")
    assert all(row["trains_alone"] for row in found["forecasts"]) and "starts once more" in found["said"]
    assert Path("notes").read_text() == "from before"
    assert len(list(Path().glob(".before-restart/**/out/log"))) == 1
    assert found["said"].count("the script has left") == 1 and "has left 'out'" in found["said"]


def test_the_saves_of_a_loop_neither_replace_nor_delete_a_checkpoint(plan):
    Path("0.pt").write_text("trained for a week")
    assert plan("rotating")["step"]
    assert [path.read_text() for path in files()] == ["trained for a week"]


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("how", "first"), [("save", 0), ("pickle", 9), ("file", 9), ("file", 0), ("folder", 1)])
def test_a_model_from_before_survives_however_the_script_replaces_it(plan, how, first):
    Path("out").mkdir()
    Path("out/model.pt").write_text("trained for a week")
    assert plan("replacing", how, str(first))["step"]
    assert Path("out/model.pt").read_text() == "trained for a week"


CLEARING = """
import os, shutil
shutil.rmtree("out/inner")
os.rename("out", "out.old")
open("cleared.log", "w").close()
print("a new line", file=open("appended.log", "a"))
os.rename("moved.log", "elsewhere.log")
open("elsewhere.log", "w").close()
"""


def test_what_a_script_clears_before_it_imports_torch_comes_back(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("out/inner").mkdir(parents=True)
    names = ("out/inner/model.pt", "cleared.log", "appended.log", "moved.log")
    for name in names:
        Path(name).write_text(name)
    Path("out/best").symlink_to("inner")
    with pytest.raises(SystemExit):
        main(["plan", "--", sys.executable, "-c", CLEARING])
    assert not Path("out.old").exists()
    assert sorted(map(str, files())) == sorted([*names, "elsewhere.log"])
    assert all(Path(name).read_text() == name for name in names) and Path("out/best").readlink() == Path("inner")


def test_only_new_folders_without_files_are_removed(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("cleared").mkdir()
    code = "import os; os.rmdir('cleared'); [*map(os.makedirs, ['cleared', 'new/inner', 'data'])]; open('data/x', 'w')"
    with pytest.raises(SystemExit):
        main(["plan", "--", sys.executable, "-c", code])
    assert sorted(map(str, Path().rglob("*"))) == ["cleared", "data", "data/x"]


def test_a_signal_ends_the_command_without_a_save(plan):
    plan("interrupted", code=143)
    assert not files()


@pytest.mark.parametrize(
    ("script", "options", "code", "error"),
    [
        ("failing", [], 6, "exit code 3"),
        ("idle", [], 2, "before its second optimizer step"),
        ("plain", ["--network=1gbit,1ms,1%"], 2, "only a rate and a delay"),
        ("plain", ["--strategy=diloco"], 2, "only the default and allreduce"),
    ],
)
def test_an_error_takes_the_place_of_the_forecast(plan, script, options, code, error):
    assert error in plan(script, options=options, code=code)["error"]


@pytest.mark.sampled(1, among="13")  # (it has a micro-batch for two machines, but not for four)
@pytest.mark.parametrize("seed", [2, 3, 4, 5, 6, 9, 13, 16, 24])  # (each loop, with few and many micro-batches)
def test_the_forecast_names_the_division_that_the_run_chooses(plan, join, seed):
    machines = 2 if generated_scripts.draw(seed).machines == 2 else 4
    rows = plan(str(seed), "0", "failure=''", options=["--steps=100"], file=generated_scripts.__file__)["forecasts"]
    division = next(row["division"] for row in rows if row["machines"] == machines)
    said = join(str(seed), file=generated_scripts.__file__, machines=machines, failure="").said
    assert {"batches": "share the micro-batches", "slices": "slice each batch", "turns": "take turns"}[division] in said


@pytest.mark.parametrize(
    ("words", "is_command"),
    [
        ("-- python train.py --json x", True),
        ("--divide steps --network 1gbit --data own -- python train.py", True),
        ("-- train.py --json x", False),
        ("--agents 2 train.py -- python", False),
        ("train.py --steps 3", False),
        ("-- digits", False),
        ("-- ./executable.py", True),
        ("-- ./calls_stretto.py", False),
    ],
)
def test_scripts_and_workloads_keep_their_forms(words, is_command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    for name, text in (("executable.py", "import torch"), ("calls_stretto.py", "import torch, stretto")):
        Path(name).write_text(text)
        Path(name).chmod(0o755)
    assert (plan_command.make_context("plan", words.split()).command is plan_join) == is_command


def test_the_last_line_has_the_options_and_the_quoted_command_but_no_secret():
    given = plan_join.make_context("plan", ["--divide=steps", "--trust-data"]).params
    line = _spell_command(Recommendation("", 2), given, ("python", "a b.py", "--hub_token", "0123456789"))
    start, _, command = line.partition(" -- ")
    assert start == "stretto join --hosts A,B --divide steps --trust-data"
    assert command == "python 'a b.py' --hub_token SECRET  # fill in SECRET"
