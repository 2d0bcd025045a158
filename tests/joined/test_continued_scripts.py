"""What one machine does when its job is repeated, in the cases that the generated trainings do not have."""

import json
import os
import re
import shutil
import time
from base64 import b64decode, b64encode

import pytest
from stopped_jobs import Stop, read_folder
from stopped_jobs import jobs as jobs
from stopped_jobs import real_pace_jobs as real_pace_jobs

pytestmark = [pytest.mark.network, pytest.mark.slow]
SEEDED = "torch.manual_seed(0)\n"
LOOP = SEEDED + "for step, loss in make_steps(nn.Linear(4, 1)):\n"
SLOW_REPLAY = "a restart would"


def is_as_alone(training):
    return not training.list_differences() and training.claims_match


# A replay skips the work


@pytest.mark.sampled(3, among="habits|ranks|lengths_vary")
@pytest.mark.parametrize(
    "changes",
    [{"habits": ("hook", "counter", "penalty")}, {"ranks": 2}, {"lengths_vary": True}, {"loop": "lightning"}],
    ids=str,
)
def test_a_replay_computes_and_loads_few_of_the_finished_steps(jobs, changes):
    training = jobs(epochs=12, **changes)
    training.finish(Stop(0.9))
    assert is_as_alone(training) and SLOW_REPLAY not in training.said
    assert training.work[1]["C"] < 0.3 * training.work_alone["C"]
    assert training.work[1]["L"] < 0.5 * training.work_alone["L"]


@pytest.mark.parametrize("width", [4, 512])
def test_a_replay_skips_a_recurrent_layer_that_the_loop_calls_with_packed_sequences(jobs, width):
    source = f"""
        torch.manual_seed(0)
        embedding, lstm = nn.Embedding(9, {width}), nn.LSTM({width}, {width} // 2, batch_first=True)
        lstm.register_forward_hook(lambda *_: count(b"C"))
        optimizer = torch.optim.Adam([*embedding.parameters(), *lstm.parameters()])
        for step in range(60):
            lengths = torch.randint(5, 12, [8])
            x = embedding(torch.randint(9, [8, int(lengths.max())]))
            output, _ = lstm(nn.utils.rnn.pack_padded_sequence(x, lengths, batch_first=True, enforce_sorted=False))
            optimizer.zero_grad()
            nn.utils.rnn.pad_packed_sequence(output)[0].square().mean().backward()
            optimizer.step()
            pass_moment()
        torch.save(lstm.state_dict(), "out/model.pt")
    """
    training = jobs(source=source)
    training.finish(Stop(0.8))
    assert is_as_alone(training) and training.work[1]["C"] < 30


def test_the_first_job_says_why_a_replay_would_load_all_batches(jobs):
    training = jobs(augments="numpy", habits=("mixes",))
    training.run(Stop(0.4))
    assert f"{SLOW_REPLAY} load the batches of all finished steps, because the dataset and the loop" in training.said


# Only the same training is continued


def test_a_script_without_seeds_draws_what_it_drew_at_its_first_start(jobs):
    draws = "torch.rand(()).item(), random.random(), np.random.rand(), np.random.default_rng().random()"
    training = jobs(source=f"print('drawn', {draws})\nlist(make_steps(nn.Linear(4, 1)))")
    training.finish(Stop(0.5, takes_disk=True))
    first, second = re.findall("drawn .*", training.said)
    assert first == second and training.claims_match


def test_the_processes_of_a_command_draw_different_numbers(jobs):
    source = "print('drawn', np.random.default_rng().random())\nif sys.argv[1:]:\n    list(make_steps(nn.Linear(4, 1)))"
    training = jobs(source=source, shell="train(), train(), train('now')")
    training.finish()
    assert len(set(re.findall("drawn .*", training.said))) == 3


def test_a_new_loader_for_each_fold_does_not_end_the_claim_of_a_match(jobs):
    source = """
        torch.manual_seed(0)
        model, data = nn.Linear(4, 1), torch.randn(90, 4)
        optimizer = torch.optim.Adam(model.parameters())
        for fold in range(3):
            loader = torch.utils.data.DataLoader(data.roll(30 * fold, 0)[:60], 4, shuffle=True)
            for _ in range(2):
                for batch in loader:
                    optimizer.zero_grad()
                    model(batch).square().mean().backward()
                    optimizer.step()
                    pass_moment()
        torch.save(model.state_dict(), "out/model.pt")
    """
    training = jobs(source=source)
    training.finish(Stop(0.6))
    assert is_as_alone(training)


