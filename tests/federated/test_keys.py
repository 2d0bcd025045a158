"""Clients and the server know who is at the other end, and the audit log says who took part."""

from __future__ import annotations

import json
import shutil
import ssl
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from support.federations import connect, read_audit, server, train

from stretto.errors import DataError, Disagreement, PeerLost, Refused, UsageError
from stretto.federated import Client, KeyFolder, joining
from stretto.federated.authentication import connect_to_server
from stretto.federated.keys import ClientKey
from stretto.transport import addresses

pytestmark = pytest.mark.network


@pytest.fixture
def keys(tmp_path: Path) -> KeyFolder:
    return KeyFolder(tmp_path / "keys")


@pytest.mark.parametrize("with_tls", [False, True])
def test_only_a_clients_own_key_opens_its_name(
    keys: KeyFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, with_tls: bool
) -> None:
    monkeypatch.setattr(addresses, "is_this_machine", lambda host: not with_tls)
    north, _ = keys.issue("north"), keys.issue("south")
    own, audit = ClientKey.read(north), tmp_path / "audit"
    with server(strategy="fedavg(1)", rounds=1, secret=keys, audit=audit) as (address, _):
        for name in ("south", "west", "../keys/north"):
            with pytest.raises(Refused, match=f"does not know this key of {name}"):
                connect_to_server(address, ClientKey(name, own.secret))
        with pytest.raises(Refused, match="or wants a key"):
            connect(address)
        with pytest.raises(UsageError, match="this is the key of 'north', not of 'south'"):
            connect(address, key=north, name="south")
        with monkeypatch.context() as patch, pytest.raises(Disagreement, match="its name is not that of its key"):
            patch.setattr(joining, "hello", lambda name: {"kind": "hello", "name": "south"})
            connect(address, key=north)
        client = connect(address, key=north)
        assert isinstance(client._channel._connection._sock, ssl.SSLSocket) == with_tls
        train(client)
    assert {(event["client"], event["reason"][:18]) for event in read_audit(audit, "refused")} == {
        ("south", "it has a wrong key"),
        ("west", "no key was issued "),
        ("../keys/north", "no key was issued "),
        ("", "it has a shared se"),
        ("north", "its name is not th"),
    }
    assert own.secret not in audit.read_text() + repr(own)


def test_a_client_refuses_a_server_that_does_not_know_its_key(keys: KeyFolder, tmp_path: Path) -> None:
    """Another client runs the server. It has only its own key."""
    north, others = keys.issue("north"), KeyFolder(tmp_path / "others")
    for secret, reason in ((others, "does not know this key of north"), ("a secret of a test", "does not use keys")):
        guessed = others.issue("north") if secret is others else None
        with server(strategy="fedavg(1)", rounds=1, secret=secret) as (address, _):
            with pytest.raises(Refused, match=reason):
                connect(address, key=north)
            train(connect(address, key=guessed))


def test_keys_are_revoked_and_issued_while_the_training_goes_on(keys: KeyFolder, tmp_path: Path) -> None:
    north, audit = keys.issue("north"), tmp_path / "audit"
    south = Path(shutil.copy(keys.issue("south"), tmp_path))

    def revoke_in_round_two(client: Client) -> bool:
        if (client.round, client.batch) == (2, 2):
            keys.revoke("south")
        return False

    options = {"strategy": "fedavg(2)", "rounds": 3, "min_clients": 2, "secret": keys, "audit": audit}
    with server(**options) as (address, _), ThreadPoolExecutor(1) as pool:
        staying = pool.submit(train, connect(address, key=north))
        with pytest.raises(Refused, match="the key of south is revoked"):
            train(connect(address, key=south), stop=revoke_in_round_two)
        with pytest.raises(Refused, match="the key of south is revoked"):
            connect(address, key=south)
        keys.issue("south")
        with pytest.raises(Refused, match="does not know this key"):
            connect(address, key=south)
        train(connect(address, key=keys.issue("west")))
        staying.result(20)
    rounds = [event["clients"] for event in read_audit(audit, "round")]
    assert rounds == [["north", "south"], ["north", "west"], ["north", "west"]]
    assert [event["client"] for event in read_audit(audit, "refused")] == ["south"] * 3


