"""``stretto federate`` from its start to the file with the weights."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from textwrap import dedent

import pytest
import torch
from click.testing import CliRunner
from support.federations import read_audit, train
from support.forked import ForkedPopen
from support.ports import free_port
from torch import nn

from stretto.cli.federate import federate
from stretto.core.event_log import read_events
from stretto.errors import DataError, UsageError
from stretto.federated import join
from stretto.federated.weight_files import read_weights, write_weights
from stretto.monitoring import Run


@pytest.mark.network
def test_the_command_needs_no_script_and_writes_weights_for_plain_pytorch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STRETTO_TRACE", str(tmp_path / "log.jsonl"))
    command = [sys.executable, "-m", "stretto", "federate", "--rounds", "2", "--strategy", "fedavg(1)"]
    command += [
        "--host",
        "127.0.0.1",
        "--port",
        "0",
        "--out",
        str(tmp_path / "model.pt"),
        "--json",
        str(tmp_path / "r"),
    ]
    with ForkedPopen(command, stdout=subprocess.PIPE) as server:
        assert server.stdout is not None
        environ = dict(re.findall(r"(\w+)=(\S+)", server.stdout.readline().decode()))
        model = nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        client = join(environ=environ)
        client.prepare(model, optimizer)
        for x in client.local(torch.ones(4, 2)):
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        assert b"written" in server.stdout.read()
    assert server.returncode == 0
    assert [r["number"] for r in json.loads((tmp_path / "r").read_text())["rounds"]] == [1, 2]
    other = nn.Linear(2, 1)
    other.load_state_dict(torch.load(tmp_path / "model.pt"))
    assert torch.equal(other.weight, model.weight)
    run = Run("federate")
    assert all(run.add_event(event) for event in read_events(tmp_path / "log.jsonl"))
    shown = run.snapshot()
    assert (shown.ended, shown.step, shown.trained, shown.strategy) == (True, 2, 8, "fedavg(1)")
    assert [event.what.split(":")[0] for event in shown.happenings] == ["round 1", "round 2"]


@pytest.mark.parametrize(("out", "reason"), [("", "is a folder"), ("new/", "is a folder"), ("no/a.pt", "cannot be")])
def test_a_place_that_cannot_take_the_weights_is_refused_before_the_training(
    tmp_path: Path, out: str, reason: str
) -> None:
    with pytest.raises(UsageError, match=reason):
        CliRunner().invoke(federate, ["--host", "127.0.0.1", "--out", f"{tmp_path}/{out}"], catch_exceptions=False)


def test_weights_that_cannot_be_written_at_the_end_are_not_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with pytest.raises(DataError, match=f"the final weights are in {tmp_path}"):
        write_weights({"w": torch.ones(1)}, str(tmp_path / "removed" / "model.pt"))
    assert torch.load(next(tmp_path.glob("*.pt"))) == {"w": 1}


@pytest.mark.network
def test_the_command_issues_and_revokes_keys_and_serves_with_them(tmp_path: Path) -> None:
    keys, audit = tmp_path / "keys", tmp_path / "audit.jsonl"
    issued = CliRunner().invoke(federate, ["--keys", str(keys), "--issue", "north", "--issue", "south"])
    assert issued.exit_code == 0 and (keys / "north.key").read_text().split(":")[1].strip() not in issued.output
    assert CliRunner().invoke(federate, ["--keys", str(keys), "--revoke", "south"]).exit_code == 0
    assert sorted(path.name for path in keys.iterdir()) == ["north.key", "south.revoked"]
    torch.save({"weight": torch.tensor([[1.0, 0.0]])}, tmp_path / "init.pt")
    command = [sys.executable, "-m", "stretto", "federate", "--rounds", "1", "--strategy", "fedavg(1)", "--port", "0"]
    command += ["--host", "127.0.0.1", "--keys", str(keys), "--audit", str(audit), "--init", str(tmp_path / "init.pt")]
    command += ["--final-evaluation", "--json", str(tmp_path / "result")]
    with ForkedPopen(command, env={"STRETTO_TRACE": ""}, stdout=subprocess.PIPE) as server:
        environ = dict(re.findall(r"(\w+)=(\S+)", server.stdout.readline().decode()))
        train(join(environ=environ | {"STRETTO_KEY": str(keys / "north.key")}))
    assert json.loads((tmp_path / "result").read_text())["rounds"][0]["final"]["distance"]["mean"] == 1 / 4
    assert [event["clients"] for event in read_audit(audit, "round")] == [["north"]]


CLIENT = dedent(
    """
    import sys, time, torch
    from pathlib import Path
    from stretto.federated import join

    folder = Path(sys.argv[1])
    client = join(state=folder)
    model = torch.nn.Sequential(torch.nn.Linear(2, 1), torch.nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    client.prepare(model, optimizer)
    for x in client.local(torch.ones(4, 2), 2):
        (model(x) - 1).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if client.round == 3 and not (folder / "goes on").exists():
            print("in round 3", flush=True)
            while not (folder / "goes on").exists():
                time.sleep(0.01)
    torch.save(model.state_dict(), folder / "model.pt")
    """
)


@pytest.mark.network
def test_a_server_and_a_client_that_are_killed_in_a_round_continue_with_it(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    environ = {"STRETTO_SECRET": "a secret of a test", "STRETTO_FEDERATION": address, "STRETTO_TRACE": ""}
    (tmp_path / "client.py").write_text(CLIENT)
    server = [sys.executable, "-m", "stretto", "federate", "--rounds", "5", "--host", "127.0.0.1", "--port"]
    server += [address.rpartition(":")[2], "--strategy", "fedavg(2, local='1.*')", "--min-available", "2"]
    server += ["--min-clients", "2", "--checkpoint", str(tmp_path / "rounds"), "--json", str(tmp_path / "result")]
    folders = [tmp_path / "a", tmp_path / "b"]

    def start(*command: str) -> subprocess.Popen[bytes]:
        return ForkedPopen([sys.executable, *command], env=environ, stdout=subprocess.PIPE)

    def start_client(folder: Path) -> subprocess.Popen[bytes]:
        return start(str(tmp_path / "client.py"), str(folder))

    running = [start(*server[1:]), *map(start_client, folders)]
    try:
        for client in running[1:]:
            assert client.stdout is not None and client.stdout.readline() == b"in round 3\n"
        for process in (running[0], running[2]):
            process.kill()
            process.wait()  # (until then, the server has its port)
        for folder in folders:
            (folder / "goes on").touch()
        running += [start(*server[1:]), start_client(folders[1])]
        assert [process.wait(60) for process in running] == [-9, 0, -9, 0, 0]
    finally:
        for process in running:
            process.kill()
            process.wait()
            assert process.stdout is not None
            process.stdout.close()
    rounds = json.loads((tmp_path / "result").read_text())["rounds"]
    assert [(r["number"], r["clients"], r["population"]) for r in rounds] == [(i, 2, 2) for i in range(1, 6)]
    models = [torch.load(folder / "model.pt") for folder in folders]
    assert torch.equal(models[0]["0.weight"], models[1]["0.weight"])


@pytest.mark.parametrize("name", ["model.pt", "model.safetensors"])
def test_the_final_weights_can_be_the_initial_ones_of_another_training(tmp_path: Path, name: str) -> None:
    write_weights({"w": torch.ones(1)}, str(tmp_path / name))
    assert read_weights(tmp_path / name) == {"w": 1}


def test_the_final_weights_do_not_overwrite_the_audit_log(tmp_path: Path) -> None:
    arguments = ["--host", "127.0.0.1", "--out", f"{tmp_path}/same", "--audit", f"{tmp_path}/./same"]
    with pytest.raises(UsageError, match="would overwrite the audit log"):
        CliRunner().invoke(federate, arguments, catch_exceptions=False)