@pytest.mark.parametrize(
    ("name", "options"), [("helper.py", ()), ("rate.txt", ()), ("helper.py", ("--resume",))], ids=str
)
def test_an_edit_of_a_file_that_the_script_has_used_begins_a_new_run(jobs, name, options):
    source = "sys.path.append('.')\nsys.dont_write_bytecode = True\nimport helper\nopen('rate.txt').read()\n"
    training = jobs(source=source + LOOP + "    pass", files={"helper.py": "x = 1", "rate.txt": "x = 1"})
    training.run(Stop(0.5))
    (training.project / name).write_text("x = 2")
    training.options += options
    training.finish()
    assert ("replays its finished steps" in training.said) == bool(options)
    assert options or name in training.said


def test_a_file_that_the_script_reads_and_writes_is_no_edit(jobs):
    source = "starts = Path('starts.txt')\nstarts.write_text(starts.read_text() + 'x')\n"
    training = jobs(source=source + LOOP + "    pass", files={"starts.txt": "x"})
    training.finish(Stop(0.3), Stop(0.6))
    assert training.said.count("replays its finished steps") == 2 and is_as_alone(training)


# Nothing invented reaches a file, and no file is lost


def test_files_of_the_user_outlive_a_power_cut_inside_a_replay(jobs):
    source = LOOP + "    print(step, loss.item(), file=open('out/log.txt', 'a'), flush=True)"
    training = jobs(source=source, files={"out/log.txt": "of an earlier run\n", "out/old.txt": "old"})
    training.run(Stop(0.8))
    for folder in (training.project, training.top / "alone"):
        (folder / "out/notes.txt").write_text("mine")
    training.finish(Stop(0.3, "power cut"))
    assert is_as_alone(training)


def test_a_job_that_is_stopped_inside_a_replay_leaves_the_files_of_the_job_before(jobs):
    training = jobs(habits=("open log", "rotates"))
    training.run(Stop(0.8))
    before = {path: path.read_bytes() for path in (training.project / "out").iterdir()}
    training.run(Stop(0.2))
    assert {path: path.read_bytes() for path in (training.project / "out").iterdir()} == before


def test_a_log_that_the_jobs_of_a_sweep_share_loses_no_line(jobs):
    source = LOOP + "    with open('sweep.txt', 'a') as log:\n        print(step, file=log)"
    training = jobs(source=source)
    training.run(Stop(0.5))
    with (training.project / "sweep.txt").open("a") as log:
        print("of another job", file=log)
    training.finish()
    lines = (training.project / "sweep.txt").read_text().splitlines()
    assert lines.count("of another job") == 1
    assert all(lines.count(str(step)) == 1 for step in range(1, 61))


REDIRECTIONS = {
    ">>": "os.dup2(os.open('log.txt', os.O_WRONLY | os.O_APPEND), 1)\n{}",
    "tee": """
import subprocess
tee = subprocess.Popen(["tee", "-a", "log.txt"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
tee.stdin.write(b"\\n")  # (its answer tells that it has opened the log)
tee.stdin.flush()
tee.stdout.read(1)
os.dup2(tee.stdin.fileno(), 1)
{}
os.close(1)
tee.communicate()
""",
}
PRINTS = "print('setup', flush=True)\n" + LOOP + "    print('step', step, flush=True)"


@pytest.mark.parametrize("stop", [Stop(0.3), Stop(0.8, "power cut"), Stop(0.8, takes_disk=True)], ids=str)
def test_a_new_log_to_which_tee_appends_the_output_of_two_trainings_is_as_alone(jobs, stop):
    training = jobs(source=PRINTS, shell=REDIRECTIONS["tee"].format("train('a'), train('b')"))
    training.finish(stop)
    assert is_as_alone(training)


