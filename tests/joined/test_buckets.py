"""Backups through s3fs, in buckets that refuse requests, keep versions, and keep the uploads of lost leaders."""

import fnmatch
import os
import re
import shutil
import subprocess
import sys
import threading
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import fsspec
import pytest
from support.backups import write_backup
from support.launched_scripts import wait_until
from support.network_namespaces import run_in_own_network
from support.stores import seaweedfs

from stretto.checkpoint import CheckpointStorage
from stretto.checkpoint.filesystem import RemoteStore, open_file_system
from stretto.checkpoint.naming import create_run_name
from stretto.checkpoint.retries import StoreFailure
from stretto.joined.backup import presence, upkeep
from stretto.joined.backup.store import BackupStore
from stretto.joined.launch import Launch

pytestmark = [pytest.mark.proof, pytest.mark.network]
URL = "s3://bucket/runs"
LAUNCH = Launch(command=("train",), backup=URL, resumes=("lost", "first"))
PATIENCE = 300


@pytest.fixture(autouse=True)
def warnings(monkeypatch):
    """Also keeps the settings of the user away from the clients."""
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    said = []
    monkeypatch.setattr(upkeep, "logger", SimpleNamespace(warning=said.append))
    return said


@contextmanager
def imitated_s3():
    """Serve a bucket with moto, in a process that has its own network. Yield a client, and a set of quirks to add to.

    ``delete``, ``uploads`` and ``versioning`` refuse these requests as S3 does. ``prefix`` lists uploads as MinIO does.
    """
    from moto.server import create_backend_app
    from werkzeug import Request, Response
    from werkzeug.serving import make_server

    @Request.application
    def answer(request):
        refused = quirks & ({request.method.lower(), *request.args} - {"prefix"})
        if refused and "delete" in request.args:
            keys = re.findall("<Key>.*?</Key>", request.get_data(as_text=True))
            errors = "".join(f"<Error>{key}<Code>AccessDenied</Code></Error>" for key in keys)
            return Response(f"<DeleteResult>{errors}</DeleteResult>")
        if refused:
            return Response("<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>", 403)
        if "prefix" in quirks and {"uploads", "prefix"} <= {*request.args}:
            return Response("<ListMultipartUploadsResult/>")
        return moto

    quirks = set()
    moto = create_backend_app("s3")
    server = make_server("127.0.0.1", 0, answer, threaded=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    os.environ.update(
        AWS_ENDPOINT_URL=f"http://127.0.0.1:{server.port}",
        AWS_ACCESS_KEY_ID="test",
        AWS_SECRET_ACCESS_KEY="test",
        AWS_EC2_METADATA_DISABLED="true",
        AWS_CONFIG_FILE=os.devnull,
        AWS_SHARED_CREDENTIALS_FILE=os.devnull,
    )
    try:
        (client := fsspec.filesystem("s3", use_listings_cache=False)).mkdir("bucket")
        yield client, quirks
    finally:
        server.shutdown()


def begin_uploads(client, *runs):
    for run in runs:
        place = {"Bucket": "bucket", "Key": f"runs/{run}/files/large"}
        upload = client.call_s3("create_multipart_upload", **place)["UploadId"]
        client.call_s3("upload_part", UploadId=upload, PartNumber=1, Body=b"part", **place)


def list_uploading_runs(client):
    return sorted(upload["Key"].split("/")[1] for upload in client.list_multipart_uploads("bucket"))


def lead(*steps):
    """Do what the leader of the run ``new`` does."""
    store = BackupStore.in_bucket(URL, "new")
    care = upkeep.BucketUpkeep(LAUNCH, "new")
    store.probe()
    for step in steps:
        write_backup(store, "new", LAUNCH, step)
        store.prune()
        care.after_backup()
    assert store.find().global_step == steps[-1]
    return care


def test_a_refused_deletion_is_an_error_that_stops_neither_backups_nor_checkpoints(warnings):
    def check():
        with imitated_s3() as (_, quirks):
            quirks.add("delete")
            (system := open_file_system(URL)).write("folder/file", [b"x"])
            for path in ("folder/file", "folder"):
                with pytest.raises(StoreFailure, match=f"cannot remove {URL}/{path}: Access Denied"):
                    system.remove(path)
            CheckpointStorage(URL, run=create_run_name(0.0, 0)).check_writable(0)
            lead(1, 2, 3)
        return warnings

    (warning,) = run_in_own_network(check)
    assert f"cannot delete files in {URL}/new" in warning


def test_a_heartbeat_that_is_renewed_after_each_listing_shows_a_living_run():
    def check():
        with imitated_s3(), pytest.MonkeyPatch.context() as patch:
            writer = presence.connect(URL)
            list_folder = RemoteStore.list_folder

            def list_and_renew(*args):
                names = list_folder(*args)
                presence.write_heartbeat(writer, "run", "0")
                return names

            presence.write_heartbeat(writer, "run", "0")
            patch.setattr(RemoteStore, "list_folder", list_and_renew)
            assert presence.is_alive(URL, "run", lambda: None)

    run_in_own_network(check)


def test_a_key_that_may_only_use_objects_hears_what_the_bucket_keeps(warnings):
    def check():
        with imitated_s3() as (client, quirks):
            quirks.add("versioning")
            lead(1)
            assert not warnings
            quirks.clear()
            BackupStore.in_bucket(URL, "new").clear()
            client.make_bucket_versioned("bucket")
            quirks.update(("versioning", "uploads"))
            lead(2, 3).close(is_finished=True)
        return warnings

    uploads, versions = run_in_own_network(check)
    assert "s3:AbortMultipartUpload" in uploads and "has versioning" in versions


def test_uploads_are_aborted_in_a_store_that_does_not_find_them_by_a_prefix():
    def check():
        with imitated_s3() as (client, quirks):
            quirks.add("prefix")
            begin_uploads(client, "lost", "new", "newer")
            lead(1)
            return list_uploading_runs(client)

    assert run_in_own_network(check) == ["newer"]


@pytest.mark.skipif(shutil.which("weed") is None, reason="put weed on PATH, from conda-forge's package seaweedfs")
def test_a_real_server_keeps_nothing_of_lost_leaders_and_its_versioning_is_named(tmp_path, warnings):
    def check():
        with seaweedfs(tmp_path / "store", "bucket") as variables:
            os.environ.update(variables)
            client = fsspec.filesystem("s3", use_listings_cache=False)
            begin_uploads(client, "lost", "new", "newer")
            client.pipe("bucket/runs/lost/files/piece", b"x")
            write_backup(first := BackupStore.in_bucket(URL, "first"), "first", LAUNCH, 1)
            care = lead(1, 2)
            assert first.find() and not client.exists("bucket/runs/lost/files/piece")
            assert list_uploading_runs(client) == ["newer"] and len(client.find("bucket/runs/new")) == 4
            begin_uploads(client, "new")
            care.close(is_finished=False)
            assert list_uploading_runs(client) == ["new", "newer"]
            care.close(is_finished=True)
            assert list_uploading_runs(client) == ["newer"] and upkeep.has_finished(URL, "new")
            BackupStore.in_bucket(URL, "new").clear()
            assert client.find("bucket/runs/new") == ["bucket/runs/new/finished"] and not warnings
            client.make_bucket_versioned("bucket")
            lead(3, 4)
        return warnings

    (warning,) = run_in_own_network(check)
    assert "has versioning" in warning


LOOP = """
import os, time, torch
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters())
for x in torch.utils.data.DataLoader(torch.randn(2400, 4), 4):
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0 if os.path.exists("../hurry") else 0.3)
"""


@pytest.mark.parametrize("may_delete", [True, False])
def test_a_run_deletes_its_old_backups_or_says_that_it_cannot(tmp_path, may_delete):
    (log := tmp_path / "log").touch()
    (tmp_path / "train.py").write_text(LOOP)
    started = []

    def start(name, *options):
        (home := tmp_path / name).mkdir()
        command = [sys.executable, "-m", "stretto", "join", *options, "--", sys.executable, "../train.py"]
        environ = os.environ | {"XDG_STATE_HOME": str(home)}
        with log.open("a") as file:
            started.append(subprocess.Popen(command, cwd=home, env=environ, stdout=file, stderr=file))

    def train():
        with imitated_s3() as (client, quirks):
            quirks.update(() if may_delete else ("delete",))
            try:
                start("a", "--machines=2", "--strategy=allreduce", f"--backup={URL}")
                wait_until(lambda: "stretto://" in log.read_text(), PATIENCE)
                start("b", re.findall(r"stretto://\S+", log.read_text())[0])
                # glob() would raise if the run deletes its probe between two requests.
                wait_until(lambda: fnmatch.filter(client.find("bucket"), "bucket/runs/*/[4-9]-*.json"), PATIENCE)
                (tmp_path / "hurry").touch()
                assert [process.wait(PATIENCE) for process in started] == [0, 0], log.read_text()
            finally:
                for process in started:
                    process.terminate()
                    process.wait()
            return [Path(key).name for key in client.find("bucket")]

    names = run_in_own_network(train)
    assert (sum(name.endswith(".json") for name in names) <= 3) == may_delete
    assert ("cannot delete" in log.read_text()) != may_delete
    assert "finished" in names
