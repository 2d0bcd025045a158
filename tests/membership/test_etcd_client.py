"""The client of etcd: servers that hang, errors of all versions, TLS and users."""

from __future__ import annotations

import datetime
import ipaddress
import json
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from support import stores as servers
from test_stores import SECRET, participant, view

from stretto.errors import NetworkError, UsageError
from stretto.membership.stores import etcd_client, open_store
from stretto.membership.stores.etcd_client import EtcdClient, read_access

pytestmark = pytest.mark.network


@contextmanager
def fake_etcd(status: int, answer: dict[str, object]) -> Iterator[tuple[str, int]]:
    """A server that gives one answer to all requests."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode())

        def log_message(self, format: str, *args: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield "127.0.0.1", server.server_port
        server.shutdown()


def test_a_server_that_hangs_is_asked_once_and_the_others_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(etcd_client, "_FIRST_TIMEOUT", 0.5)
    with socket.create_server(("127.0.0.1", 0)) as hanging, fake_etcd(200, {"kvs": []}) as healthy:
        client = EtcdClient((hanging.getsockname(), healthy))
        assert [client.request("kv/range", key="Zm9v") for _ in range(3)] == [{"kvs": []}] * 3
        hanging.settimeout(0)
        hanging.accept()[0].close()
        with pytest.raises(BlockingIOError):
            hanging.accept()


@pytest.mark.parametrize(
    "answer",
    [
        {"error": "etcdserver: permission denied", "message": "etcdserver: permission denied", "code": 7},
        {"code": 7, "message": "etcdserver: permission denied", "details": []},
        {"error": {"grpc_code": 7, "http_code": 403, "message": "etcdserver: permission denied"}},
    ],
    ids=["3.5", "3.6", "stream"],
)
def test_errors_of_all_versions_keep_their_text(answer: dict[str, object]) -> None:
    with fake_etcd(403, answer) as server, pytest.raises(NetworkError, match=r"error: etcdserver: permission denied$"):
        EtcdClient((server,)).request("kv/range", key="Zm9v")


def write_certificate(folder: Path) -> tuple[Path, Path]:
    """Write a certificate for 127.0.0.1 that is its own authority, and its key."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "etcd")])
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .sign(key, hashes.SHA256())
    )
    paths = folder / "cert.pem", folder / "key.pem"
    paths[0].write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    form, no_password = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    paths[1].write_bytes(key.private_bytes(serialization.Encoding.PEM, form, no_password))
    return paths


def test_tls_and_users_are_configured_as_for_etcdctl(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    certificate, key = write_certificate(tmp_path)
    with servers.running_etcd(tmp_path / "data", certificate, key) as address:
        url = f"{address}/runs/1"
        with pytest.raises(NetworkError, match="set ETCDCTL_CACERT"):
            open_store(url, SECRET)
        monkeypatch.setenv("ETCDCTL_CACERT", str(certificate))
        monkeypatch.setenv("ETCDCTL_USER", "root:right")
        open_store(url, SECRET).close()  # users are not enabled yet
        host, port = address.removeprefix("etcds://").split(":")
        root = EtcdClient(((host, int(port)),), read_access({"ETCDCTL_CACERT": str(certificate)}, tls=True))
        root.request("auth/user/add", name="root", password="right")
        root.request("auth/role/add", name="root")
        root.request("auth/user/grant", user="root", role="root")
        root.request("auth/enable")

        store = open_store(url, SECRET)
        store.announce(participant(7))
        assert store.decide(view(1, 7)) == view(1, 7) == store.current_view()
        store._client._token = "expired.1"  # type: ignore[attr-defined]
        assert [one.uid for one in store.participants()] == [7]
        store.close()

        monkeypatch.setenv("ETCDCTL_USER", "root")
        monkeypatch.setenv("ETCDCTL_PASSWORD", "wrong")
        with pytest.raises(NetworkError, match="authentication failed, invalid user ID or password"):
            open_store(url, SECRET).current_view()


def test_a_missing_certificate_is_an_error_that_names_the_variables() -> None:
    with pytest.raises(UsageError, match="check ETCDCTL_CACERT"):
        read_access({"ETCDCTL_CACERT": "/nowhere"}, tls=True)