@pytest.mark.parametrize("redirection", REDIRECTIONS)
@pytest.mark.parametrize("is_shared", [False, True])
def test_a_log_into_which_a_shell_script_sends_the_output_has_each_line_once(jobs, redirection, is_shared):
    shell = REDIRECTIONS[redirection].format("train()")
    training = jobs(source=PRINTS, shell=shell, files={"log.txt": "of an earlier run\n"})
    training.run(Stop(0.55, "power cut"))
    with (log := training.project / "log.txt").open("a") as file:
        file.write("of another job\n" * is_shared)
    training.finish()
    assert log.read_text().count("of another job") == is_shared
    lines = [line for line in log.read_text().splitlines() if line not in ("of another job", "")]
    assert lines == [*filter(None, (training.top / "alone/log.txt").read_text().splitlines())]


IGNORES_FAILURES = "run_children([((), {})])\n"


@pytest.mark.parametrize("afterward", ["", "import time\ntime.sleep(100 * (not os.path.exists('out/model.pt')))"])
def test_a_training_that_is_killed_continues_although_its_shell_script_goes_on(jobs, afterward):
    training = jobs(source=LOOP + "    pass", shell=IGNORES_FAILURES + afterward)
    assert training.run(Stop(0.5, "crash")) == 0
    assert is_as_alone(training) and "although its command has gone on" in training.said


def test_an_error_that_comes_back_lets_the_shell_script_end_but_fails_the_run_and_keeps_its_save(jobs):
    training = jobs(source=LOOP + "    assert step < 30", shell=IGNORES_FAILURES + "open('out/done', 'w').close()")
    assert training.run() == 1 and (training.project / "out/done").exists()
    assert training.said.count("although its command has gone on") == 1 and "run has finished" not in training.said
    training.run()
    assert "and continues" in training.said


def test_a_sweep_goes_on_after_two_settings_that_always_fail(jobs):
    source = LOOP + "    assert step < int(sys.argv[1])\nos.rename('out/model.pt', f'out/{sys.argv[1]}.pt')"
    training = jobs(source=source, shell="for limit in '30', '20', '99':\n    run_children([([limit], {})])")
    assert training.run() == 0 and not training.list_differences()
    assert training.said.count("although its command has gone on") == 2


def test_the_next_training_of_a_shell_script_does_not_begin_after_a_crash(jobs):
    source = """
        torch.manual_seed(len(os.listdir("out")))
        list(make_steps(nn.Linear(4, 1)))
        os.rename("out/model.pt", f"out/{sys.argv[1]}.pt")
    """
    training = jobs(source=source, shell="for name in 'a', 'b':\n    run_children([([name], {})])")
    assert training.run(Stop(0.25, "crash")) == 0 and is_as_alone(training)


def test_a_script_that_ends_at_once_has_not_crashed(jobs):
    training = jobs(source=LOOP + "    pass\nos._exit(0)", shell=IGNORES_FAILURES)
    assert training.run() == 0 and is_as_alone(training) and "starts again" not in training.said


def test_files_that_the_script_lets_other_programs_write_or_updates_in_place_are_as_alone(jobs):
    source = """
        torch.manual_seed(0)
        for step, _ in make_steps(model := nn.Linear(4, 1)):
            if step % 5 == 0:
                torch.save(model.state_dict(), "last.pt")
                os.system(f"echo {step} >> steps.txt")
                with open("count.txt", "r+") as file:
                    file.write(str(len(file.read())))
            if step == 20:
                os.system("cp last.pt best.pt")
    """
    training = jobs(source=source, has_output=False, files={"count.txt": "0"})
    training.run(Stop(0.45, "power cut"))
    training.run(Stop(0.8, takes_disk=True))
    training.project.mkdir(parents=True)
    (training.project / "count.txt").write_text("0")
    training.finish()
    assert is_as_alone(training) and "begins again" not in training.said


@pytest.mark.parametrize("stop", [Stop(0.45, "power cut"), Stop(0.6, takes_disk=True)], ids=["kept", "lost"])
def test_copied_folders_marks_and_models_in_the_folder_of_a_tracker_are_as_alone(jobs, stop):
    source = """
        import shutil, subprocess
        torch.manual_seed(0)
        os.makedirs("last")
        os.makedirs(tracked := f"wandb/run-{time.time_ns()}/files")
        scale = [1]
        for step, _ in make_steps(model := nn.Linear(4, 1), data=lambda: torch.randn(8, 4) * scale[0]):
            if step % 5 == 0:
                torch.save(model.state_dict(), "last/model.pt")
            if step in (10, 15):
                os.system("rm -rf best && cp -r last best")
                torch.save(model.state_dict(), f"{tracked}/best.pt")
            if step == 20:
                subprocess.Popen(["cp", "last/model.pt", "early.pt"]).wait()
            if step >= 15 and not os.path.exists("is-warm"):
                Path("is-warm").touch()
                scale[0] = 5
        shutil.copy(f"{tracked}/best.pt", "tracked.pt")
        shutil.rmtree("wandb")
    """
    training = jobs(source=source, has_output=False)
    training.finish(stop)
    assert is_as_alone(training) and "begins again" not in training.said


