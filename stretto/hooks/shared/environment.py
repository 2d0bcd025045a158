"""Describes the environment variables that may tell two trainings apart, without their values."""

from __future__ import annotations

import hashlib
import os
import re
import socket
from collections.abc import Mapping
from typing import Any, Final

from .saved_files import sample_digest

_OF_PLATFORM: Final = re.compile(
    r"(SLURM|SBATCH|PBS|LSB|LSF|SGE|FLUX|OMPI|PMIX?|I_MPI|KUBERNETES|ECS|AWS|AZURE|GOOGLE|COLAB|RUNPOD|VAST|GITHUB|CI"
    r"|SSH|XDG|DBUS|SYSTEMD|JOURNAL|TMUX|LC|LD|CONDA|PYTHON\w*|STRETTO|CUDA|NVIDIA|HIP|ROCR|NCCL|GLOO|OMP|MKL|KMP"
    r"|OPENBLAS|TORCH\w*|PYTORCH|TRITON|MASTER)(_\w*)?|_\w*|(COLOR)?TERM(_\w*)?"
    r"|HOME|USER|LOGNAME|SHELL|SHLVL|(OLD)?PWD|PATH|VIRTUAL_ENV|LANG(UAGE)?|TZ|COLUMNS|LINES|DISPLAY|STY|(NO|FORCE)_COLOR"
)
_OF_JOB: Final = re.compile(
    r"(^|_)(JOB(ID)?|(RUN|REQUEST|SESSION|INVOCATION|INSTANCE|CONTAINER|ALLOC)_?ID|UUID|PID|ATTEMPTS?|RESTARTS?|RETRY"
    r"|HOST(NAME)?|NODE(NAME|LIST)?|POD|ADDR(ESS)?|IP|PORT|PROXY|SOCK(ET)?|TMP(DIR)?|TEMP_?DIR|SCRATCH|CACHE|THREADS)(_|$)"
    r"|^TEMP$"
)
_SECRET: Final = re.compile(r"(^|_)(TOKEN|AUTH|(API|ACCESS|PRIVATE)_?KEY)(_|$)|SECRET|PASS(WORD|WD|PHRASE)|CREDENTIAL")
_OF_SWEEP: Final = re.compile(r"ARRAY_(TASK_ID|INDEX)$|ARRAYID$|JOB_?INDEX$|COMPLETION_INDEX$|^SGE_TASK_ID$")
"""A scheduler numbers the trainings of a sweep with these."""
_MARKS_JOB: Final = re.compile(r"((JOB|RUN)_?ID|TMPDIR|HOSTNAME)$")
_LEAST_LENGTH: Final = 4
"""A shorter job number or host name may be a part of any text."""


def counts(name: str) -> bool:
    """Return whether a variable may choose the training. Those of a job, of a machine, and secrets do not.

    >>> [counts(name) for name in ("FOLD", "MAX_TOKENS", "SLURM_ARRAY_TASK_ID", "SLURM_JOB_ID", "HF_TOKEN", "TMPDIR")]
    [True, True, True, False, False, False]
    """
    name = name.upper()
    return bool(_OF_SWEEP.search(name)) or not (
        _OF_PLATFORM.fullmatch(name) or _OF_JOB.search(name) or _SECRET.search(name)
    )


def describe_variables(environ: Mapping[str, str], seed: int) -> dict[str, str]:
    """Return a digest of each variable that counts. ``seed`` is that of the run."""
    of_job = match_job(environ)
    names = (name for name in environ if counts(name) and name.isprintable())
    return {name: short_digest(of_job.sub("*", environ[name]), seed) for name in names}


def short_digest(text: str, seed: int) -> str:
    """Return 16 bits, which are too few to reveal a secret that has an ordinary name."""
    return hashlib.sha256(ascii((seed, text)).encode()).hexdigest()[:4]


def match_job(environ: Mapping[str, str]) -> re.Pattern[str]:
    """Return a pattern for the number, the host name and the temporary folder of a job, in a value or in a path."""
    found = {socket.gethostname(), *(value for name, value in environ.items() if _MARKS_JOB.search(name))}
    marks = sorted((mark for mark in found if len(mark) >= _LEAST_LENGTH), key=len, reverse=True)
    return re.compile("|".join([*map(re.escape, marks), "\0"]))


def find_changed(first: Mapping[str, str], now: Mapping[str, str]) -> set[str]:
    """Return the names whose digests differ, or that only one side has."""
    return {name for name, _ in first.items() ^ now.items()}


def find_changed_here(used: Mapping[str, Any], seed: int) -> str:
    """Return the first of these ``variables`` and ``files`` that has another digest now; empty if there is none."""
    now = describe_variables(os.environ, seed)
    variables = (name for name, digest in used.get("variables", {}).items() if now.get(name) != digest)
    present = ((name, digest) for name, digest in used.get("files", {}).items() if os.path.isfile(name))
    files = (ascii(name) for name, digest in present if short_digest(sample_digest(name), seed) != digest)
    return next(variables, "") or next(files, "")
