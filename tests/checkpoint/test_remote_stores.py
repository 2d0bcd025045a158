"""Checkpoints on servers of this machine: FTP, and S3 as moto imitates it."""

from __future__ import annotations

import ftplib
import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar

import fsspec
import pytest
import torch
from places import LATER, RUN, ObjectStore, opened, part_of, write_all
from support.network_namespaces import run_in_own_network
from support.stores import ftp_server, s3_server

from stretto.checkpoint import Keep
from stretto.checkpoint.manifest import create_part
from stretto.checkpoint.naming import CheckpointName
from stretto.checkpoint.retries import StoreFailure
from stretto.checkpoint.state_tree import checksum, flatten


@pytest.fixture
def ftp(tmp_path: Path) -> Iterator[str]:
    with ftp_server(tmp_path, "secret") as host:
        yield f"ftp://me:secret@{host}/deep/run"


@pytest.mark.network
def test_agents_write_prune_and_read_checkpoints_on_an_ftp_server(ftp: str) -> None:
    storages = [opened(ftp, keep=Keep(last=1)) for _ in range(3)]
    storages[0].check_writable(0)
    large = flatten({"w": torch.arange(1_500_000.0), "b": torch.ones(3)})  # (more than one block of fsspec)
    for step in (1, 2):
        parts = [create_part(step, part, 3, shared=large, own=flatten({"x": torch.ones(2)})) for part in range(3)]
        writers = [threading.Thread(target=s.write, args=(p,)) for s, p in zip(storages, parts, strict=True)]
        for writer in writers:
            writer.start()
        for writer in writers:
            writer.join()
    assert storages[0].prune() == [CheckpointName(RUN, 1, 3)]
    newest = storages[1].latest()
    assert newest is not None and [newest.name] == storages[1].names()
    assert checksum(*storages[1].shared(newest)) == checksum(*large)


@pytest.mark.network
def test_a_connection_that_the_server_has_closed_is_made_again(ftp: str) -> None:
    storage = opened(ftp)
    storage.file_system.fs.ftp.sock.shutdown(socket.SHUT_RDWR)  # type: ignore[attr-defined]
    write_all(storage, 1, 1)
    assert storage.at_step(1).step == 1


AT_EXIT = """
import atexit, fsspec.asyn
from stretto.checkpoint import CheckpointStorage

class Store(fsspec.asyn.AsyncFileSystem):
    async def _ls(self, path, **options):
        await self.loop.getaddrinfo("127.0.0.1", 0)  # (as aiohttp does for each new connection)
        return []

fsspec.register_implementation("store", Store)
storage = CheckpointStorage("store://run")
atexit.register(lambda: print(storage.names()))
"""


@pytest.mark.proof
@pytest.mark.slow
def test_an_object_store_can_be_reached_while_the_process_ends() -> None:
    ended = subprocess.run([sys.executable, "-c", AT_EXIT], capture_output=True, text=True, check=True)
    assert (ended.stdout, ended.stderr) == ("[]\n", "")


class Bucket(ObjectStore):
    """Answers the two calls about multipart uploads as s3fs does."""

    protocol = "bucket"
    root_marker = ""
    uploads: ClassVar[list[str]] = []

    @classmethod
    def _strip_protocol(cls, path: str) -> str:
        return path.removeprefix("bucket://").strip("/")

    def call_s3(self, method: str, **arguments: str) -> Any:
        assert arguments["Bucket"] == "b"
        if method == "abort_multipart_upload":
            return self.uploads.remove(arguments["Key"])
        return {"Uploads": [{"Key": key, "UploadId": "1"} for key in self.uploads]}


def test_uploads_of_killed_agents_are_aborted_once_a_newer_checkpoint_is_complete() -> None:
    fsspec.register_implementation("bucket", Bucket, clobber=True)
    storage, other_training = opened("bucket://b/run"), CheckpointName(f"1{LATER}", 1, 1)
    write_all(storage, 2)
    storage.write(part_of(3, 0, 3))
    kept = [f"run/{CheckpointName(RUN, 3, 3)}/part-1.safetensors", f"run/{other_training}/x", "run/video", "run2/x"]
    Bucket.uploads = [f"run/{CheckpointName(RUN, 1, 3)}/part-1.safetensors", *kept]
    storage.prune()
    assert Bucket.uploads == kept


def killed_in_an_upload(place: str, path: str) -> None:
    def chunks() -> Iterator[bytes]:
        yield bytes(60 << 20)  # (more than one block of s3fs)
        os.kill(os.getpid(), signal.SIGKILL)

    writer = multiprocessing.get_context("fork").Process(target=lambda: opened(place).file_system.write(path, chunks()))
    writer.start()
    writer.join()
    assert writer.exitcode == -signal.SIGKILL


@pytest.mark.proof
@pytest.mark.network
def test_s3_keeps_no_upload_of_a_killed_agent_but_those_that_may_still_go_on(tmp_path: Path) -> None:
    if find_spec("moto") is None or find_spec("s3fs") is None:
        pytest.skip("no S3 server or client is installed: pip install 'moto[server]' s3fs")
    old, new = (f"{CheckpointName(RUN, step, 3)}/part-1.safetensors" for step in (1, 3))

    def uploads_before_and_after_pruning() -> list[list[str]]:
        with s3_server(tmp_path, "bucket"):
            for path in (old, new):
                killed_in_an_upload("s3://bucket/run", path)
            storage, found = opened("s3://bucket/run"), []
            for is_pruned in (False, True):
                if is_pruned:
                    write_all(storage, 2)
                    storage.prune()
                uploads = fsspec.filesystem("s3").call_s3("list_multipart_uploads", Bucket="bucket")["Uploads"]
                found.append(sorted(upload["Key"].removeprefix("run/") for upload in uploads))
            assert storage.latest().step == 2
        return found

    assert run_in_own_network(uploads_before_and_after_pruning) == [[old, new], [new]]


@pytest.mark.network
def test_a_listing_that_the_ftp_server_refuses_is_no_empty_folder(ftp: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise ftplib.error_temp("425 Cannot open data connection")

    file_system = opened(ftp).file_system
    file_system.write("full/file", [b"x"])
    file_system.write("empty/file", [b"x"])
    file_system.remove("empty/file")
    assert file_system.list_folder("empty") == file_system.list_folder("missing") == {}
    monkeypatch.setattr(ftplib.FTP, "mlsd", refuse)
    with pytest.raises(StoreFailure, match="has not listed the folder"):
        file_system.list_folder("full")
