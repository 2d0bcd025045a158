"""Test the wheel with the lowest and the newest supported Python, PyTorch and dependencies: ``make versions``.

Each trial is created anew, and is deleted if it passes. Other versions of Python and PyTorch come from conda-forge,
whose CPU builds are small.
The lowest versions are the bounds in pyproject.toml. docs/versions.md lists what was tested.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from install import find_pip, read_settings, uv_environ

ROOT = Path(__file__).resolve().parents[1]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
EXTRAS: dict[str, list[str]] = PYPROJECT["project"]["optional-dependencies"]
TEST_TOOLS = ("hypothesis", "pyftpdlib", "pytest", "pytest-timeout", "pytest-xdist")
BESIDE_THE_WHEEL = (
    ".ci", ".github", "CHANGELOG.md", "Makefile", "README.md", "README.zh.md", "SECURITY.md", "benchmarks",
    "constraints.txt", "docs", "examples", "mkdocs.yml", "pyproject.toml", "tests",
)  # fmt: skip
"""What the tests read. They run in a copy without the package, so that they import the installed wheel."""

QUICK_TESTS = ("-m", "not proof and not slow and not network")
TESTS_OF_PYTORCH = (
    "tests/core/test_torch_internals.py",
    "tests/integrations/test_ddp_hook.py",
    "tests/integrations/test_torch_backend.py",
    "tests/parallel/test_loss_scaling.py",
    "tests/parallel/test_parallel.py::test_a_layout_trains_as_one_process_does",
    "tests/rl/test_actors.py",
    "tests/transport/test_encryption.py",
    "tests/transport/test_handshake.py",
)
"""Slower tests of what depends most on the versions of PyTorch, Python and cryptography."""
PROOF_OF_PIPELINES = "tests/parallel/test_parallel.py::test_batches_may_have_any_size[pipeline=2]"
_AS_ONE_PROCESS = "test_two_agents_train_what_one_process_trains"
TESTS_OF_EXTRAS = {
    "accelerate": f"tests/integrations/test_accelerate.py::{_AS_ONE_PROCESS}",
    "grpc": "tests/transport/test_grpc.py",
    "images": "tests/workloads/test_text_and_images.py",
    "kafka": "tests/data/test_message_servers.py",
    "lightning": f"tests/integrations/test_lightning.py::{_AS_ONE_PROCESS}",
    "parquet": "tests/workloads/test_files.py",
    "privacy": "tests/federated/test_aggregation.py tests/federated/test_secure_sum.py",
    "redis": "tests/data/test_message_servers.py",
    "rl": "tests/rl/test_worlds.py "
    "tests/rl/test_sb3_training.py::test_two_agents_train_what_one_process_with_all_environments_trains",
    "transformers": f"tests/integrations/test_transformers.py::{_AS_ONE_PROCESS}",
    "xlsx": "tests/workloads/test_files.py",
    "zookeeper": "tests/membership/test_stores.py::test_a_watch_calls_back_after_each_change",
}
PROOFS_OF_EXTRAS = {
    "mpi": "tests/launch/test_launchers.py::test_mpirun",
    "ray": "tests/federated/test_simulation_on_ray.py",
}
WITHOUT_NETWORK = ("unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")
"""Runs a command with nothing but loopback, because Ray connects to other hosts by itself."""


@dataclass(frozen=True)
class Environment:
    """The versions of one environment.

    Attributes:
        conda: what conda-forge installs.
        lowest: whether the other packages have their lower bounds, or else their newest versions.
        extras: whether the optional packages are tested, too.
        torch: a release that conda-forge lacks. Its build for CUDA takes several gigabytes.
    """

    conda: tuple[str, ...]
    lowest: bool = False
    extras: bool = False
    torch: str = ""


def lowest(requirement: str) -> str:
    return requirement.replace(">=", "==")


def name_of(requirement: str) -> str:
    return re.split("[<=>]", requirement)[0]


TORCH, *DEPENDENCIES = PYPROJECT["project"]["dependencies"]
ENVIRONMENTS = {
    "lowest": Environment(("python=3.14", f"py{lowest(TORCH)}=cpu*"), lowest=True, extras=True),
    "newest": Environment(("python=3.15",), torch="torch"),
}
OLDEST_FOR_SCRIPTS = ("python=3.10", "pytorch=2.4.1=cpu*")
OLDER_FRAMEWORKS = {
    "transformers-4.47": ("transformers==4.47.0", "accelerate==1.0.1"),
    "transformers-4.51": ("transformers==4.51.3", "accelerate==1.6.0"),
    "transformers-4.57": ("transformers==4.57.6", "accelerate==1.12.0"),
    "lightning-1.9": ("pytorch-lightning==1.9.5", "setuptools<80"),
    "lightning-2.0": ("pytorch-lightning==2.0.9", "setuptools<80"),
    "lightning-2.1": ("pytorch-lightning==2.1.4", "setuptools<80"),
}
"""What scripts under ``stretto join`` may have. These releases of Lightning import ``pkg_resources``."""
TESTS_OF_ADAPTERS = "tests/joined/test_older_frameworks.py"
NEWEST_FRAMEWORKS = (
    "transformers",
    "trl",
    "accelerate",
    "lightning",
    "pytorch-lightning",
    "peft",
    "datasets",
    "optuna",
)
TESTS_OF_NEWEST_FRAMEWORKS = (
    TESTS_OF_ADAPTERS,
    "tests/joined/test_callback_history.py",
    "tests/joined/test_divided_work.py",
    "tests/joined/test_generated_trainings.py",
    "tests/joined/test_one_history.py",
    "tests/joined/test_restarted_history.py",
)
"""They compare joined trainings with the script alone, so they also fail if an adapter steps aside."""
NAMES = (*ENVIRONMENTS, "mixed", *OLDER_FRAMEWORKS, "newest-frameworks")
CONDA_FORGE = ("--override-channels", "-c", "conda-forge")


class Failed(Exception):
    """A step has failed, and its output has been shown."""


def run(title: str, command: Sequence[str | Path], folder: Path, environ: Mapping[str, str]) -> str:
    """Run one step and return its output. Show the output only if the step fails."""
    print(f"   {title} ... ", end="", flush=True)
    start = time.monotonic()
    done = subprocess.run(
        command, cwd=folder, env=environ, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )
    print("FAILED" if done.returncode else "ok", f"({time.monotonic() - start:.0f} s)", flush=True)
    if done.returncode:
        print(done.stdout)
        raise Failed(title)
    return done.stdout


class Trial:
    """One environment in a folder, and the steps that test it."""

    def __init__(self, environment: Environment, folder: Path, uv: str, environ: Mapping[str, str]) -> None:
        self._environment, self._folder, self._uv = environment, folder, uv
        self._prefix, self._copy = folder / "prefix", folder / "copy"
        self._python = self._prefix / "bin" / "python"
        self._environ = {name: value for name, value in environ.items() if not name.startswith(("PYTHON", "VIRTUAL"))}
        self._environ |= {"PATH": f"{self._prefix / 'bin'}:{environ['PATH']}", "XDG_STATE_HOME": str(folder)}
        self._failures: list[str] = []

    def run(self, conda: str, wheel: Path) -> None:
        self._copy_tests()
        create = conda, "create", "-y", "-p", self._prefix, *CONDA_FORGE
        self._step("conda-forge", *create, *self._environment.conda)
        if self._environment.torch:
            self._step("PyTorch", self._uv, "pip", "install", "--python", self._python, self._environment.torch)
        self._install([*DEPENDENCIES, *EXTRAS["grpc"], *EXTRAS["zookeeper"]], wheel, *TEST_TOOLS)
        self._step("demo", "stretto", "demo")
        self._step("rejoin", "stretto", "run", "--agents", "2", "--restarts", "1", ROOT / ".ci" / "rejoin.py")
        self._test("quick tests", *QUICK_TESTS)
        self._test("slower tests of the hooks", "-m", "slow and not proof and not network", "tests/hooks")
        self._test("backend, parallelism, actors, TLS", *TESTS_OF_PYTORCH)
        self._test("a pipeline", "-m", "proof", PROOF_OF_PIPELINES)
        if self._environment.extras:
            self._test_extras()
        self._finish()

    def _finish(self) -> None:
        if self._failures:
            raise Failed("; ".join(self._failures))
        shutil.rmtree(self._folder)

    def _test_extras(self) -> None:
        """Do this last: some optional packages need more than the lowest versions of Stretto's dependencies."""
        self._install(sorted({one for extra in TESTS_OF_EXTRAS | PROOFS_OF_EXTRAS for one in EXTRAS[extra]}), "peft")
        tests = sorted({one for names in TESTS_OF_EXTRAS.values() for one in names.split()})
        self._test("optional packages", "tests/integrations/test_framework_releases.py", *tests, complete=True)
        self._test("MPI and Ray", "-m", "proof", *PROOFS_OF_EXTRAS.values(), wrapper=WITHOUT_NETWORK, complete=True)

    def _step(self, title: str, *command: str | Path) -> str:
        return run(title, command, self._copy, self._environ)

    def _copy_tests(self) -> None:
        shutil.rmtree(self._folder, ignore_errors=True)
        self._copy.mkdir(parents=True)
        for name in BESIDE_THE_WHEEL:
            copy = shutil.copytree if (ROOT / name).is_dir() else shutil.copy
            copy(ROOT / name, self._copy / name)

    def _install(self, requirements: Sequence[str], *more: str | Path) -> None:
        """Install packages beside the PyTorch that is there, and print their versions."""
        names = ["torch", *map(name_of, requirements)]
        chosen = map(lowest, requirements) if self._environment.lowest else requirements
        torch = f"torch=={self._versions('torch')[0]}"  # (uv shall fail rather than fetch a build for CUDA)
        self._step("install", self._uv, "pip", "install", "--python", self._python, torch, *chosen, *more)
        print("     ", ", ".join(f"{name} {one}" for name, one in zip(names, self._versions(*names), strict=True)))

    def _versions(self, *names: str) -> list[str]:
        script = "import sys; from importlib.metadata import version; print(*map(version, sys.argv[1:]))"
        return subprocess.check_output([self._python, "-I", "-c", script, *names], text=True).split()

    def _test(self, title: str, *arguments: str, wrapper: Sequence[str] = (), complete: bool = False) -> None:
        """Run tests, and print how many have passed, and why any were skipped. The trial goes on if they fail.

        Args:
            complete: whether all packages are installed that these tests need, so that a missing one is a failure.
        """
        workers = str(len(os.sched_getaffinity(0)) + 1)
        pytest = self._python, "-m", "pytest", "-n", workers, "--dist", "loadgroup"
        try:
            *lines, summary = self._step(title, *wrapper, *pytest, *arguments).splitlines()
        except Failed:
            self._failures.append(title)
            return
        for line in (*(line for line in lines if line.startswith("SKIPPED")), summary):
            print("     ", line)
        if complete and any("could not import" in line for line in lines):
            self._failures.append(f"{title}, since a package cannot be imported")