def test_files_that_a_program_gets_by_a_wildcard_or_in_a_shell_script_are_as_alone(jobs):
    source = """
        torch.manual_seed(0)
        os.makedirs("copies", exist_ok=True)
        for step, _ in make_steps(model := nn.Linear(4, 1)):
            if step % 10 == 0:
                torch.save(model.state_dict(), f"step-{step}.pt")
                torch.save(model.state_dict(), "last.pt")
                os.system("cp step-*.pt copies && rm step-*.pt")
            if step == 20:
                os.system("sh keep.sh")
    """
    training = jobs(source=source, has_output=False, files={"keep.sh": "cp last.pt best.pt\necho kept >> kept.txt\n"})
    training.finish(Stop(0.7, "power cut"))
    assert is_as_alone(training) and "begins again" not in training.said


def test_a_replay_fills_a_cache_of_samples_with_the_true_ones(jobs):
    source = """
        class Samples(torch.utils.data.Dataset):
            def __len__(self):
                return 80

            def __getitem__(self, index):
                if not os.path.exists(path := f".cache/{index}.pt"):
                    torch.save(torch.arange(4.0).sin() * index, path)
                return torch.load(path), "a text, for which a replay loads"

        os.makedirs(".cache", exist_ok=True)
        torch.manual_seed(0)
        loader = torch.utils.data.DataLoader(Samples(), 8, shuffle=True)
        batches = (x for _ in range(6) for x, _ in loader)
        list(make_steps(nn.Linear(4, 1), data=batches.__next__))
    """
    training = jobs(source=source, has_output=False)
    training.finish(Stop(0.55, takes_disk=True))
    assert is_as_alone(training) and "begins again" not in training.said


def test_a_script_whose_model_was_lost_with_its_cache_is_trained_again(jobs):
    source = """
        os.makedirs(".cache", exist_ok=True)
        torch.manual_seed(0)
        for step, _ in make_steps(model := nn.Linear(4, 1)):
            if step == 15:
                torch.save(model.state_dict(), ".cache/best.pt")
        torch.save(torch.load(".cache/best.pt"), "best.pt")
    """
    training = jobs(source=source, has_output=False)
    training.finish(Stop(0.6, takes_disk=True))
    assert is_as_alone(training) and "begins again" in training.said


def test_hidden_files_stay_on_a_volume_that_outlasts_its_container(jobs, monkeypatch, tmp_path):
    monkeypatch.setattr("stretto.hooks.files.rewind._find_disk", lambda path: "volume" in path.parts)
    (log := tmp_path / "volume/logs/log.txt").parent.mkdir(parents=True)
    training = jobs(source=LOOP + f"    print(step, file=open({str(log)!r}, 'a'), flush=True)")
    alone = log.read_text()
    log.unlink()
    training.run(Stop(0.8))
    before = log.read_text()
    training.run(Stop(0.3, "power cut", takes_disk=True))
    assert [path.read_text() for path in tmp_path.glob("volume/.stretto-files-*/**/log.txt")] == [before]
    training.finish()
    assert log.read_text() == alone and [path.name for path in tmp_path.glob("volume/*")] == ["logs"]


def test_a_script_that_counts_folders_does_not_overwrite_a_later_run(jobs):
    source = "os.makedirs('runs', exist_ok=True)\nfolder = Path('runs', f'exp{len(os.listdir(\"runs\"))}')\n"
    source += "folder.mkdir(exist_ok=True)\nlog = open(folder / 'log.txt', 'w')\n"
    training = jobs(source=source + LOOP + "    print(step, file=log, flush=True)")
    training.run(Stop(0.6))
    (other := training.project / "runs/exp1/log.txt").parent.mkdir()
    other.write_text("of another run")
    assert training.run() and "picked 'runs/exp1', which belongs to another run" in training.said
    training.finish()
    assert other.read_text() == "of another run" and training.claims_match
    assert (training.project / "runs/exp2/log.txt").read_text() == (
        training.top / "alone/runs/exp0/log.txt"
    ).read_text()


