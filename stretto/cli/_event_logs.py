"""The event logs of recent runs on this machine, so that a run can be inspected without having asked for a log.

The trained model of ``stretto train`` is beside the log of its run, with the ending ``.safetensors`` (``.zip`` for
a policy), and so is a page with charts of its results, if the workload has one.

They are in ``$XDG_STATE_HOME/stretto/runs`` (by default ``~/.local/state/stretto/runs``). If ``STRETTO_TRACE`` is set,
a run writes its log there instead; if it is set but empty, the run writes none. Its model stays in this folder.
"""

from __future__ import annotations

import hashlib
import os
import re
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import click

from stretto.core.event_log import EventLog
from stretto.errors import DataError
from stretto.launch.environment import read_given_secret
from stretto.launch.state_folder import state_folder

KEPT: Final = 20
"""Number of event logs to keep; older ones are deleted."""
KEPT_MODELS: Final = 5
"""Number of runs whose trained model is kept."""
WEIGHTS: Final = ".safetensors"
POLICY: Final = ".zip"


def folder() -> Path:
    """Returns the folder of the event logs."""
    return state_folder() / "runs"


def begin(name: str) -> dict[str, str]:
    """Creates the event log of a new run and returns the environment variables that its agents need."""
    if "STRETTO_TRACE" in os.environ:
        return {}
    path = _new_log_path(name)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch(0o600)
        for old in _newest_first()[KEPT:]:
            old.unlink(missing_ok=True)
    except OSError as e:
        click.echo(
            f"stretto: this run has no event log, because {path.parent} cannot be written ({e.strerror}); set "
            "STRETTO_TRACE to a writable file to watch the run",
            err=True,
        )
        return {}
    return {"STRETTO_TRACE": str(path)}


def name_host(environ: Mapping[str, str], name: str, labels: range) -> None:
    """Writes to the event log of a run which agents this machine has."""
    if path := environ.get("STRETTO_TRACE") or os.environ.get("STRETTO_TRACE"):
        with EventLog(Path(path), -1) as log:
            log.event("host", host=name, labels=list(labels))


def _new_log_path(name: str) -> Path:
    return folder() / f"{time.strftime('%Y%m%d-%H%M%S')}-{name}-{os.getpid()}.jsonl"


def new_model_path(name: str, environ: Mapping[str, str], suffix: str = WEIGHTS) -> Path:
    """Makes room for the model of a run, and returns where to write it. ``environ``: the result of :func:`begin`."""
    with suppress(OSError):  # (whoever writes the model says that it cannot)
        folder().mkdir(parents=True, exist_ok=True)
        for old in _models()[KEPT_MODELS - 1 :]:
            old.unlink(missing_ok=True)
            page_path(old).unlink(missing_ok=True)
    return Path(environ.get("STRETTO_TRACE") or _new_log_path(name)).with_suffix(suffix)


def page_path(log: Path) -> Path:
    """Returns where the page about this model is, if the workload has one."""
    return log.with_suffix(".html")


def _models() -> list[Path]:
    """Returns the models of runs, newest first, without files that the user has named."""
    return [path for path in _newest_first((WEIGHTS, POLICY)) if re.fullmatch(r"\d{8}-\d{6}-.+-\d+", path.stem)]


def find_model(name: str) -> Path:
    """Returns the trained model of the newest run that has one and whose name contains ``name``.

    Raises:
        DataError: there is none.
    """
    models = _models()
    found = [path for path in models if _workload(path) == name] or [
        path for path in models if name in path.with_suffix(".jsonl").name
    ]
    if found:
        return found[0]
    known = ", ".join(path.stem for path in models) or "none yet"
    raise DataError(
        f"there is no file, no checkpoint and no trained run named {name!r}; trained runs on this machine: {known}; "
        f"the models of the last {KEPT_MODELS} are kept, and others with stretto train --checkpoint PATH"
    )


def has_model(workload: str) -> bool:
    """Returns whether there is a trained model of a workload."""
    return any(_workload(path) == workload for path in _models())


def _workload(log: Path) -> str:
    """Returns the name that :func:`begin` was given."""
    return log.stem.split("-", 2)[-1].rpartition("-")[0]


def has_no_agent(environ: Mapping[str, str]) -> bool:
    """Returns whether no agent has written to the event log that :func:`begin` created."""
    path = environ.get("STRETTO_TRACE")
    return path is not None and Path(path).stat().st_size == 0


def find(name: str | None) -> Path:
    """Returns an event log.

    Args:
        name: the path of the log, or part of a run's name; None means the newest run.

    Raises:
        DataError: there is no such log.
    """
    if name is not None and Path(name).is_file():
        return Path(name)
    found = [path for path in _newest_first() if name is None or name in path.name]
    if found:
        return found[0]
    known = ", ".join(path.stem for path in _newest_first()[:5]) or "none yet"
    problem = "there is no run yet" if name is None else f"there is no file and no run named {name!r}"
    raise DataError(
        f"{problem}; runs on this machine: {known}. Start one with stretto join, run or train; a run on several "
        "hosts appears once it says that it is starting"
    )


def _newest_first(suffixes: tuple[str, ...] = (".jsonl",)) -> list[Path]:
    paths = (path for suffix in suffixes for path in folder().glob(f"*{suffix}"))
    return sorted(paths, key=lambda path: (path.stat().st_mtime, path.name), reverse=True)


def page_token(secret: str = "") -> str:
    """Returns the token of the web page, which follows from this secret or from ``STRETTO_SECRET``; else nothing."""
    secret = secret or read_given_secret(os.environ)
    return secret and hashlib.blake2b(secret.encode(), digest_size=12, person=b"stretto page").hexdigest()
