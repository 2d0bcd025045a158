"""A job continues a save only if its script is the same training, on one machine and on several."""

import os
import re
import signal
import subprocess
import sys

import pytest
import torch
from stopped_jobs import Stop, list_differences, read_folder
from stopped_jobs import jobs as jobs
from stopped_jobs import real_pace_jobs as real_pace_jobs
from support import scripted_policy
from support.launched_scripts import wait_until
from support.ports import free_port
from support.ssh_lab import open_lab
from test_returning_machines import PATIENCE
from test_returning_machines import machines as machines

from stretto.errors import Disagreement

pytestmark = [pytest.mark.network, pytest.mark.slow]
REPLAYS = "was interrupted, and continues"
OTHER = "is not the training that"
UNEXPLAINED = "No variable or file that it has read explains that"
FOLDS = """
    fold = int(os.environ["FOLD"])
    torch.manual_seed(0)
    data = torch.randn(100, 4)
    loader = torch.utils.data.DataLoader(data[torch.arange(100) % 5 != fold], 8, shuffle=True)
    model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.3), nn.Linear(8, 1))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    log = open(f"out/fold-{fold}.txt", "w")
    for epoch in range(6):
        for batch in loader:
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()
            pass_moment()
        print(epoch, file=log, flush=True)
        if epoch == 0:
            torch.save(model.state_dict(), "out/early.pt")
    torch.save([model.state_dict(), torch.load("out/early.pt")], f"out/fold-{fold}.pt")
"""
SCHEDULED = """
    length = int(os.environ["LENGTH"])
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, weight_decay={decay})
    schedule = torch.optim.lr_scheduler.{schedule}
    for step in range(60):
        optimizer.zero_grad()
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        schedule.step()
        pass_moment()
    torch.save(model.state_dict(), "out/model.pt")
"""
AUGMENTED = """
    class Samples(torch.utils.data.Dataset):
        def __len__(self):
            return 80

        def __getitem__(self, index):
            return torch.ones(4) * {noise}, (index + int(os.environ["FOLD"])) % 7

    torch.manual_seed(0)
    loader = torch.utils.data.DataLoader(Samples(), 8, shuffle=True, {options})
    model = nn.Linear(4, 7)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for epoch in range(6):
        for x, y in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x + {in_loop}), y).backward()
            optimizer.step()
            pass_moment()
    torch.save(model.state_dict(), "out/model.pt")
"""
SEEDED_BY_JOB = """
    torch.manual_seed(int(os.environ["SLURM_JOB_ID"]))
    model = nn.Linear(4, 1)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for step in range(90):  # (pass_moment() would read variables that differ by job)
        optimizer.zero_grad()
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        if step >= 20:
            Path(os.environ["MARKS"], "stop").touch()
            time.sleep(0.01)
    torch.save(model.state_dict(), "out/model.pt")
"""


@pytest.fixture(autouse=True)
def first_fold(monkeypatch):
    monkeypatch.setenv("FOLD", "0")
    monkeypatch.setenv("LENGTH", "100")


def use_local_copies(training, *options):
    training.options = ["--local=2", "--output=out", *options]
    return training


def run_alone(training):
    assert training.start(training.script, training.top / "alone", Stop(0)).wait() == 0


def has_output_of_script_alone(training):
    differences = list_differences(read_folder(training.top / "alone/out"), read_folder(training.project / "out"))
    print(*differences, sep="\n")
    return not differences


def say_last(training, stop=None):
    """Return the exit code and the output of one more job."""
    training.said = ""
    return training.run(stop), training.said


# Another training


@pytest.mark.parametrize("is_local", [False, True])
def test_two_interrupted_folds_each_continue_their_own_save_and_get_their_own_files(jobs, monkeypatch, is_local):
    training = jobs(source=FOLDS)
    if is_local:
        use_local_copies(training)
        scripted_policy.follow(monkeypatch, lambda _: "alone")
    training.run(Stop(0.6))
    monkeypatch.setenv("FOLD", "1")
    run_alone(training)
    _, said = say_last(training, Stop(0.4))
    assert OTHER in said and "after a change of FOLD" in said and "A new run begins" in said
    for fold in "01":
        monkeypatch.setenv("FOLD", fold)
        code, said = say_last(training)
        assert code == 0 and REPLAYS in said and OTHER not in said
    assert has_output_of_script_alone(training)


