"""A spare on another disk gets the files that the script has written beside itself."""

import json
import os
import re
import subprocess
import sys

import pytest
from stopped_jobs import cut_power, list_differences, read_folder
from stopped_jobs import jobs as jobs
from stopped_jobs import real_pace_jobs as real_pace_jobs
from support.forked import ForkedPopen
from support.launched_scripts import wait_until

pytestmark = [pytest.mark.network, pytest.mark.proof]
SCRIPT = """
    torch.manual_seed(0)
    spare = Path(os.environ["MARKS"]).with_name("spare")
    is_first = Path.cwd().name == "project"
    for step, _ in make_steps(model := nn.Linear(4, 1), 1200):
        history = Path("history.txt")
        history.write_text(str(int(history.read_text() if step > 1 else 0) + step))
        if step == 10:
            torch.save(model.state_dict(), "best.pt")
        if is_first and step > 20:
            assert not (spare / "has copy").exists()
            time.sleep(0.1)
"""


def test_a_spare_that_takes_over_ends_with_the_files_of_the_script_alone(jobs, monkeypatch):
    def add_spare(_):
        wait_until(lambda: training.step > 20)
        run = json.loads(next(training.disk.glob("state/**/0/run.json")).read_text())
        words = [sys.executable, "-m", "stretto.cli"]
        environ = os.environ | {"XDG_STATE_HOME": str(training.disk / "state")}
        printed = subprocess.run(
            [*words, "invite", run["name"]], env=environ, capture_output=True, text=True, check=True
        )
        words += ["join", re.search(r"stretto://\S+", printed.stdout + printed.stderr)[0], "--", *training.script]
        environ |= {"XDG_STATE_HOME": str(folder / "state"), "MARKS": str(training.top / "marks"), "STOP_AT": "0"}
        environ |= {"TALLY_FILE": str(folder / "tally"), "MOMENTS_FILE": str(folder / "moments"), "PAUSE": "0"}
        with (folder / "said").open("w") as log, monkeypatch.context() as patch:
            patch.chdir(folder / "work")
            spare = ForkedPopen(words, env=environ, stdout=log, stderr=log)
        try:
            wait_until(lambda: any(folder.glob("work/.stretto-files-*/**/best.pt")))
            wait_until(lambda: any(folder.glob("state/**/saved.safetensors")))
            (folder / "has copy").touch()
            assert spare.wait() == 0
        finally:
            cut_power(spare)
            print((folder / "said").read_text())

    training = jobs(0, "--address=127.0.0.1", source=SCRIPT, has_output=False)
    (folder := training.top / "spare").mkdir()
    (folder / "work").mkdir()
    for name in ("tally", "moments"):
        (folder / name).touch()
    training.run(interrupt=add_spare)
    assert not list_differences(read_folder(training.top / "alone"), read_folder(folder / "work"))
    assert "begins again" not in training.said