class FrameworkTrial(Trial):
    """``stretto join`` with other releases of frameworks, in this Python and with the PyTorch of constraints.txt."""

    def __init__(
        self, requirements: Sequence[str], tests: Sequence[str], folder: Path, uv: str, environ: Mapping[str, str]
    ) -> None:
        super().__init__(Environment(conda=()), folder, uv, environ)
        self._requirements = requirements
        self._tests = tests

    def run(self, conda: str, wheel: Path) -> None:
        self._copy_tests()
        self._step("venv", self._uv, "venv", "--python", sys.executable, self._prefix)
        self._step("PyTorch", self._uv, "pip", "install", "--python", self._python, "-c", "constraints.txt", "torch")
        self._install(self._requirements, wheel, *TEST_TOOLS)
        self._test("alone and joined", "-Wignore", *self._tests, complete=True)
        self._finish()


class MixedRun:
    """Stretto as a tool joins a script in the oldest Python and PyTorch with one in the versions of constraints.txt.

    Neither has Stretto, and the second has no NumPy. Their environments are kept for the next time.
    """

    def __init__(self, folder: Path, uv: str, environ: Mapping[str, str]) -> None:
        self._folder, self._uv = folder, uv
        self._environ = {name: value for name, value in environ.items() if not name.startswith(("PYTHON", "VIRTUAL"))}
        self._environ |= {"UV_CONSTRAINT": str(ROOT / "constraints.txt"), "XDG_STATE_HOME": str(folder)}
        self._environ |= {"UV_TOOL_DIR": str(folder / "tools"), "UV_TOOL_BIN_DIR": str(folder / "bin")}

    def run(self, conda: str, wheel: Path) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        old, new, each = (self._folder / f"script-{machine}" for machine in (0, 1, "{machine}"))
        if not (old / "bin" / "python").exists():
            self._step("conda-forge", conda, "create", "-y", "-p", old, *CONDA_FORGE, *OLDEST_FOR_SCRIPTS)
        self._step("venv", self._uv, "venv", "--allow-existing", "--python", sys.executable, new)
        self._step("PyTorch", self._uv, "pip", "install", "--python", new, "torch")
        install = self._uv, "tool", "install", "--python", sys.executable, "--reinstall-package", "stretto"
        stretto, script = self._folder / "bin" / "stretto", ROOT / ".ci" / "mixed.py"
        for title, source in {"git": f"git+{ROOT.as_uri()}", "the wheel": str(wheel)}.items():
            self._step(f"tool from {title}", *install, source)
            self._step("its help", stretto, "join", "--help")
        with tempfile.TemporaryDirectory() as results:
            command = each / "bin" / "python", script, results, "{machine}"
            self._step("join", stretto, "join", "--local=2", "--share=1,1", "--restarts=0", "--", *command)
            print(self._step("one model", sys.executable, script, results), end="")

    def _step(self, title: str, *command: str | Path) -> str:
        with tempfile.TemporaryDirectory() as outside:
            return run(title, command, Path(outside), self._environ)


