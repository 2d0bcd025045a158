"""``stretto compare`` measures strategies, and not their transports."""

import json
import re
from pathlib import Path

import pytest

from stretto.cli import main


@pytest.mark.slow
@pytest.mark.network
@pytest.mark.usefixtures("forked_agents")
def test_equal_trainings_show_equal_traffic_and_curves(tmp_path):
    page, table = tmp_path / "page.html", tmp_path / "table.json"
    options = ["--strategies=allreduce;ring;bsp", "--agents=2", "--seeds=1", "--epochs=1"]
    with pytest.raises(SystemExit):
        main(["compare", "digits", *options, f"--out={page}", f"--json={table}"])
    in_memory, ring, served = (row["sent"]["median"] for row in json.loads(table.read_text())["rows"])
    assert in_memory == pytest.approx(ring, rel=0.01) and served > 0.9 * ring
    runs = json.loads(table.read_text())["runs"]
    assert all(run["sent_by_allreduce"] == pytest.approx(runs[1]["sent_training"], rel=0.01) for run in runs)
    first, second, _ = re.findall(r'<polyline points="([^"]*)"', page.read_text())[-3:]
    assert first == second and len(first.split()) == 4


@pytest.mark.slow
@pytest.mark.network
@pytest.mark.usefixtures("forked_agents")
def test_pushes_to_a_dedicated_server_count_for_the_agent_that_makes_them(tmp_path: Path) -> None:
    options = ["--model=mlp", "--agents=2", "--epochs=1", "--strategy=bsp", "--servers=1"]
    with pytest.raises(SystemExit):
        main(["train", "digits", *options, f"--json={tmp_path / 'run.json'}"])
    run = json.loads((tmp_path / "run.json").read_text())
    gradients = run["sent_by_allreduce"][0]  # (in a ring of two, each agent sends as much as it has)
    assert min(run["sent_training"]) == pytest.approx(gradients, rel=0.05)


@pytest.mark.slow
@pytest.mark.network
@pytest.mark.usefixtures("forked_agents")
def test_gradients_arrive_in_shared_memory_if_pulls_are_compressed(tmp_path: Path) -> None:
    options = ["--model=mlp", "--agents=2", "--epochs=1", "--strategy=bsp(pull=int8)", "--link=shm"]
    with pytest.raises(SystemExit):
        main(["train", "digits", *options, f"--json={tmp_path / 'run.json'}"])
    assert json.loads((tmp_path / "run.json").read_text())["accuracy"] > 0.7
