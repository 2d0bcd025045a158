"""Commands find the run that the user means, and a continued run keeps its name."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace
from planned_runs import planned

from stretto.cli import main
from stretto.joined.launch import Launch
from stretto.launch.hosts.launcher import find_run
from stretto.launch.hosts.run import Outcome, Run
from stretto.launch.hosts.run_folder import RunFolder

ENDED = Outcome(kind="failed", exit_code=1, wall=0)


@pytest.fixture(autouse=True)
def _own_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


def save(name: str, *resumes: str, **changes: object) -> Run:
    run = planned(1, 1)
    run = replace(run, name=name, job=replace(run.job, resumes=resumes), **changes)
    RunFolder(name, None).save(run)
    return run


def test_the_first_name_means_the_latest_start() -> None:
    save("1-first")
    save("2-second", "1-first")
    save("3-third", "2-second", "1-first")
    found = find_run("first", is_only=True)
    assert (found.name, found.display_name) == ("3-third", "1-first")


@pytest.mark.parametrize(("answers", "meant"), [(True, "1-long"), (False, "2-broken")])
def test_status_prefers_a_run_whose_hosts_answer_to_a_later_one_that_has_ended(
    monkeypatch: pytest.MonkeyPatch, answers: bool, meant: str
) -> None:
    monkeypatch.setattr("stretto.launch.hosts.launcher.is_running", lambda *_: answers)
    save("1-long")
    save("2-broken", outcome=ENDED)
    assert find_run(None, prefers_running=True).name == meant and find_run(None).name == "2-broken"


def test_an_added_host_gets_the_copy_and_the_installation_that_the_run_began_with(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def install(hosts: object, *_: object, copies: bool, **__: object) -> None:
        raise SystemExit(f"installs, and copies: {copies}")

    save("run", copies=True, installs=True)
    monkeypatch.setattr("stretto.cli.add.launch_of", lambda _: Launch(command=()))
    monkeypatch.setattr("stretto.cli.add.install_where_missing", install)
    with pytest.raises(SystemExit, match="installs, and copies: True"):
        main(["add", "new:1"])
