"""``stretto doctor`` finds problems of a machine and of its connections, and says what to do."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner
from support.ports import free_port

from stretto.cli.doctor import doctor
from stretto.errors import UsageError
from stretto.monitoring.doctor import (
    Finding,
    LinkMeasurement,
    MachineInfo,
    NetworkCheck,
    PeerReport,
    inspect_machine,
    machine_findings,
    network_findings,
)

GOOD = MachineInfo(
    address="10.0.0.1",
    versions={"stretto": "1", "torch": "2", "python": "3"},
    interfaces={"lo": (["127.0.0.1"], 65536), "eth0": (["10.0.0.1"], 1500)},
    cores=4,
    threads=4,
    files=65536,
    memory=1 << 34,
    shared=1 << 33,
    disk=1 << 36,
    congestion=["bbr"],
    secret="",
)
WAY = LinkMeasurement(offset=0.0001, delay=0.001, rate=1.2e7, lost=0.0)


def problems(found: Any) -> list[Finding]:
    return [one for one in found if one.level == "bad"]


def changed(**changes: Any) -> MachineInfo:
    return msgspec.structs.replace(GOOD, **changes)


def test_a_good_machine_has_no_problems() -> None:
    assert {one.level for one in machine_findings(GOOD, alone=False)} == {"ok"}
    others = [PeerReport(address=f"10.0.0.{n}", visits=True, facts=GOOD, secret=True, way=WAY) for n in (2, 3, 4)]
    assert {one.level for one in network_findings(GOOD, "10.0.0.1", others, 1)} == {"ok"}


@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        ({"address": "127.0.0.1"}, "set STRETTO_INTERFACE to the interface that leads to them, one of: eth0"),
        ({"files": 64}, "ulimit -n"),
        ({"threads": 8}, "8 threads on 4 cores: export OMP_NUM_THREADS=4"),
        ({"memory": 1 << 20}, "of memory are free"),
        ({"shared": 1 << 20}, "--shm-size"),
        ({"secret": "there is no secret"}, "STRETTO_SECRET_FILE"),
    ],
)
def test_problems_of_this_machine_are_reported_with_a_remedy(wrong: dict[str, Any], words: str) -> None:
    (found,) = problems(machine_findings(changed(**wrong), alone=False))
    assert words in f"{found.what}: {found.todo}"


@pytest.mark.parametrize(
    ("report", "words"),
    [
        ({"facts": None, "way": None, "visits": False}, "run the same command there"),
        ({"facts": changed(versions={**GOOD.versions, "stretto": "2"})}, "has stretto 2, this machine 1"),
        ({"secret": False}, "another secret"),
        ({"way": msgspec.structs.replace(WAY, offset=-0.02)}, "20 ms behind this one's"),
        ({"way": msgspec.structs.replace(WAY, rate=1e6)}, "8 Mbit/s, others 96 Mbit/s"),
    ],
)
def test_problems_between_machines_are_reported(report: dict[str, Any], words: str) -> None:
    usual = {"visits": True, "facts": GOOD, "secret": True, "way": WAY}
    others = [PeerReport(address=f"10.0.0.{n}", **(usual | (report if n == 2 else {}))) for n in (2, 3, 4)]
    found = problems(network_findings(GOOD, "10.0.0.1", others, 1))
    assert len(found) == 1 and words in f"{found[0].what}: {found[0].todo}"


def test_a_machine_that_cannot_be_reached_is_no_problem_if_all_reach_another_one() -> None:
    hub = PeerReport(address="a", visits=True, facts=GOOD, way=WAY, visitors=frozenset("bc"))
    found = list(network_findings(GOOD, "b", [hub, PeerReport(address="c")], 1))
    assert not problems(found) and "all machines reach a" in found[1].what
    alone = msgspec.structs.replace(hub, visitors=frozenset("b"))
    assert len(problems(network_findings(GOOD, "b", [alone, PeerReport(address="c")], 1))) == 1


@pytest.mark.proof
def test_the_doctor_starts_two_agents_and_leaves_nothing_behind(tmp_path: Path) -> None:
    environ = {"STRETTO_CHECKPOINT": str(tmp_path), "XDG_STATE_HOME": str(tmp_path), "TMPDIR": str(tmp_path)}
    result = CliRunner().invoke(doctor, env=environ)
    assert "ok   two agents have started on this machine and exchanged a tensor" in result.output
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]


@pytest.mark.slow
def test_the_doctor_fails_where_agents_cannot_start(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("import os; del os.pipe")
    result = CliRunner().invoke(doctor, env={"PYTHONPATH": str(tmp_path)})
    assert "BAD  two agents cannot exchange a tensor on this machine (AttributeError: " in result.output
    assert "see the lines marked BAD" in str(result.exception)


def test_a_machine_can_be_checked_alone(tmp_path: Path) -> None:
    out = tmp_path / "found.json"
    CliRunner().invoke(doctor, ["--no-trial", "--json", str(out)])
    assert json.loads(out.read_text())["facts"]["address"] == inspect_machine(None, {}).address
    with pytest.raises(UsageError, match="is an address of this machine"):
        CliRunner().invoke(doctor, ["192.0.2.1"], catch_exceptions=False)


SHIFTED = "import time; now = time.time; time.time = lambda: now() + 0.02\n"
OTHER_VERSION = (
    "from stretto.monitoring.doctor import machine; "
    "machine._versions = lambda: {'stretto': '0.0.1', 'torch': '1', 'python': '3'}\n"
)
MAIN = "from stretto.cli import main; import sys; main(['doctor', '--no-trial', *sys.argv[1:]])"


@pytest.mark.proof
@pytest.mark.network
@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="a laboratory needs root")
def test_machines_find_each_others_problems(tmp_path: Path) -> None:
    """Host 0 uses loopback, the clock of host 1 is ahead, host 2 has an old version, and host 3 has a slow link."""
    from stretto.lab.laboratory import Laboratory

    first = {1: SHIFTED, 2: OTHER_VERSION}
    limits: Mapping[int, str] = {2: "ulimit -n 256; "}
    with Laboratory(4, rate="200mbit", delay="1ms") as lab:
        lab.set(3, rate="5mbit")
        hosts = [lab.address(host) for host in range(4)]
        env = {**os.environ, "STRETTO_SECRET": "a secret that all have"}
        programs = []
        for host in range(4):
            out = str(tmp_path / f"{host}.json")
            words = [sys.executable, "-c", first.get(host, "") + MAIN, *hosts, "--wait", "30", "--json", out]
            line = ["sh", "-c", limits.get(host, "") + 'exec "$@"', "sh", *words]
            own = env | ({"STRETTO_INTERFACE": "lo"} if host == 0 else {})
            programs.append(lab.start(host, line, env=own, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
        codes = [program.wait(120) for program in programs]
    said = [
        [
            f"{one['what']}"
            for one in json.loads((tmp_path / f"{host}.json").read_text())["findings"]
            if one["level"] == "bad"
        ]
        for host in range(4)
    ]
    assert codes == [1] * 4
    assert any("announces the address 127.0.0.1 (lo)" in what for what in said[0])
    assert any(f"clock of {hosts[1]} is" in what and "ahead" in what for what in said[0])
    assert any(f"{hosts[2]} has stretto 0.0.1" in what for what in said[0])
    assert any("only 256 files" in what for what in said[2])
    assert all(any(f"the link of {hosts[3]} has" in what for what in found) for found in said)


@pytest.mark.proof
@pytest.mark.network
@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="a laboratory needs root")
def test_a_firewall_is_distinguished_from_a_missing_machine(tmp_path: Path) -> None:
    from stretto.lab.laboratory import Laboratory

    deaf = "import socket; bind = socket.socket.bind; "  # its own port is shut: it listens where nobody knocks
    deaf += "socket.socket.bind = lambda s, a: bind(s, (a[0], a[1] + 1) if a[1] == 29410 else a)\n"
    with Laboratory(3) as lab:
        hosts = [lab.address(host) for host in range(3)]
        programs = []
        for host in range(2):  # and nobody is on host 2
            out = str(tmp_path / f"{host}.json")
            words = [sys.executable, "-c", (deaf if host else "") + MAIN, *hosts, "--wait", "5", "--json", out]
            env = {**os.environ, "STRETTO_SECRET": "a secret that all have"}
            programs.append(lab.start(host, words, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
        for program in programs:
            program.wait(120)
    what = [one["what"] for one in json.loads((tmp_path / "0.json").read_text())["findings"] if one["level"] == "bad"]
    assert f"{hosts[1]} can reach this machine, but cannot be reached from it" in what
    assert f"{hosts[2]} does not answer" in what


@pytest.mark.slow
def test_a_machine_answers_the_questions_of_another() -> None:
    """This machine asks itself, on loopback."""
    with NetworkCheck(GOOD, ["127.0.0.1"], free_port(), {"STRETTO_SECRET": "a secret of the test"}) as check:
        (report,) = check.check_peers(10.0, print)
    assert report.facts == GOOD and report.secret and report.way is not None


@pytest.mark.network
def test_the_doctor_tells_nothing_without_the_secret() -> None:
    port = free_port()
    with NetworkCheck(GOOD, [], port, {"STRETTO_SECRET": "a secret of the test"}) as check:
        for path, body in (("about", None), ("time", None), ("ways", None), ("take", b"x")):
            with pytest.raises(urllib.error.HTTPError, match="403"):
                urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}", body, timeout=10)
        overheard = urllib.request.Request(f"http://127.0.0.1:{port}/about", headers={"Authorization": check.token})
        with urllib.request.urlopen(overheard, timeout=10) as answer:
            assert GOOD.address.encode() not in answer.read()
        with NetworkCheck(GOOD, ["127.0.0.1"], free_port(), {"STRETTO_SECRET": "that of another user"}) as other:
            other._port = port
            assert other.check_peers(10.0, print) == [PeerReport(address="127.0.0.1", visits=True, secret=False)]
    with pytest.raises(UsageError, match="STRETTO_SECRET"):
        NetworkCheck(GOOD, [], port, {})