def test_what_another_program_has_written_into_a_file_of_the_run_is_kept(jobs):
    training = jobs(source=LOOP + "    Path('results.txt').write_text(str(step))")
    training.run(Stop(0.6))
    (table := training.project / "results.txt").write_text("of another run")
    os.utime(table, (time.time() + 60,) * 2)
    training.finish()
    copy = re.search(r"has changed 'results.txt'.* is in '(.*)'", training.said)[1]
    assert (training.project / copy).read_text() == "of another run" and table.read_text() == "60"


EARLY_BEST = """
    torch.manual_seed(0)
    for step, _ in make_steps(model := nn.Linear(4, 1)):
        if step == 10:
            torch.save(model.state_dict() | {"key": "%s"}, "best.pt")
        if step == %d:
            model.load_state_dict(torch.load("best.pt"), strict=False)
"""
TOKEN = "hf_" + "x3" * 17


def test_what_the_script_writes_beside_itself_outlives_its_disk(jobs):
    training = jobs(0, "--output=.", source=EARLY_BEST % ("", 55), has_output=False)
    training.finish(Stop(0.4, takes_disk=True), Stop(0.2, takes_disk=True), Stop(0.8, "power cut", takes_disk=True))
    assert is_as_alone(training) and "begins again" not in training.said


@pytest.mark.parametrize("read_at", [55, 0], ids=["reads it", "ends with it"])
def test_a_script_whose_file_is_in_no_backup_is_trained_again(jobs, read_at):
    training = jobs(source=EARLY_BEST % (TOKEN, read_at))
    training.finish(Stop(0.5, takes_disk=True))
    assert "'best.pt' (it contains a secret)" in training.said and "begins again" in training.said
    assert is_as_alone(training)


def test_events_outside_the_output_outlive_their_disk(jobs):
    pytest.importorskip("torch.utils.tensorboard")
    source = "from torch.utils.tensorboard import SummaryWriter\nwriter = SummaryWriter('logs')\n"
    training = jobs(source=source + LOOP + "    writer.add_scalar('loss', loss.item(), step)\nwriter.close()")
    training.finish(Stop(0.4, takes_disk=True), Stop(0.8, "power cut"))
    assert is_as_alone(training) and "begins again" not in training.said


@pytest.mark.parametrize("damaged", ["newest", "all", "on the disk"])
def test_a_damaged_save_gives_way_to_a_whole_backup_or_is_named(jobs, damaged):
    training = jobs(source=LOOP + "    pass")
    training.run(Stop(0.8, takes_disk=damaged != "on the disk"))
    states = sorted(training.top.glob("bucket/*/files/state*"), key=os.path.getmtime)
    for file in {"newest": states[-1:], "all": states}.get(damaged, training.disk.rglob("saved.safetensors")):
        content = file.read_bytes()
        file.write_bytes(content[:-1] + bytes([content[-1] ^ 4]))
    if damaged == "all":
        assert training.run() and f"the backup in {states[0].parents[1]} is damaged" in training.said
        shutil.rmtree(states[0].parents[1])
    training.finish()
    assert is_as_alone(training) and ("replays its finished steps" in training.said) == (damaged != "all")


def test_an_event_file_that_stays_open_as_under_tensorboardx_is_restored_like_any_log(jobs):
    source = "from torch.utils.tensorboard.writer import Event\nfrom tensorboard.summary.writer import record_writer\n"
    source += "writer = record_writer.RecordWriter(open('out/events.out.tfevents.1', 'wb'))\n" + LOOP
    source += "    writer.write(Event(wall_time=time.time(), step=step).SerializeToString())\nwriter.close()"
    pytest.importorskip("torch.utils.tensorboard")
    training = jobs(source=source)
    training.finish(Stop(0.5))
    sizes = [os.path.getsize(top / "out/events.out.tfevents.1") for top in (training.project, training.top / "alone")]
    assert sizes[0] == sizes[1] and "begins again" not in training.said


