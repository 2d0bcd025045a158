"""Joined runs on hosts with separate disks, which lose power or are replaced. ``pytest -rP`` shows the figures."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest
from support.launched_scripts import wait_until
from support.ssh_lab import PATIENCE, open_lab

pytestmark = [pytest.mark.proof, pytest.mark.network]
SCRIPT = Path(__file__).with_name("noting_trainer.py")
BATCH = 16
REPLACEMENTS = ("cd", "be", "af")


def command(samples):
    return ("--", sys.executable, SCRIPT.name, str(samples), "0.25")


def train_alone(folder, samples, accumulated):
    """Return the held-out loss."""
    (home := folder / "alone").mkdir()
    words = [sys.executable, SCRIPT, str(samples), "0", str(accumulated)]
    subprocess.run(words, cwd=home, env=os.environ | {"HOME": str(home)}, check=True)
    return json.loads((home / "out/loss.json").read_text())


def batches(lab, name):
    path = lab.hosts.folder / name / "samples"
    return path.read_text().splitlines() if path.exists() else []


def wait_for_steps(lab, names, steps):
    goals = {name: len(batches(lab, name)) + steps for name in names}
    wait_until(lambda: all(len(batches(lab, name)) >= goal for name, goal in goals.items()), PATIENCE)


def count_vacant_steps(lab, old, new):
    """Return the steps that another host has made between the last step of a host and the first of its successor."""
    times = {name: [float(line.split()[0]) for line in batches(lab, name)] for name in "abcdef"}
    return max(sum(times[old][-1] < at < times[new][0] for at in own) for own in times.values())


def cut_power(lab, names):
    for name in names:
        lab.hosts.set_cable(name, is_plugged=False)
    for name in names:
        lab.hosts.power_off(name)
        lab.hosts.boot(name)


def check_end(lab, home, names):
    assert (lab.hosts.work(home) / "out/model.safetensors").exists()
    lab.check_nothing_runs(names)
    assert not [path for name in names for path in (lab.hosts.folder / name).rglob("saved.safetensors")]


@pytest.mark.parametrize("is_calm", [True, False], ids=["calm", "storm"])
def test_a_trainer_survives_the_replacement_of_each_host_and_a_power_cut(tmp_path, is_calm):
    samples = 3 * 1200 * BATCH
    with open_lab(tmp_path, "abcdef") as lab:
        shutil.copy(SCRIPT, lab.hosts.work("laptop"))
        words = ("--hosts=a,b,c", "--folder=~/work", "--copy", "--output=out", "--divide=epochs", "--all-output")
        words += tuple(command(samples))
        begun = time.time()
        launcher = lab.start("join", *words)
        saved_at = cut_at = 0.0
        if not is_calm:
            wait_for_steps(lab, "abc", 60)
            for old, new in REPLACEMENTS:
                lab.hosts.power_off(old)
                lab.ask("add", new, "--copy")
                wait_for_steps(lab, new, 60)
            cut_power(lab, ("laptop", *"def"))
            states = [path for name in "def" for path in (lab.hosts.folder / name).rglob("saved.safetensors")]
            saved_at, cut_at = max(path.stat().st_mtime for path in states), time.time()
            launcher = lab.start("join", *words)
        assert launcher.wait(4 * PATIENCE) == 0
        seconds, loss = time.time() - begun, json.loads((lab.hosts.work("laptop") / "out/loss.json").read_text())
        check_end(lab, "laptop", "abc" if is_calm else "def")
        steps = [line.split() for name in "abcdef" for line in batches(lab, name)]
        seen = Counter(number for _, *numbers in steps for number in numbers)
        kept = {number for at, *numbers in steps for number in numbers if not saved_at < float(at) < cut_at}
        repeated, missed = seen.total() - len(seen), samples - len(kept)
        print(f"{seconds:.0f} s, loss {loss:.4f}; of {samples} samples, {repeated} were repeated and {missed} missed")
        print(f"{len(seen) - len(kept)} of the missed ones were computed between the last save and the power cut")
        told = re.search(r"([\d,]+) samples were trained, ([\d,]+) repeated and ([\d,]+) missed", lab.output)
        assert repeated <= (0 if is_calm else 0.03 * samples)
        # Nobody trains the share of an epoch that has no host, and a repeated sample takes the place of another.
        vacant = 0 if is_calm else BATCH * sum(count_vacant_steps(lab, *pair) for pair in REPLACEMENTS)
        print(f"{vacant} samples were due while their share had no host")
        assert samples - len(seen) <= vacant + repeated and len(seen) - len(kept) <= 0.01 * samples
        # With the batch of three hosts, one process also ends about 1% higher for each 1% of the samples that it lacks.
        assert loss <= (1.01 + missed / samples) * train_alone(tmp_path, samples, 1)
        assert ("continues from its saved state" in lab.output) != is_calm
        # The run counts what its weights have. The notes also have two steps before each of six restarted scripts got
        # the weights, and what each of six lost ones had not exchanged: up to an interval of 16 steps.
        in_weights, twice, lacking = (int(text.replace(",", "")) for text in told.groups())
        print(f"by the run's tally, {twice} were repeated and {lacking} missed")
        assert 0 <= lacking - missed <= (0 if is_calm else 6 * (2 + 16) * BATCH)
        assert twice <= repeated and in_weights + lacking == samples
        assert ("of the data stayed untrained" in lab.output) == (lacking > 0.03 * samples)


def sharing(hosts, samples):
    """Without ``--divide``, each host would compute the first steps in full, and the notes would count repeats."""
    script = (sys.executable, SCRIPT.name, str(samples), "0.05", "8")
    return ("join", f"--hosts={hosts}", "--folder=~/work", "--copy", "--output=out", "--divide=steps"), ("--", *script)


def check_shared_result(lab, folder, samples, names, tolerance):
    loss, alone = json.loads((lab.hosts.work("laptop") / "out/loss.json").read_text()), train_alone(folder, samples, 8)
    seen = Counter(number for name in names for line in batches(lab, name) for number in line.split()[1:])
    repeated, missed = seen.total() - len(seen), samples - len(seen)
    print(f"loss {loss:.4f}, alone {alone:.4f}; of {samples} samples, {repeated} were repeated and {missed} missed")
    assert loss <= 1.01 * alone and missed <= tolerance * samples and repeated <= 2 * tolerance * samples


@pytest.mark.parametrize("strategy", ["auto", "allreduce"])
def test_shared_steps_go_from_two_hosts_to_four_and_to_one_and_through_a_power_cut(tmp_path, strategy):
    samples = 900 * 8 * BATCH
    with open_lab(tmp_path, "abcd") as lab:
        shutil.copy(SCRIPT, lab.hosts.work("laptop"))
        join, script = sharing("a,b", samples)
        words = (*join, f"--strategy={strategy}", *script)
        lab.start(*words)
        wait_for_steps(lab, "ab", 40)
        lab.ask("add", "c,d", "--copy")
        wait_for_steps(lab, "cd", 40)
        for name in "abc":
            lab.hosts.power_off(name)
            lab.ask("remove", name)
            wait_for_steps(lab, "d", 100)
        cut_power(lab, ("laptop", "d"))
        assert lab.start(*words).wait(4 * PATIENCE) == 0
        assert re.search("continues from (its saved state|the script's checkpoint)", lab.output)  # (the later one)
        check_shared_result(lab, tmp_path, samples, "abcd", tolerance=0.03)


@pytest.mark.parametrize("later", ["", "a,b", "a,b,c,d"])
def test_shared_steps_repeat_and_miss_nothing_or_continue_on_another_number_of_hosts(tmp_path, later):
    samples = 300 * 8 * BATCH
    with open_lab(tmp_path, "abcd") as lab:
        shutil.copy(SCRIPT, lab.hosts.work("laptop"))
        join, script = sharing("a,b,c", samples)
        launcher = lab.start(*join, *script)
        if later:
            wait_for_steps(lab, "abc", 200)
            lab.ask("stop")
            launcher.wait(PATIENCE)
            launcher = lab.start(*sharing(later, samples)[0], "--resume", *script)
            wait_for_steps(lab, later.split(","), 100)
        assert launcher.wait(2 * PATIENCE) == 0
        check_shared_result(lab, tmp_path, samples, "abcd", tolerance=0.05 if later else 0)


def test_invited_containers_continue_after_a_power_cut_and_a_stop_and_the_model_comes_home(tmp_path):
    with open_lab(tmp_path, "ab", {"a": {41100: 29400}, "b": {}}) as lab:

        def start(name, *words):
            return lab.hosts.start(name, sys.executable, "-m", "stretto", *words, output=tmp_path / "output")

        def start_both(*options):
            own = ("--machines=2", f"--address={lab.hosts.address('a')}:41100", "--output=out", *options)
            first = start("a", "join", *own, "--divide=epochs", *command(2 * 400 * BATCH))
            wait_until(lambda: "stretto://" in lab.output)
            second = start("b", "join", re.search(r"stretto://\S+", lab.output)[0], *command(2 * 400 * BATCH))
            wait_for_steps(lab, "ab", 60)
            return first, second

        for name in "ab":
            shutil.copy(SCRIPT, lab.hosts.work(name))
        start_both()
        cut_power(lab, "ab")
        machines = start_both()
        assert [one.wait(PATIENCE) for one in (start("b", "stop"), *machines)] == [0, 143, 143]
        first, second = start_both("--resume")
        first.send_signal(signal.SIGINT)
        assert first.wait(PATIENCE) == 130
        first = start("a", "join", re.search(r"stretto://\S+", lab.output)[0], "--resume", *command(2 * 400 * BATCH))
        assert [first.wait(PATIENCE), second.wait(PATIENCE)] == [0, 0]
        assert lab.output.count("continues from its saved state") == 4
        check_end(lab, "a", "ab")