def test_a_fold_with_shared_steps_fails_if_another_fold_has_replaced_a_file_that_it_reads(jobs, monkeypatch):
    """Unlike one machine, it does not begin its training again."""
    scripted_policy.share_if_possible(monkeypatch)
    training = use_local_copies(jobs(source=FOLDS))
    training.run(Stop(0.6))
    monkeypatch.setenv("FOLD", "1")
    training.run(Stop(0))
    monkeypatch.setenv("FOLD", "0")
    code, said = say_last(training)
    assert code == 5 and REPLAYS in said and "'out/early.pt' is not what the run has written" in said


def test_a_sweep_that_begins_again_with_a_finished_fold_leaves_the_save_of_the_next_one(jobs, monkeypatch):
    training = jobs(source=FOLDS)
    training.run()
    monkeypatch.setenv("FOLD", "1")
    run_alone(training)
    training.run(Stop(0.6))
    for fold, line in (("0", OTHER), ("1", REPLAYS)):
        monkeypatch.setenv("FOLD", fold)
        code, said = say_last(training)
        assert code == 0 and line in said and "begins again" not in said
    assert has_output_of_script_alone(training)


def test_another_data_file_of_any_size_is_another_training(jobs, tmp_path):
    torch.save(torch.randn(200_000, 4), tmp_path / "data.pt")
    source = f"data = torch.load({str(tmp_path / 'data.pt')!r})\ntorch.manual_seed(0)\n"
    training = jobs(source=source + "list(make_steps(nn.Linear(4, 1), data=lambda: data[torch.randint(999, [8])]))")
    training.run(Stop(0.5))
    torch.save(torch.randn(200_000, 4), tmp_path / "data.pt")
    run_alone(training)
    code, said = say_last(training)
    assert code == 0 and OTHER in said and "data.pt" in said
    assert has_output_of_script_alone(training)


@pytest.mark.parametrize(
    ("decay", "schedule", "difference"),
    [
        ("1 / length", "StepLR(optimizer, 9)", "its weight_decay is 0.005 instead of 0.01"),
        ("0", "CosineAnnealingLR(optimizer, length)", "its T_max in CosineAnnealingLR is 200 instead of 100"),
        ("0", "LambdaLR(optimizer, lambda n: n / 9 if n < 9 else 1 - n / length)", "another learning rate in step 12"),
    ],
    ids=["optimizer", "scheduler", "function"],
)
def test_other_settings_of_the_optimizer_or_the_schedule_are_another_training(
    jobs, monkeypatch, decay, schedule, difference
):
    training = jobs(source=SCHEDULED.format(decay=decay, schedule=schedule))
    training.run(Stop(0.6))
    monkeypatch.setenv("LENGTH", "200")
    run_alone(training)
    code, said = say_last(training)
    assert code == 0 and difference in said
    assert has_output_of_script_alone(training)


AVERAGED = """
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    average = model.weight.detach().clone()
    os.getenv("FOLD")
    for step, _ in make_steps(model):
        decay = min(1 - 1 / int(os.environ["LENGTH"]), step / (step + 0.1))
        average.lerp_(model.weight.detach(), weight=1 - decay)
        with torch.no_grad():
            model.bias.mul_(1 - model.weight.norm().item() / 100)
    torch.save(average, "out/average.pt")
"""


@pytest.mark.parametrize(("variable", "is_other"), [("LENGTH", True), ("FOLD", False)])
def test_another_decay_of_a_moving_average_is_another_training(jobs, monkeypatch, variable, is_other):
    training = jobs(source=AVERAGED)
    training.run(Stop(0.6))
    monkeypatch.setenv(variable, "200")
    run_alone(training)
    code, said = say_last(training)
    assert code == 0 and ("before step 12, it calls lerp_()" in said) == (OTHER in said) == is_other
    assert has_output_of_script_alone(training)


def test_a_later_training_of_the_script_is_compared_too(jobs, monkeypatch):
    source = """
        torch.manual_seed(0)
        list(make_steps(nn.Linear(4, 1), 20))
        list(make_steps(nn.Linear(4, 1), data=lambda: torch.randn(8, 4) + int(os.environ["FOLD"])))
    """
    training = jobs(source=source)
    training.run(Stop(0.8))
    monkeypatch.setenv("FOLD", "1")
    run_alone(training)
    code, said = say_last(training)
    assert code == 0 and "in a later training" in said
    assert has_output_of_script_alone(training)