def test_a_backup_has_a_small_file_as_it_was_at_the_save(jobs):
    source = (
        LOOP
        + """\
    history = Path('out/history.txt')
    history.write_text(f'{step} ' + (history.read_text() if step > 1 else ''))
"""
    )
    training = jobs(source=source)
    training.finish(Stop(0.9, "power cut", takes_disk=True))
    assert is_as_alone(training) and "was interrupted, and continues" in training.said


@pytest.mark.parametrize(
    ("changes", "stop"),
    [
        ({"loop": "lightning", "habits": ("metric",), "samples": 111}, Stop(27.5 / 54)),
        ({"loop": "lightning", "trainings": "folds", "epochs": 2}, Stop(34 / 64)),
        (
            {"loop": "trainer", "trainings": "teacher", "habits": ("outer variable", "best file"), "epochs": 2},
            Stop(0.8),
        ),
    ],
    ids=[
        "a count that has its first value again",
        "the mean of a later first epoch",
        "a last evaluation",
    ],
)
def test_a_framework_gets_back(jobs, changes, stop):
    training = jobs(**changes)
    training.finish(stop)
    assert is_as_alone(training)


def test_a_training_whose_save_follows_its_last_step_is_kept_for_the_next_restart(jobs):
    training = jobs(loop="lightning", trainings="folds", epochs=2)
    training.finish(Stop(31 / 64), Stop(40 / 64))
    assert "continues: step 30 is saved" in training.said and is_as_alone(training)


def test_a_stop_in_a_replay_keeps_the_save(jobs):
    training = jobs(loop="lightning", habits=("norm",), epochs=3, samples=125)
    training.finish(Stop(30 / 47), Stop(18 / 47))
    assert is_as_alone(training)


def test_a_backup_whose_dated_folder_is_of_a_later_start_than_its_save_leaves_one_folder(jobs):
    training = jobs(folder="dated", habits=("open log", "rotates"))
    training.run(Stop(0.6))
    (folder,) = (training.project / "out").iterdir()
    later = f"run-{time.time_ns()}".encode()
    for manifest in (training.top / "bucket").glob("*/*.json"):
        backup = json.loads(manifest.read_text())
        for entry in backup["output"]:
            entry["path"] = b64encode(b64decode(entry["path"]).replace(folder.name.encode(), later)).decode()
        manifest.write_text(json.dumps(backup))
    shutil.rmtree(training.disk)
    training.finish()
    assert is_as_alone(training)


def test_a_trainer_has_one_folder_of_events(jobs):
    pytest.importorskip("torch.utils.tensorboard")
    source = """
        import transformers
        class Model(nn.Linear):
            def forward(self, x):
                return {"loss": super().forward(x).square().mean()}
        class Moments(transformers.TrainerCallback):
            def on_step_end(self, *_, **__):
                pass_moment()
        torch.manual_seed(0)
        os.environ["TENSORBOARD_LOGGING_DIR"] = f"out/run-{time.time_ns()}"
        arguments = transformers.TrainingArguments(
            "out", report_to="tensorboard", max_steps=40, logging_steps=5, save_strategy="no", use_cpu=True
        )
        data = [{"x": x} for x in torch.randn(320, 4)]
        transformers.Trainer(Model(4, 1), arguments, train_dataset=data, callbacks=[Moments()]).train()
        Path("out/done").write_text(100 * "done")
    """
    training = jobs(source=source, loop="trainer")
    training.finish(Stop(0.6))
    alone, joined = (read_folder(top / "out") for top in (training.top / "alone", training.project))
    assert {name: [row[0] for row in rows] for name, rows in joined.items()} == {
        name: [row[0] for row in rows] for name, rows in alone.items()
    }


