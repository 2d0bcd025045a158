"""No secret of an address reaches a message, a traceback, an event log or a checkpoint."""

from __future__ import annotations

import socket
import traceback
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from click.testing import CliRunner
from support import stores
from support.processes import agents

import stretto
from stretto import Agent
from stretto.cli.watch import watch
from stretto.errors import NetworkError, StrettoError

pytestmark = pytest.mark.network
SECRET = "hunter2"


def train_on_stream(agent: Agent, source: str, place: str) -> int:
    model = torch.nn.Linear(1, 1)
    model, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    stream = agent.stream(source, 2, parse=lambda entry: torch.tensor([float(entry["n"])]), idle_timeout=0.3)
    if place:
        agent.checkpoint(place)
    for x in stream:
        model(x).sum().backward()
        optimizer.step()
    return agent.steps


def test_a_run_with_passwords_shows_and_stores_none(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    redis = pytest.importorskip("redis", reason="the Redis client is not installed")
    (tmp_path / "ftp").mkdir()
    server, environ = stores.redis(tmp_path).start(), {"STRETTO_TRACE": str(tmp_path / "events.jsonl")}
    try:
        with redis.Redis.from_url(server.address) as client, stores.ftp_server(tmp_path / "ftp", SECRET) as host:
            client.execute_command("ACL", "SETUSER", "me", "on", f">{SECRET}", "~*", "+@read", "+@connection")
            addresses = f"{server.address}/clicks?username=me&password={SECRET}", f"ftp://me:{SECRET}@{host}/run"
            for steps in (1, 2):
                for n in (1, 2, "malformed", 3, 4):
                    client.xadd("clicks", {"n": n})
                assert agents(2, train_on_stream, *addresses, environ=environ)[0] >= steps
            for path in tmp_path.glob("ftp/run/*/*/part-0.safetensors"):
                path.write_bytes(path.read_bytes() + b"damaged")
            errors = agents(2, train_on_stream, *addresses, environ=environ, keep_errors=True)
    finally:
        server.kill()
    said = "".join([*capfd.readouterr(), *map(str, errors)])
    assert all(words in said for words in ("resumes at step", "malformed", "is not committed", "cannot resume"))
    written = [tmp_path / "events.jsonl", *(path for path in tmp_path.glob("ftp/run/**/*") if path.is_file())]
    assert SECRET not in said and len(written) > 8
    assert not [path for path in written if SECRET.encode() in path.read_bytes() or SECRET in str(path)]


@pytest.fixture
def nobody(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """An address of this test at which nobody listens."""
    monkeypatch.setattr("stretto.checkpoint.retries.PAUSES", ())
    monkeypatch.setattr("stretto.streams.kafka_topic._TIMEOUT", 0.2)
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{unused.getsockname()[1]}"


@pytest.mark.parametrize(
    ("source", "place"),
    [
        ("http://me:{secret}@{host}/lines?token={secret}", ""),
        ("http://{host}/a line?token={secret}", ""),
        ("redis://:{secret}@{host}/clicks", ""),
        ("redis://:{secret}/x@{host}/clicks", ""),
        ("redis://{host}/?password={secret}", ""),
        ("kafka://me:{secret}@{host}/clicks", ""),
        ("kafka://{host}/clicks?security.protocol={secret}&sasl.password={secret}", ""),
        ("kafka://{host}/clicks?sasl.username=me&sasl.password={secret}", ""),
        ("amqp://me:{secret}@{host}/clicks", ""),
        ("clicks.jsonl", "ftp://me:{secret}@{host}/run"),
        ("clicks.jsonl", "ftp://me:{secret}/x@{host}/run"),
        ("clicks.jsonl", "nowhere://me:{secret}@{host}/run?key={secret}"),
    ],
)
def test_errors_about_an_address_do_not_show_its_secret(
    source: str, place: str, nobody: str, capfd: pytest.CaptureFixture[str]
) -> None:
    source, place = (address.format(secret=SECRET, host=nobody) for address in (source, place))
    with pytest.raises(StrettoError) as raised, stretto.join() as agent:
        train_on_stream(agent, source, place)
    assert SECRET not in "".join([*capfd.readouterr(), *traceback.format_exception(raised.value)])


def test_stretto_watch_does_not_show_the_secret_of_its_address() -> None:
    with pytest.raises(NetworkError) as raised:  # (urllib takes the password for a port, and connects to nobody)
        CliRunner().invoke(watch, [f"http://me:{SECRET}@127.0.0.1/?token={SECRET}"], catch_exceptions=False)
    assert SECRET not in "".join(traceback.format_exception(raised.value))
