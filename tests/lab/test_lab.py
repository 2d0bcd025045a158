"""The emulated network: hosts exchange data, links can be changed and cut, and nothing remains at the end."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from stretto.cli.lab import lab as command
from stretto.core.quantities import LinkQuality, parse_link, seconds
from stretto.errors import UsageError
from stretto.lab import Laboratory, NetworkEmulator, switch

needs_root = pytest.mark.skipif(
    os.geteuid() != 0 or not os.path.exists("/dev/net/tun"), reason="an emulated network needs root and /dev/net/tun"
)

SERVER = """
import socket
at = socket.create_server(("", 5000))
print("listening", flush=True)
while True:
    end, _ = at.accept()
    while data := end.recv(65536):
        end.sendall(data)
"""
CLIENT = """
import socket, sys
with socket.create_connection((sys.argv[1], 5000), timeout=float(sys.argv[2])) as end:
    end.sendall(b"hello")
    print(end.recv(5).decode())
"""
SHOUT = """
import socket, sys
with socket.socket(type=socket.SOCK_DGRAM) as mine:
    for _ in range(50):
        mine.sendto(bytes(100), (sys.argv[1], 9))
"""


def test_link_values_are_parsed_with_their_units() -> None:
    assert parse_link(rate="100mbit", delay="5ms", loss="0.5%", queue="1MiB") == LinkQuality(
        rate=12.5e6, delay=0.005, loss=0.005, queue=1048576.0
    )
    assert parse_link() == LinkQuality()
    assert seconds("1min", "pause") == 60


@pytest.mark.parametrize(
    "bad", [{"rate": "100"}, {"rate": "0mbit"}, {"delay": "5"}, {"loss": "100%"}, {"queue": "1MB"}, {"delay": "-1ms"}]
)
def test_an_invalid_link_value_raises_an_error(bad: dict[str, str]) -> None:
    (name, text), *_ = bad.items()
    with pytest.raises(UsageError, match=f"{name} .?{text}"):
        parse_link(**bad)


def test_the_error_names_what_is_missing(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("shutil.which", lambda name: None)
    with pytest.raises(UsageError, match="no C compiler; install one"):
        switch.compiled_program(cache=tmp_path)
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    with pytest.raises(UsageError, match="needs root"):
        Laboratory(hosts=2)


def test_a_command_without_a_network_says_how_to_start_one() -> None:
    with pytest.raises(UsageError, match="no network named 'nowhere' is running; start one with: stretto lab up"):
        NetworkEmulator("nowhere")


@pytest.fixture(scope="module")
def lab() -> Iterator[Laboratory]:
    with Laboratory(hosts=3, delay="1ms") as lab:
        yield lab


def start_echo_server(lab: Laboratory, host: int) -> None:
    server = lab.start(host, [sys.executable, "-c", SERVER], stdout=subprocess.PIPE, text=True)
    with server.stdout:
        assert server.stdout.readline() == "listening\n"


def answers(lab: Laboratory, host: int, other: int, patience: float = 10.0) -> bool:
    """Returns whether the server on host ``other`` answers ``host``."""
    words = [sys.executable, "-c", CLIENT, lab.address(other), str(patience)]
    client = lab.start(host, words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    return client.communicate()[0] == "hello\n"


@needs_root
@pytest.mark.network
def test_hosts_are_connected_until_they_are_cut(lab: Laboratory) -> None:
    start_echo_server(lab, 0)
    assert answers(lab, 1, 0)
    lab.cut(0)
    assert not answers(lab, 1, 0, patience=0.3)
    lab.heal(0)
    assert answers(lab, 1, 0)
    lab.cut(0, 1)
    assert not answers(lab, 1, 0, patience=0.3)
    assert answers(lab, 2, 0)
    lab.heal(0, 1)


@needs_root
@pytest.mark.network
def test_traffic_and_lost_packets_are_counted(lab: Laboratory) -> None:
    before = lab.stats()
    lab.set(2, loss="0.999")
    words = (
        "import socket; s = socket.socket(type=socket.SOCK_DGRAM); [s.sendto(bytes(100), (%r, 9)) for _ in range(50)]"
    )
    for host in (1, 2):
        lab.start(host, [sys.executable, "-c", words % lab.address(0)]).wait()
    await_true(lambda: lab.stats()[2].sent - before[2].sent >= 50 * 128)
    lab.set(2, loss="0")
    after = lab.stats()
    assert after[0].received - before[0].received >= 50 * 128
    assert after[2].lost - before[2].lost >= 40
    assert after[1].lost == before[1].lost


@needs_root
@pytest.mark.network
def test_an_unknown_host_raises_an_error(lab: Laboratory) -> None:
    for act in (lab.address, lab.cut, lambda host: lab.start(host, ["true"])):
        with pytest.raises(UsageError, match=r"no host 3 in the network .*; it has 0 to 2"):
            act(3)


@needs_root
@pytest.mark.network
def test_an_invalid_network_raises_an_error_and_leaves_nothing() -> None:
    with pytest.raises(UsageError, match="65 hosts are not possible; use 2 to 64"):
        Laboratory(hosts=65)
    with pytest.raises(UsageError, match="the congestion control no-such-control is not allowed; use one of: "):
        Laboratory(hosts=2, congestion="no-such-control")


@needs_root
@pytest.mark.network
def test_processes_on_the_hosts_end_with_the_network() -> None:
    with Laboratory(hosts=2) as lab:
        lab.start(1, ["sh", "-c", "setsid sleep 1000 & setsid sleep 1000 & wait"], start_new_session=True)
        await_true(lambda: len(lab.processes(1)) == 3)
        found = lab.processes(1)
        assert lab.processes(0) == []
    await_true(lambda: not any(map(runs, found)))


@needs_root
@pytest.mark.network
def test_the_network_ends_if_its_owner_is_killed() -> None:
    script = """
    import subprocess
    from stretto.lab import Laboratory
    lab = Laboratory(hosts=2)
    lab.start(0, ["setsid", "sleep", "1000"])
    while len(found := lab.processes(0)) != 1: pass
    print(lab._process.pid, *found, flush=True)
    lab._process.wait()
    """
    owner = subprocess.Popen([sys.executable, "-c", textwrap.dedent(script)], stdout=subprocess.PIPE, text=True)
    with owner.stdout:
        found = [int(word) for word in owner.stdout.readline().split()]
    assert len(found) == 2 and all(map(runs, found))
    owner.send_signal(signal.SIGKILL)
    owner.wait()
    await_true(lambda: not any(map(runs, found)))


def stretto(*words: str) -> Result:
    return CliRunner().invoke(command, list(words), catch_exceptions=True)


@needs_root
@pytest.mark.network
def test_a_network_of_the_command_line_runs_until_it_is_stopped() -> None:
    name = f"test-{os.getpid()}"
    assert stretto("up", "--hosts", "2", "--rate", "10mbit", "--name", name).exit_code == 0
    try:
        assert "is already running; stop it with: stretto lab down" in str(stretto("up", "--name", name).exception)
        assert stretto("set", "all", "--delay", "2ms", "--name", name).exit_code == 0
        assert stretto("cut", "0", "--name", name).exit_code == 0
        assert stretto("heal", "0", "--name", name).exit_code == 0
        assert '"sent":' in stretto("stats", "--name", name).output
        inside = NetworkEmulator(name).command_on(1, ["cat", "/proc/net/dev"])
        assert "tun0" in subprocess.run(inside, capture_output=True, text=True, check=True).stdout
    finally:
        assert stretto("down", "--name", name).exit_code == 0
    with pytest.raises(UsageError, match="no network named"):
        NetworkEmulator(name)


def runs(pid: int) -> bool:
    try:
        with open(f"/proc/{pid}/stat", encoding="ascii") as file:
            return file.read().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False


def await_true(condition: Callable[[], bool]) -> None:
    ends = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < ends, "it did not come true within 30 s"
        time.sleep(0.01)


def test_the_network_works_in_a_user_namespace() -> None:
    """``stretto compare --network`` does this without root (:mod:`stretto.lab.user_namespace`)."""
    if subprocess.run(["unshare", "-rn", "true"], capture_output=True, check=False).returncode:
        pytest.skip("this kernel does not allow user namespaces")
    program = (
        "import sys; from stretto.lab.laboratory import Laboratory\n"
        "with Laboratory(2) as lab: sys.exit(lab.start(0, ['true']).wait())"
    )
    subprocess.run(["unshare", "-rn", sys.executable, "-c", program], check=True, timeout=60)