def test_a_model_keeps_the_settings_for_generating_that_an_evaluation_has_filled_in(jobs):
    source = """
        import transformers
        class Moments(transformers.TrainerCallback):
            def on_step_end(self, *_, **__):
                pass_moment()
        torch.manual_seed(0)
        config = transformers.T5Config(vocab_size=16, d_model=8, d_kv=4, d_ff=8, num_layers=1, decoder_start_token_id=0)
        arguments = transformers.Seq2SeqTrainingArguments(
            "out", max_steps=30, eval_strategy="steps", eval_steps=10, predict_with_generate=True, save_strategy="no"
        )
        data = [{"input_ids": x, "labels": x} for x in torch.randint(2, 16, (240, 4))]
        def note_length(_):
            print(lengths, file=open("out/lengths.txt", "a"))
            return {}
        model = transformers.T5ForConditionalGeneration(config)
        lengths = "?"
        def generate(*args, own=model.generate, **kwargs):
            global lengths
            lengths = model.generation_config.max_length
            return own(*args, **kwargs)
        model.generate = generate
        transformers.Seq2SeqTrainer(
            model, arguments, None, data, data[:4], callbacks=[Moments()], compute_metrics=note_length
        ).train()
    """
    training = jobs(source=source, loop="trainer")
    training.finish(Stop(0.5))
    assert not training.list_differences()


def test_a_replay_gives_a_script_tensors_whose_type_has_the_usual_name(jobs):
    training = jobs(source=LOOP + "    assert 'torch.Tensor' in str(type(loss))")
    training.finish(Stop(0.6))
    assert is_as_alone(training) and "Traceback" not in training.said


def test_lightning_can_pickle_its_trainer_into_a_checkpoint(jobs):
    source = """
        import lightning, pickle
        class Model(lightning.LightningModule):
            def __init__(self):
                super().__init__()
                self.layer = nn.Linear(4, 1)
            def training_step(self, batch):
                pickle.dumps(self.trainer.fit_loop._combined_loader)
                return self.layer(batch).square().mean()
            def configure_optimizers(self):
                return torch.optim.SGD(self.parameters(), 0.1)
        trainer = lightning.Trainer(max_epochs=2, logger=False, enable_checkpointing=False, accelerator="cpu")
        trainer.fit(Model(), torch.utils.data.DataLoader(torch.randn(40, 4), 4))
    """
    assert jobs(source=source, loop="lightning", has_output=False).run() == 0


def test_a_log_that_gets_its_first_row_after_the_save_has_it_once(jobs):
    source = "Path('log.csv').write_text('step\\n')\n" + LOOP
    source += "    if step == 31:\n        with open('log.csv', 'a') as log:\n            print(step, file=log)"
    training = jobs(source=source)
    training.finish(Stop(0.55, "crash"))
    assert is_as_alone(training)


def test_a_link_to_the_latest_checkpoint_is_replaced_as_alone(jobs):
    source = """
        torch.manual_seed(0)
        for step, _ in make_steps(model := nn.Linear(4, 1)):
            if step % 40 == 1:
                torch.save(model.state_dict(), f"{step}.pt")
                if os.path.exists("latest.pt"):
                    os.remove("latest.pt")
                os.symlink(f"{step}.pt", "latest.pt")
    """
    training = jobs(source=source)
    training.finish(Stop(0.5))
    assert is_as_alone(training)


def test_a_shell_that_moves_each_model_of_a_sweep_gets_the_right_ones(jobs):
    source = "torch.manual_seed(len(sys.argv[1]))\nlist(make_steps(nn.Linear(4, 1), 40))"
    training = jobs(
        source=source,
        has_output=False,
        shell="for x in 'a', 'bb':\n    train(x)\n    os.rename('out/model.pt', x + '.pt')",
    )
    training.finish(Stop(0.8))
    assert is_as_alone(training) and "training 1 of this command had finished" in training.said


# Whatever outlives a replay


@pytest.mark.parametrize("by", ["power cut", "crash"])
def test_a_stop_in_the_first_steps_of_a_second_training_keeps_the_last_numbers_of_the_first(jobs, by):
    training = jobs(trainings="teacher", habits=("clips", "predictions"))
    training.finish(Stop(0.53, by))
    assert is_as_alone(training)


@pytest.mark.parametrize(
    "register", ["model.register_full_backward_hook", "model.weight.register_hook", "model.register_forward_hook"]
)
def test_what_a_hook_collects_is_restored_also_if_it_begins_late(jobs, register):
    source = f"""
        torch.manual_seed(0)
        model, calls, step = nn.Linear(4, 1), torch.zeros(1), 0

        def hook(*_):
            if step > 9:
                calls.add_(1)

        {register}(hook)
        for step, _ in make_steps(model):
            pass
        torch.save(calls, "out/calls.pt")
    """
    training = jobs(source=source)
    training.finish(Stop(0.7))
    assert is_as_alone(training)