@pytest.mark.xdist_group("privacy")  # (for its import of opacus)
def test_a_server_whose_other_clients_are_spent_does_not_wait_for_a_revoked_one(
    keys: KeyFolder, tmp_path: Path
) -> None:
    """Two updates cost epsilon 1.5, and three cost 1.8."""
    pytest.importorskip("opacus", reason="pip install opacus")
    options = {"strategy": "fedavg(2, noise=gaussian(9))", "init": {"weight": torch.zeros(1, 2)}, "secret": keys}
    north, south = keys.issue("north"), keys.issue("south")
    with server(rounds=9, gather_seconds=0, **options) as (address, result):
        with pytest.raises(Refused, match="revoked"):
            train(connect(address, key=south), stop=lambda client: client.batch == 2 and keys.revoke("south"))
        train(connect(address, key=north, state=tmp_path / "north", budget=1.6))
        assert len(result.result(20)[1]) == 2


def test_key_files_are_private_and_names_cannot_leave_the_folder(keys: KeyFolder) -> None:
    path = keys.issue("north")
    assert (path.stat().st_mode & 0o777, keys.path.stat().st_mode & 0o777) == (0o600, 0o700)
    with pytest.raises(UsageError, match="revoke it before"):
        keys.issue("north")
    with pytest.raises(UsageError, match="cannot be named"):
        keys.issue("../north")
    with pytest.raises(UsageError, match="no valid key for south"):
        keys.revoke("south")
    path.chmod(0o644)
    with pytest.raises(UsageError, match="chmod 600"):
        ClientKey.read(path)


def test_the_audit_log_goes_on_with_a_new_server_and_a_name_stays_text(tmp_path: Path) -> None:
    audit, name = tmp_path / "audit", 'a"}\n{"event": "round'
    for rounds in (1, 2):
        with server(strategy="fedavg(1)", rounds=rounds, audit=audit, checkpoint=str(tmp_path / "run")) as (address, _):
            train(connect(address, name=name))
    events = [json.loads(line)["event"] for line in audit.read_text().splitlines()]
    run = ["joined", "asked", "round", "left", "end"]
    assert events == ["start", "model", *run, "start", *run]
    assert [(event["round"], event["clients"]) for event in read_audit(audit, "round")] == [(1, [name]), (2, [name])]


def test_a_server_that_cannot_write_its_audit_log_ends(tmp_path: Path) -> None:
    (folder := tmp_path / "logs").mkdir()
    with server(strategy="fedavg(1)", rounds=2, audit=folder / "audit") as (address, result):
        shutil.rmtree(folder)
        with pytest.raises(PeerLost):
            train(connect(address, patience=0))
        with pytest.raises(DataError, match="cannot write the audit log"):
            result.result(20)


def test_a_client_of_another_version_is_refused_before_it_is_asked_for_weights(monkeypatch: pytest.MonkeyPatch) -> None:
    with server(strategy="fedavg(1)", rounds=1) as (address, _):
        with monkeypatch.context() as patch, pytest.raises(Disagreement, match="another version of Stretto"):
            patch.setattr(joining, "hello", lambda name: {"kind": "hello", "name": name})
            train(connect(address))
        train(connect(address))


def test_a_client_that_is_revoked_after_it_has_connected_gives_no_initial_weights(
    keys: KeyFolder, tmp_path: Path
) -> None:
    north, audit = keys.issue("north"), tmp_path / "audit"
    with server(strategy="fedavg(1)", rounds=1, secret=keys, audit=audit) as (address, _):
        south = connect(address, key=keys.issue("south"))
        keys.revoke("south")
        with pytest.raises(Refused, match="the key of south is revoked"):
            train(south)
        train(connect(address, key=north))
    assert [event["client"] for event in read_audit(audit, "model")] == ["north"]
