"""Provides the pinned programs in the folder that ``STRETTO_TEST_PROGRAMS`` names. What is missing is an error."""

import fcntl
import os
import shutil
import subprocess
import sys
from importlib.metadata import distributions
from pathlib import Path

from programs import Source

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
FOLDER = Path(os.environ.get("STRETTO_TEST_PROGRAMS", ROOT / "build/programs")).resolve()
FROM_CONDA = ("python=3.11", "pytorch=2.13.0=cpu*", "torchvision=0.28.0=cpu*", "uv")
"""PyPI has only builds for CUDA, of several GB."""
AUDIO = "torchaudio=2.10.0=cpu_py311*"
"""LLaMA-Factory imports it, and does not use it here. There is no build for this PyTorch on the CPU."""


class Missing(Exception):
    """The user has to provide something."""


def install(name):
    """Return the folder of an environment, after installing it if its requirements have changed."""
    prefix, requirements = FOLDER / "envs" / name, HERE / f"requirements/{name}.txt"
    stamp = prefix / "installed.txt"
    with requirements.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # tests run side by side
        if not stamp.exists() or stamp.read_text() != file.read():
            if not (conda := shutil.which("micromamba") or shutil.which("conda")):
                raise Missing("the programs are installed with micromamba or conda: put one of them on PATH")
            print(f"installing {prefix}", file=sys.stderr)
            where = ["-qy", "-p", prefix, "--override-channels", "-c", "conda-forge"]
            subprocess.run([conda, "create", *where, *FROM_CONDA], check=True)
            if name == "llama-factory":
                subprocess.run([conda, "install", *where, "--no-deps", AUDIO], check=True)
            pip = [prefix / "bin/uv", "pip", "install", "-q", "-p", prefix, "--no-deps", "-r", requirements]
            subprocess.run(pip, check=True)
            shutil.copy(requirements, stamp)
    return prefix


def read_clone(source, *arguments):
    clone = FOLDER / "sources" / Path(source.repository).name
    git = subprocess.run(["git", "-C", clone, *arguments], capture_output=True, check=False)
    if git.returncode:
        raise Missing(f"{clone} must be a clone of GitHub's {source.repository} that has commit {source.commit[:7]}")
    return git.stdout


def copy_source(source, folder):
    for path in source.files.split():
        for file in read_clone(source, "ls-tree", "-r", "--name-only", source.commit, path).decode().splitlines():
            copy = folder / Path(file).relative_to(Path(path).parent)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(read_clone(source, "show", f"{source.commit}:{file}"))


def version(program):
    if isinstance(program.origin, Source):
        return program.origin.commit[:7]
    packages = install(program.environment) / "lib/python3.11/site-packages"
    return next(iter(distributions(name=program.origin, path=[str(packages)]))).version