def test_a_finished_process_of_a_shell_script_is_skipped_only_with_the_variables_that_it_has_read(jobs, monkeypatch):
    source = """
        torch.manual_seed(0)
        model = nn.Linear(4, 1)
        if sys.argv[1] == "first":
            list(make_steps(model, 20, lambda: torch.randn(8, 4) + 5 * int(os.environ["FOLD"])))
            torch.save(model.state_dict(), "out/first.pt")
        else:
            model.load_state_dict(torch.load("out/first.pt"))
            list(make_steps(model))
    """
    training = jobs(source=source, shell="train('first'), train('second')")
    training.run(Stop(0.7))
    monkeypatch.setenv("FOLD", "1")
    run_alone(training)
    code, said = say_last(training)
    assert code == 0 and "runs again" in said and OTHER in said and has_output_of_script_alone(training)


# No explanation


@pytest.mark.parametrize(("is_local", "way_out"), [(False, "--resume-from"), (False, "stop"), (True, "stop")])
def test_a_difference_without_a_cause_stops_each_job_until_the_user_chooses(jobs, monkeypatch, is_local, way_out):
    monkeypatch.setenv("SLURM_JOB_ID", "1000")
    training = jobs(source=SEEDED_BY_JOB)
    if is_local:
        use_local_copies(training)
    training.run(Stop(0.5))
    monkeypatch.setenv("SLURM_JOB_ID", "1001")
    for _ in range(2):
        code, said = say_last(training)
        assert code == Disagreement.exit_code and UNEXPLAINED in said and not (training.top / "marks/stop").exists()
    assert not (training.project / "out/model.pt").exists()
    name = re.search(r"stretto stop (\S+)", said)[1]
    if way_out == "stop":
        assert (
            training.start([sys.executable, "-m", "stretto.cli", "stop", name], training.project, Stop(0)).wait() == 0
        )
    else:
        training.options.append(f"--resume-from={name}")
    code, said = say_last(training)
    assert code == 0 and ("A new run begins" in said) == (way_out == "stop")
    assert training.claims_match == (way_out == "stop")


def test_a_run_that_was_resumed_with_a_change_is_that_training_for_later_jobs(jobs, monkeypatch):
    training = jobs(source=FOLDS)
    training.run(Stop(0.3))
    monkeypatch.setenv("FOLD", "1")
    training.options.append("--resume")
    assert "although the script differs" in say_last(training, Stop(0.6))[1]
    training.options.pop()
    code, said = say_last(training)
    assert code == 0 and REPLAYS in said and OTHER not in said and "begins again" not in said


# The same training


def test_variables_that_change_nothing_keep_the_run_and_no_value_is_stored(jobs, monkeypatch, tmp_path):
    secrets = {"HF_TOKEN": "first-secret", "DATABASE": "second-secret"}
    for name, value in secrets.items():
        monkeypatch.setenv(name, value)
    training = jobs(source="    os.getenv('HF_TOKEN'), os.getenv('DATABASE')" + FOLDS)
    training.run(Stop(0.5))
    stored = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert b"DATABASE" in stored and b"-secret" not in stored
    for name in secrets:
        monkeypatch.setenv(name, "other")
    code, said = say_last(training)
    assert code == 0 and REPLAYS in said and not training.list_differences() and training.claims_match


def test_other_threads_and_the_noise_of_bfloat16_keep_the_run(jobs, monkeypatch):
    source = """
        is_first = os.environ["FOLD"] == "0"
        torch.set_num_threads(2 if is_first else 1)
        torch.manual_seed(0)
        with torch.autocast("cpu", torch.bfloat16, enabled=not is_first, cache_enabled=False):
            list(make_steps(nn.Sequential(nn.Linear(4, 64), nn.ReLU(), nn.Linear(64, 1))))
    """
    training = jobs(source=source)
    training.run(Stop(0.5))
    monkeypatch.setenv("FOLD", "1")
    code, said = say_last(training)
    assert code == 0 and REPLAYS in said and OTHER not in said


RANDOM = {
    "sample": {"noise": "random.SystemRandom().random()", "options": "", "in_loop": "0"},
    "worker": {
        "noise": "np.random.rand()",
        "options": "num_workers=1, worker_init_fn=lambda _: np.random.seed(int(time.time()))",
        "in_loop": "0",
    },
    "loop": {"noise": "index", "options": "", "in_loop": "9 * random.Random().random()"},
}


