"""After a restart, a script's SQLite database has each row once, or the command fails and keeps its save."""

import os
import re
import sqlite3
import time
from contextlib import closing
from pathlib import Path

import pytest
from stopped_jobs import Stop
from stopped_jobs import jobs as jobs
from stopped_jobs import real_pace_jobs as real_pace_jobs
from support import scripted_policy
from test_run_files import script as script
from test_same_training import say_last, use_local_copies

from stretto.hooks.files.databases import follow

pytestmark = [pytest.mark.network, pytest.mark.slow]

LOSSES = """
    import sqlite3
    torch.manual_seed(0)
    database = sqlite3.connect("out/losses.db")
    database.execute("PRAGMA journal_mode={mode}")
    database.execute("CREATE TABLE IF NOT EXISTS losses (step, loss)")
    for step, loss in make_steps(nn.Linear(4, 1)):
        database.execute("INSERT INTO losses VALUES (?, ?)", (step, loss.item()))
        if step % {commits} == 0:
            database.commit()
    database.close()
"""
SWEEP = """
    import optuna
    def train(trial):
        torch.manual_seed(trial.number)
        scale = trial.suggest_float("scale", 1, 2)
        *_, (_, loss) = make_steps(nn.Linear(4, 1), 20, lambda: scale * torch.randn(8, 4))
        return loss.item()
    sampler = optuna.samplers.RandomSampler(0)
    study = optuna.create_study(study_name="a", storage="sqlite:///out/a.db", load_if_exists=True, sampler=sampler)
    study.optimize(train, n_trials=3)
"""


def execute(path, statement):
    with closing(sqlite3.connect(path)) as database, database:
        return database.execute(statement).fetchall()


def has_rows_of_script_alone(training, name="out/losses.db", table="losses"):
    alone, joined = (
        execute(top / name, f"SELECT * FROM {table}") for top in (training.top / "alone", training.project)
    )
    return alone == joined


@pytest.mark.parametrize(
    ("mode", "commits", "stops"),
    [
        ("delete", 1, [Stop(0.6), Stop(0.2, "power cut")]),
        ("wal", 1, [Stop(0.6, "power cut")]),
        ("delete", 20, [Stop(0.6)]),
        ("delete", 1, [Stop(0.6, takes_disk=True)]),
    ],
)
def test_a_table_has_each_row_once(jobs, mode, commits, stops):
    training = jobs(source=LOSSES.format(mode=mode, commits=commits))
    training.finish(*stops)
    assert has_rows_of_script_alone(training) and "begins again" not in training.said


@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_opening_and_closing_long_after_the_last_write_is_no_write_of_another_job(script, mode):
    def connect():
        follow(database := sqlite3.Connection(path, isolation_level=None), bool, on_write)
        database.execute(f"PRAGMA journal_mode={mode}")
        database.execute("CREATE TABLE losses AS SELECT 1")
        return database

    def on_write(path, kind):
        databases.before_upkeep(path) if kind == "other" else databases.before_write(path, 0, has_rows=False)

    def wait():
        for file in (*script.journal.folder.glob("databases/*/written"), *Path().glob("losses.db*")):
            os.utime(file, (file.stat().st_mtime - 60,) * 2)

    path = Path("losses.db").resolve()
    databases = script.files.databases
    with closing(connect()):
        wait()
        script.files.describe_save()
    databases.rewind({})
    assert not path.exists()
    wait()
    connect().close()
    assert not databases.list_ahead(time.time())


def test_the_rows_of_a_finished_process_stay(jobs):
    training = jobs(source=LOSSES.format(mode="delete", commits=1), shell="train('a'); train('b')")
    training.finish(Stop(0.8))
    assert has_rows_of_script_alone(training) and "had finished" in training.said