def make_trial(name: str, folder: Path, uv: str, environ: Mapping[str, str]) -> tuple[Trial | MixedRun, Sequence[str]]:
    """Return a trial, and the versions that it is about."""
    if name in ENVIRONMENTS:
        return Trial(ENVIRONMENTS[name], folder, uv, environ), ENVIRONMENTS[name].conda
    if name in OLDER_FRAMEWORKS:
        loop = "trainer" if name.startswith("transformers") else "lightning"
        tests = ["-n0", "-m", "proof", "-k", loop, TESTS_OF_ADAPTERS]
        return FrameworkTrial(OLDER_FRAMEWORKS[name], tests, folder, uv, environ), OLDER_FRAMEWORKS[name]
    if name == "newest-frameworks":
        tests = ["-m", "", *TESTS_OF_NEWEST_FRAMEWORKS]
        return FrameworkTrial(NEWEST_FRAMEWORKS, tests, folder, uv, environ), NEWEST_FRAMEWORKS
    return MixedRun(folder, uv, environ), OLDEST_FOR_SCRIPTS


def build_wheel(folder: Path, uv: str, environ: Mapping[str, str]) -> Path:
    """Build the wheel with the lowest version of the build backend. It must be pure Python."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    (folder / "backend.txt").write_text("\n".join(map(lowest, PYPROJECT["build-system"]["requires"])))
    run("wheel", [uv, "build", "--wheel", "-b", folder / "backend.txt", "-o", folder], ROOT, environ)
    (wheel,) = folder.glob("*.whl")
    if not wheel.name.endswith("-py3-none-any.whl"):
        sys.exit(f"{wheel.name} is not pure Python")
    return wheel


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"{', '.join(NAMES)}; by default all")
    parser.add_argument("--folder", type=Path, default=ROOT / "build" / "versions", help="for the environments")
    options = parser.parse_args()
    if unknown := set(options.names) - set(NAMES):
        parser.error(f"there is no environment {min(unknown)}; there are {', '.join(NAMES)}")
    conda = next(filter(None, map(shutil.which, ("micromamba", "mamba", "conda"))), None)
    uv = shutil.which("uv", path=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    if conda is None or uv is None:
        parser.error("this needs uv (pip install uv), and micromamba, mamba or conda on the PATH")
    folder = options.folder.resolve()
    environ = uv_environ(read_settings(find_pip(Path(sys.executable))))
    wheel, failed = build_wheel(folder / "wheel", uv, environ), []
    for name in options.names or NAMES:
        trial, versions = make_trial(name, folder / name, uv, environ)
        print(f"== {name}: {', '.join(versions)}")
        try:
            trial.run(conda, wheel)
        except Failed as e:
            failed.append(f"{name} has failed at: {e}; the environment stays in {folder / name}")
    print("\n".join(failed) or "all environments have passed")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