@pytest.mark.parametrize("place", RANDOM)
def test_samples_that_are_random_on_purpose_keep_the_run_but_their_labels_count(jobs, monkeypatch, place):
    training = jobs(source=AUGMENTED.format(**RANDOM[place]))
    training.run(Stop(0.3))
    code, said = say_last(training, Stop(0.6))
    assert code == 128 + signal.SIGTERM and REPLAYS in said and OTHER not in said
    monkeypatch.setenv("FOLD", "1")
    code, said = say_last(training)
    assert code == 0 and OTHER in said


# Several machines


@pytest.mark.parametrize("options", [(), ("--divide=steps",), ("--divide=turns",), ("--divide=epochs",)], ids=str)
def test_the_same_command_continues_local_copies_however_they_divide_the_work(jobs, monkeypatch, options):
    training = use_local_copies(jobs(source=FOLDS.replace('torch.load("out/early.pt")', "0")), *options)
    training.run(Stop(0.5))
    code, said = say_last(training)
    assert code == 0 and REPLAYS in said and OTHER not in said
    assert not list((training.disk / "state/stretto/local").glob("*/states"))


@pytest.mark.proof
@pytest.mark.parametrize("options", [(), ("--divide=steps",)], ids=str)
@pytest.mark.parametrize("loop", ["trainer", "lightning"])
def test_the_same_command_continues_local_copies_of_a_framework(jobs, loop, options):
    training = use_local_copies(jobs(loop=loop, augments="torch", folder="dated"), *options)
    training.run(Stop(0.5))
    code, said = say_last(training)
    assert code == 0 and REPLAYS in said and OTHER not in said


SHARED = """
import os, pathlib, time, torch
fold = int(pathlib.Path("fold").read_text() if os.path.exists("fold") else os.environ["FOLD"])
torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step, x in enumerate(torch.utils.data.DataLoader(torch.randn(800, 8) + fold, 8)):
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step >= 20 and fold == 0:
        pathlib.Path("trains").touch()
        time.sleep(0.1)
print("weight of fold", fold, f"{model.weight.sum().item():.4f}")
"""


def train_alone(fold, folder):
    variables = os.environ | {"FOLD": fold}
    return subprocess.check_output([sys.executable, "-c", SHARED], cwd=folder, env=variables, text=True).strip()


@pytest.mark.proof
def test_invited_machines_leave_the_save_of_another_fold_and_continue_it_later(machines, monkeypatch, tmp_path):
    monkeypatch.setattr("test_returning_machines.SCRIPT", SHARED)
    first, second = machines
    options = "--machines=2", f"--port={(port := free_port())}", f"--address=127.0.0.1:{port}"
    jobs = [first.join(*options), second.join(invitation := first.read_invitation())]
    wait_until((first.disk / "trains").exists, PATIENCE)
    for job in jobs:
        job.terminate()
    assert [job.wait(PATIENCE) for job in jobs] == [128 + signal.SIGTERM] * 2
    for fold in "10":
        monkeypatch.setenv("FOLD", fold)
        jobs = [first.join(*options), second.join(invitation)]
        codes = [job.wait(PATIENCE) for job in jobs]
        print(said := first.output.read_text(), second.output.read_text())
        assert codes == [0, 0] and train_alone(fold, tmp_path) in said
        assert (OTHER if fold == "1" else "continues from its saved state") in said


@pytest.mark.proof
def test_hosts_leave_the_save_of_other_data_and_continue_it_later(tmp_path):
    with open_lab(tmp_path, "ab") as lab:
        (lab.hosts.work("laptop") / "train.py").write_text(SHARED)
        (lab.hosts.work("laptop") / "fold").write_text("0")
        command = "join", "--hosts=a,b", "--folder=~/work", "--copy", "--share=1,1", "--", sys.executable, "train.py"
        job = lab.start(*command)
        wait_until((lab.hosts.work("b") / "trains").exists, PATIENCE)
        job.terminate()
        assert job.wait(PATIENCE) == 128 + signal.SIGTERM
        for fold in "10":
            (lab.hosts.work("laptop") / "fold").write_text(fold)
            said = lab.ask(*command)
            assert train_alone(fold, tmp_path) in said
            assert (OTHER if fold == "1" else "continues from its saved state") in said
