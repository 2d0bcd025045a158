"""Measures a program, and leaves its logs and its result in the programs' folder, for the proofs and for the table."""

import json
import shutil
import subprocess

from program_installs import FOLDER, HERE, ROOT, Missing, version
from program_runs import run_alone, try_joined
from programs import PROGRAMS

RESULTS, RUNS = HERE / "results.json", FOLDER / "runs"


def recorded_alone(name):
    """A pinned program alone does not depend on Stretto, so its tally is not measured again."""
    recorded = json.loads(RESULTS.read_text())[name]
    assert recorded["version"] == version(PROGRAMS[name]), f"record this version: python tests/proofs/joined {name}"
    return recorded["alone"]


def measure(name):
    program, folder = PROGRAMS[name], RUNS / name
    shutil.rmtree(folder, ignore_errors=True)
    commit = subprocess.check_output(["git", "-C", ROOT, "log", "-1", "--format=%h", "--", "stretto"], text=True)
    alone, weights = run_alone(program, folder / "alone")
    joined = try_joined(program, folder, alone, weights)
    result = {"version": version(program), "stretto": commit.strip(), "alone": alone, "joined": joined}
    (folder / "result.json").write_text(json.dumps(result))
    return result


def read_measured(name):
    file = RUNS / name / "result.json"
    if not file.exists():
        raise Missing(f"there is no {file}; run make proofs-programs first")
    return json.loads(file.read_text())
