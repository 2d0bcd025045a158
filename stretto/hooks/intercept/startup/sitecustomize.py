"""Runs at the start of each Python process of a command under ``stretto join``, which puts this folder on the path.

It installs Stretto's hooks right after ``import torch``. It uses only the standard library, and no recent syntax,
because the command may start any Python.
"""

from __future__ import annotations

import builtins
import functools
import importlib.machinery
import importlib.util
import mmap
import os
import re
import sys

_PACKAGE = "_stretto_hooks"
_MULTIPROCESSING_COMMANDS = ("from multiprocessing.", "import sys; from multiprocessing.forkserver")
_OLDEST = {"Python": (3, 10), "PyTorch": (2, 4), "NumPy": (1, 24)}
_IMPORTERS = (
    "accelerate.accelerator",
    "transformers.trainer",
    "fastai.data.load",
    "fastai.optimizer",
    "safetensors.torch",
    "torchdata.stateful_dataloader",
)
"""The hooks patch these modules. If one of them were the first to import torch, the hooks would find it half loaded."""
_NO_INPUT = (
    "the script waits for input(), but nobody can answer: it runs without a terminal, so that it can be restarted. "
    "Give it the answer in the command, as with: stretto join -- sh -c 'echo y | python train.py'"
)


def _leave_mark() -> mmap.mmap:
    """Keep this file in memory. There the machine process sees it, and so knows which processes get the hooks."""
    with open(__file__, "rb") as file:
        return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)


def _add_package() -> None:
    """Make the hooks importable, and nothing beside them. The script's Python may have another Stretto, or none."""
    spec = importlib.machinery.ModuleSpec(_PACKAGE, None, is_package=True)
    spec.submodule_search_locations = [os.path.abspath(os.path.join(__file__, "..", "..", ".."))]
    sys.modules[_PACKAGE] = package = importlib.util.module_from_spec(spec)
    vars(package)["_mark"] = _leave_mark()


def _install_hooks() -> None:
    torch, numpy = (getattr(sys.modules.get(name), "__version__", "") for name in ("torch", "numpy"))
    for name, version in {"Python": sys.version.split()[0], "PyTorch": torch, "NumPy": numpy}.items():
        if version and tuple(map(int, re.findall(r"\d+", version)[:2])) < _OLDEST[name]:
            needed = ".".join(map(str, _OLDEST[name]))
            _refuse_optimizers(f"{sys.executable} has {name} {version}; run the training with {name} {needed} or newer")
            return
    importlib.import_module(f"{_PACKAGE}.install").install()


def _refuse_optimizers(reason: str) -> None:
    """A process that trains nothing may go on."""
    sys.modules["torch"].optim.Optimizer.__init__ = lambda *_, **__: sys.exit(f"stretto: {reason}")


class _TorchFirst:
    """A finder that imports torch before any of the ``_IMPORTERS``."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> importlib.machinery.ModuleSpec | None:
        if name not in _IMPORTERS or "torch" in sys.modules:
            return None
        importlib.import_module("torch")
        return importlib.util.find_spec(name)


def _explain_missing_input() -> None:
    """A command has no terminal, since it may be restarted at any time, or run on another machine."""
    ask = builtins.input
    is_explained = False

    @functools.wraps(ask)
    def explain(*prompt: object) -> str:
        nonlocal is_explained
        try:
            return ask(*prompt)
        except EOFError:
            if not is_explained and os.path.samestat(os.fstat(0), os.stat(os.devnull)):
                is_explained = True
                importlib.import_module(f"{_PACKAGE}.shared.launcher_pipe").warn_for_all(_NO_INPUT)
            raise

    builtins.input = explain


def _run_hidden_module() -> None:
    """Run the ``sitecustomize`` that Python would have run without this one."""
    here = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [folder for folder in sys.path if os.path.abspath(folder) != here]
    spec = importlib.machinery.PathFinder.find_spec("sitecustomize")
    if spec is not None and spec.loader is not None:
        sys.modules["sitecustomize"] = module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)


if __name__ == "sitecustomize":
    if "STRETTO_JOIN" in os.environ:
        _add_package()
        if sys.version_info >= _OLDEST["Python"]:
            if any(word.startswith(_MULTIPROCESSING_COMMANDS) for word in sys.orig_argv):
                importlib.import_module(f"{_PACKAGE}.intercept.bystanders").hold_signals()
            importlib.import_module(f"{_PACKAGE}.files.guard").guard_from_start(os.environ["STRETTO_JOIN"])
            importlib.import_module(f"{_PACKAGE}.identity.reads").watch_from_start(os.environ["STRETTO_JOIN"])
            _explain_missing_input()
        importlib.import_module(f"{_PACKAGE}.intercept.other_backends").install()
        sys.meta_path.insert(0, _TorchFirst())
        importlib.import_module(f"{_PACKAGE}.shared.import_watch").when_imported("torch", lambda _: _install_hooks())
    _run_hidden_module()