def test_a_sweep_of_optuna_has_the_trials_that_it_has_alone(jobs):
    pytest.importorskip("optuna")
    training = jobs(source=SWEEP)
    training.finish(Stop(0.6))
    assert all(has_rows_of_script_alone(training, "out/a.db", table) for table in ("trial_params", "trial_values"))


def test_a_database_that_another_job_has_written_stays_as_it_is(jobs):
    training = jobs(source=LOSSES.format(mode="delete", commits=1))
    training.run(Stop(0.6))
    execute(path := training.project / "out/losses.db", "INSERT INTO losses VALUES (0, 'other')")
    os.utime(path, (time.time() + 60,) * 2)
    rows = execute(path, "SELECT * FROM losses")
    code, said = say_last(training)
    assert code and "repeats its changes to 'out/losses.db'" in said
    assert execute(path, "SELECT * FROM losses") == rows
    training.options.append("--resume")
    code, said = say_last(training)
    assert code == 0 and "replays its" in said and (0, "other") in execute(path, "SELECT * FROM losses")


OF_MACHINES = """
    import sqlite3
    torch.manual_seed(0)
    database = sqlite3.connect(f"losses-{(sys.argv[1:] or [0])[0]}.db", isolation_level=None)
    database.execute("PRAGMA synchronous=OFF")
    database.execute("CREATE TABLE IF NOT EXISTS steps (step)")
    model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    data = torch.utils.data.TensorDataset(torch.randn(3200, 4), torch.randn(3200, 1))
    for step, (x, y) in enumerate(torch.utils.data.DataLoader(data, 32, shuffle=True)):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
        database.execute("INSERT INTO steps VALUES (?)", (step,))
        pass_moment()
    torch.save(model.state_dict(), "out/model.pt")
"""


def test_a_machine_that_trains_beside_a_spare_has_each_row_once(jobs):
    training = use_local_copies(jobs(source=OF_MACHINES.replace("3200", "100").replace("data, 32", "data, 1")))
    training.script.append("{machine}")
    training.finish(Stop(0.8))
    assert "replays its" in training.said
    trainer = re.search(r"machine (\d) trains alone", training.said)[1]  # (the faster one)
    rows = execute(training.project / f"losses-{trainer}.db", "SELECT * FROM steps")
    assert rows == execute(training.top / "alone/losses-0.db", "SELECT * FROM steps")


@pytest.mark.parametrize("options", [(), ("--divide=steps",)], ids=str)
def test_with_shared_steps_a_restart_fails_until_the_database_is_moved_away(jobs, monkeypatch, options):
    scripted_policy.share_if_possible(monkeypatch)
    training = use_local_copies(jobs(source=OF_MACHINES), *options)
    training.script.append("{machine}")
    training.run(Stop(0.8))
    code, said = say_last(training)
    assert code and "adds its rows to 'losses-0.db' a second time" in said
    for path in training.project.glob("losses-*"):
        path.unlink()
    code, said = say_last(training)
    assert code == 0 and "continues" in said and has_rows_of_script_alone(training, "losses-0.db", "steps")
    assert "It matches" in said


def test_a_dataset_and_the_database_of_mlflow_are_left_alone(jobs, tmp_path):
    execute(data := tmp_path / "data.db", "CREATE TABLE samples AS SELECT 1")
    before = data.stat().st_mtime_ns
    source = f"""
    import sqlite3
    sqlite3.connect("{data}").execute("CREATE TABLE IF NOT EXISTS samples (x)").execute("SELECT * FROM samples")
    with sqlite3.connect("mlflow.db") as tracker:
        tracker.execute("CREATE TABLE IF NOT EXISTS latest_metrics (x)")
        tracker.execute("INSERT INTO latest_metrics VALUES (1)")
    torch.manual_seed(0)
    list(make_steps(nn.Linear(4, 1)))
    """
    training = jobs(source=source)
    training.finish(Stop(0.6))
    assert data.stat().st_mtime_ns == before
    assert len(execute(training.project / "mlflow.db", "SELECT * FROM latest_metrics")) == 2
