"""Hosts whose disks are folders, and whose processes are threads. All that concerns results is real.

There is no ssh, no supervisor and no training. A script overwrites ``out/model`` when it starts and when it finishes.
"""

import itertools
import shutil
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from stretto.cli import main
from stretto.joined.hosts import invited  # noqa: F401  (imported later, it would keep a patched name)
from stretto.joined.launcher import launch_of
from stretto.joined.machine.result import MachineResult
from stretto.joined.protocol.status import Status
from stretto.joined.result import remote
from stretto.launch.hosts.run import Outcome
from stretto.launch.hosts.run_folder import RunFolder, remove_old_runs
from stretto.launch.hosts.ssh import HostError

WEIGHTS = Path(__file__).with_name("format-1.safetensors")


class World:
    """A laptop and the hosts a, b and c. The runs are named run-00, run-01, and so on.

    Attributes:
        down: the hosts that do not answer.
        runs: as the hosts know them.
        seen: for each run, the models that its scripts found when they last started.
    """

    def __init__(self, root, monkeypatch, capfd):
        self.root, self.down, self.runs, self.seen = root, set(), {}, {}
        self._capfd, self._local, self._active = capfd, threading.local(), None
        for name in ("laptop", *"abc"):
            self.out(name).parent.mkdir(parents=True)
        monkeypatch.chdir(self.out().parent)
        numbers = itertools.count()
        for name, value in {
            "launch.hosts.run_folder.state_folder": self._state_folder,
            "joined.result.records.state_folder": self._state_folder,
            "joined.result.places.state_folder": self._state_folder,
            "joined.result.calls.Hosts._connect": lambda hosts, index, _: self._connect(hosts.run.hosts[index].name),
            "joined.result.preparing.Copier": self._make_copier,
            "joined.machine.result.FileService": lambda *_: SimpleNamespace(),
            "joined.hosts.on_hosts._ask_hosts": lambda run, _: self._learn(run),
            "launch.hosts.launcher.new_name": lambda _: f"run-{next(numbers):02}",
            "launch.hosts.launcher.check_hosts": lambda hosts, *_, **__: (tuple(hosts), frozenset(), {}),
            "launch.hosts.launcher.start_detached": lambda run, _, is_new: self._start(run),
            "cli._runs_on_hosts.follow": self._follow,
        }.items():
            monkeypatch.setattr(f"stretto.{name}", value)
        monkeypatch.setattr(RunFolder, "is_running", property(lambda folder: folder.name == self._active))
        monkeypatch.setattr("os.fsync", lambda _: None)

    def out(self, name="laptop"):
        return self.root / name / "work/out"

    def model(self, name="laptop"):
        return (self.out(name) / "model").read_text() if (self.out(name) / "model").exists() else None

    def type(self, line):
        with pytest.raises(SystemExit) as ending:
            main(line.split())
        said = "".join(self._capfd.readouterr())
        return SimpleNamespace(code=ending.value.code, said=said)

    def join(self, options="", command="sh", hosts="ab"):
        folders = " ".join(f"--folder={name}={self.out(name).parent}" for name in hosts)
        return self.type(f"join --hosts={','.join(hosts)} {folders} --output=out {options} -- {command}")

    @property
    def is_training(self):
        return self._active is not None

    def stop(self):
        self._learn(self._end(Outcome(kind="stopped", exit_code=143, wall=0)))

    def finish(self, saving="abc"):
        """End the training, unknown to the laptop. ``saving``: the hosts whose scripts save the model."""
        run = self.runs[self._active]
        present = self._present(run)
        holders = [Status(label=index, machine=index, state="finished") for index in present]
        barrier, values = threading.Barrier(len(present), timeout=30), {}

        def deliver(index):
            def gather(data):
                values[index] = data
                barrier.wait()
                found = dict(sorted(values.items()))
                barrier.wait()
                return found

            with self._on(present[index]):
                if present[index] in saving:
                    (self.out(present[index]) / "model").write_text(f"the final model of {run.name}")
                shutil.copy(WEIGHTS, RunFolder(run.name, index).final_weights)
                self._machine(run, index, gather).deliver(holders, index, 40, str)

        with ThreadPoolExecutor(len(present)) as pool:
            list(pool.map(deliver, present))
        self._end(Outcome(kind="finished", exit_code=0, wall=0, first_host=min(present)))

    def _make_copier(self, *_, wanted):
        def copy_to(host):
            for path in filter(wanted, filter(Path.is_file, Path().rglob("*"))):
                (host.folder / path).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(path, host.folder / path)

        return SimpleNamespace(copy_to=copy_to)

    def _machine(self, run, index, gather=None):
        launch = replace(launch_of(run), output=str(self.out(run.hosts[index].name)))
        host, group = (
            SimpleNamespace(script=SimpleNamespace(released_at=0)),
            SimpleNamespace(label=index, gather=gather),
        )
        return MachineResult(launch, host, group, RunFolder(run.name, index), print)

    def _present(self, run):
        return {index: host.name for index, host in enumerate(run.hosts) if host.name not in self.down}

    def _start(self, run):
        if run.name in self.runs:
            return
        self.runs[run.name], self.seen[run.name], self._active = run, set(), run.name
        self._learn(run)
        for index, name in self._present(run).items():
            with self._on(name):
                remove_old_runs(but=run.job.resumes)
                RunFolder(run.name, index).save(run)
                assert self._machine(run, index).is_ready(index, None, None)
            self.seen[run.name].add(self.model(name))
            self.out(name).mkdir(exist_ok=True)
            (self.out(name) / "model").write_text(f"part of {run.name}")

    def _end(self, outcome):
        run = self.runs[self._active] = replace(self.runs[self._active], outcome=outcome)
        self._active = None
        return run

    def _follow(self, run, *_, **__):
        self._start(run)
        if run.name == self._active:
            self.finish()
        return self._learn(run).outcome.exit_code

    def _learn(self, run):
        RunFolder(run.name, None).save(self.runs[run.name])
        return self.runs[run.name]

    def _state_folder(self):
        return self.root / getattr(self._local, "name", "laptop") / "state"

    @contextmanager
    def _on(self, name):
        self._local.name = name
        yield
        del self._local.name

    @contextmanager
    def _connect(self, name):
        def serve():
            with self._on(name), suppress(ConnectionError), theirs, theirs.makefile("rwb") as stream:
                remote.serve(stream, stream)

        if name in self.down:
            raise HostError(name, "no route to host")
        own, theirs = socket.socketpair()
        with ThreadPoolExecutor(1) as pool, own, own.makefile("rwb") as stream:
            served = pool.submit(serve)
            yield stream, stream
        served.result()
