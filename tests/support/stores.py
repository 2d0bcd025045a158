"""Real ZooKeeper, etcd and Redis servers from Debian's packages, each in a folder of its own on free ports."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path

import pytest

from support.ports import free_port

JAR = Path("/usr/share/java/zookeeper.jar")


class Server:
    """One server process, which can be killed and started again; its data remains.

    Args:
        is_ready: asks over a new connection whether the server serves requests.
    """

    def __init__(
        self, command: list[str], address: str, log: Path, is_ready: Callable[[socket.socket], bool] = lambda _: True
    ) -> None:
        self.address, self._is_ready = address, is_ready
        self._command, self._log = command, log
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> Server:
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(self._command, stdout=log, stderr=log, start_new_session=True)
        host, port = self.address.rpartition("://")[2].split(":")
        ends = time.monotonic() + 60
        while time.monotonic() < ends and self._process.poll() is None:
            with suppress(OSError), socket.create_connection((host, int(port)), timeout=1) as connection:
                if self._is_ready(connection):
                    return self
            time.sleep(0.05)
        with suppress(ProcessLookupError):
            self.kill()
        raise AssertionError(f"the server did not start: {self._log.read_text()[-2000:]}")

    def kill(self) -> None:
        if self._process is not None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
            self._process = None


def zookeeper(folder: Path) -> Server:
    if not JAR.exists() or shutil.which("java") is None:
        pytest.skip("no ZooKeeper is installed: apt-get install zookeeper")
    port = free_port()
    config = folder / "zoo.cfg"
    config.write_text(
        f"tickTime=500\ndataDir={folder}\nclientPort={port}\nclientPortAddress=127.0.0.1\nadmin.enableServer=false\n"
    )
    command = ["java", "-Xmx128m", "-cp", str(JAR), "org.apache.zookeeper.server.ZooKeeperServerMain", str(config)]
    return Server(command, f"zk://127.0.0.1:{port}", folder / "log", _zookeeper_serves)


def _zookeeper_serves(connection: socket.socket) -> bool:
    """ZooKeeper opens its port first, and drops clients until it has loaded its data."""
    connection.sendall(b"srvr")
    return connection.recv(64).startswith(b"Zookeeper version")


def etcd(folder: Path, certificate: Path | None = None, key: Path | None = None) -> Server:
    """An etcd server, with TLS if there is a certificate."""
    binary = shutil.which("etcd")
    if binary is None:
        pytest.skip("no etcd is installed: apt-get install etcd-server")
    clients, peers = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    clients = clients.replace("http", "https") if certificate else clients
    options = {
        "data-dir": folder,
        "listen-client-urls": clients,
        "advertise-client-urls": clients,
        "listen-peer-urls": peers,
        "initial-advertise-peer-urls": peers,
        "initial-cluster": f"default={peers}",
        "log-level": "error",
    } | ({"cert-file": certificate, "key-file": key} if certificate else {})
    command = [binary, *(f"--{name}={value}" for name, value in options.items())]
    return Server(command, clients.replace("http", "etcd"), folder / "log")


def redis(folder: Path) -> Server:
    binary = shutil.which("redis-server")
    if binary is None:
        pytest.skip("no Redis is installed: apt-get install redis-server")
    port = free_port()
    options = {"port": port, "bind": "127.0.0.1", "dir": folder, "appendonly": "yes", "save": "", "appendfsync": "no"}
    command = [binary, *(word for name, value in options.items() for word in (f"--{name}", str(value)))]
    return Server(command, f"redis://127.0.0.1:{port}", folder / "log")


@contextmanager
def running_etcd(folder: Path, certificate: Path, key: Path) -> Iterator[str]:
    """Run etcd with TLS, and yield its address."""
    folder.mkdir(mode=0o700)
    server = etcd(folder, certificate, key).start()
    try:
        yield server.address
    finally:
        server.kill()


@contextmanager
def ftp_server(folder: Path, password: str) -> Iterator[str]:
    """Serve a folder to the user ``me``, and yield host and port."""
    if find_spec("pyftpdlib") is None:
        pytest.skip("no FTP server is installed: pip install pyftpdlib")
    port = free_port()
    options = ["-i", "127.0.0.1", "-p", str(port), "-w", "-d", str(folder), "-u", "me", "-P", password]
    server = Server([sys.executable, "-m", "pyftpdlib", *options], f"127.0.0.1:{port}", folder / "log").start()
    try:
        yield server.address
    finally:
        server.kill()


@contextmanager
def s3_server(folder: Path, bucket: str) -> Iterator[None]:
    """Run moto with an empty bucket, and direct all S3 clients of this process to it for good.

    Only for a process in a network namespace of its own (:mod:`support.network_namespaces`).
    """
    port = free_port()
    command = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)]
    server = Server(command, f"http://127.0.0.1:{port}", folder / "log")
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        del os.environ[name]
    os.environ.update(
        AWS_ENDPOINT_URL=server.address,
        AWS_ACCESS_KEY_ID="test",
        AWS_SECRET_ACCESS_KEY="test",
        AWS_DEFAULT_REGION="us-east-1",
        AWS_EC2_METADATA_DISABLED="true",
        AWS_CONFIG_FILE=os.devnull,
        AWS_SHARED_CREDENTIALS_FILE=os.devnull,
    )
    server.start()
    try:
        urllib.request.urlopen(urllib.request.Request(f"{server.address}/{bucket}", method="PUT")).close()
        yield
    finally:
        server.kill()


@contextmanager
def seaweedfs(folder: Path, bucket: str) -> Iterator[dict[str, str]]:
    """Run a real S3 server with an empty bucket, and yield the variables of its clients.

    Only in a network namespace of its own (:mod:`support.network_namespaces`).
    """
    if (binary := shutil.which("weed")) is None:
        pytest.skip("no SeaweedFS is installed: put weed on PATH, from conda-forge's package seaweedfs")
    folder.mkdir()
    keys = {"accessKey": "test", "secretKey": "the-key-of-the-test-bucket"}
    user = {"name": "test", "credentials": [keys], "actions": ["Admin", "Read", "List", "Write"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [user]}))
    options = [f"-dir={folder}", "-ip=127.0.0.1", "-master.volumeSizeLimitMB=256", "-volume.max=32"]
    command = [binary, "server", *options, "-s3", f"-s3.config={folder}/s3.json"]
    server = Server(command, "http://127.0.0.1:8333", folder / "log").start()
    variables = {
        "AWS_ENDPOINT_URL": server.address,
        "AWS_ACCESS_KEY_ID": keys["accessKey"],
        "AWS_SECRET_ACCESS_KEY": keys["secretKey"],
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    }
    try:
        create = f"import s3fs; s3fs.S3FileSystem().mkdir({bucket!r})"
        subprocess.run([sys.executable, "-c", create], env=variables, check=True)
        yield variables
    finally:
        server.kill()


SERVERS: dict[str, Callable[[Path], Server]] = {"zk": zookeeper, "etcd": etcd}
