"""Detects scripts that iterate their own ``DataLoader`` without dividing the samples among the agents.

The ``DataLoader`` is found in the source code: it is what the ``for`` loop around the current call iterates over.
"""

from __future__ import annotations

import linecache
import os
import re
import sys
from collections.abc import Iterator
from types import FrameType
from typing import Any, Final, NamedTuple

from torch.utils.data import DataLoader, IterableDataset, Subset

from stretto.agent.implicit.frames import find_replacement

_FOR_LOOP: Final = re.compile(r"\s*(?:async\s+)?for\s+(?P<target>.+?)\s+in\s+(?P<iterable>.+?):\s*(?:#.*)?$")
_NAME: Final = re.compile(r"[A-Za-z_][\w.]*")
_TOLERANCE: Final = 1.1
"""Subsets that a script made by hand may be this much larger than an equal part."""


class LoaderLoop(NamedTuple):
    """A loop ``for target in iterable:`` where ``iterable`` contains the name of a ``DataLoader``."""

    location: str
    target: str
    iterable: str
    name: str
    loader: DataLoader[Any]


def unsharded_loader_warning(num_agents: int) -> str:
    """Returns a warning if every agent trains on all samples of the script's own ``DataLoader``, else ""."""
    if replacement := find_replacement():
        return (
            f"the training loop of a framework gives the same samples to each of {num_agents} agents: to train each "
            f"sample once per epoch, use {replacement}"
        )
    loop = next(_enclosing_loader_loops(sys._getframe(1)), None)
    if loop is None or _is_sharded(loop.loader, num_agents):
        return ""
    dataset = loop.loader.dataset
    samples = "the same" if isinstance(dataset, IterableDataset) else f"all {len(dataset):,}"  # type: ignore[arg-type]
    iterable = loop.iterable.replace(loop.name, f"agent.shard({loop.name})", 1)
    return (
        f"{loop.location}: {loop.name} is a plain DataLoader, so each of {num_agents} agents trains on {samples} "
        f"samples. To train each sample once per epoch, write: for {loop.target} in {iterable}: (Ignore this if each "
        "agent loads different data.)"
    )


def _enclosing_loader_loops(frame: FrameType | None) -> Iterator[LoaderLoop]:
    """Yields the loops over a ``DataLoader`` around the current call, from the inside out."""
    while frame is not None:
        for number, line in _enclosing_lines(frame):
            loop = _FOR_LOOP.match(line)
            for name in _NAME.findall(loop["iterable"]) if loop else ():
                value = _lookup(frame, name)
                if loop and isinstance(value, DataLoader):
                    location = f"{os.path.basename(frame.f_code.co_filename)}, line {number}"
                    yield LoaderLoop(location, loop["target"], loop["iterable"], name, value)
        frame = frame.f_back


def _enclosing_lines(frame: FrameType) -> Iterator[tuple[int, str]]:
    """Yields the line that runs, and those that it is indented under, with their numbers."""
    lines = linecache.getlines(frame.f_code.co_filename, frame.f_globals)
    current = min(frame.f_lineno, len(lines))
    indentation = _indentation(lines[current - 1]) if current else 0
    for number in range(current, 0, -1):
        line = lines[number - 1]
        if line.strip() and (_indentation(line) < indentation or number == current):
            indentation = _indentation(line)
            yield number, line


def _indentation(line: str) -> int:
    return len(line) - len(line.lstrip())


def _lookup(frame: FrameType, name: str) -> Any:
    """Returns the value of a name such as ``self.loader`` without running any code of the script."""
    first, *attributes = name.split(".")
    value = frame.f_locals.get(first, frame.f_globals.get(first))
    for attribute in attributes:
        value = getattr(value, "__dict__", {}).get(attribute)
    return value


def _is_sharded(loader: DataLoader[Any], num_agents: int) -> bool:
    """Returns whether each agent seems to load different samples."""
    samplers: list[Any] = [loader.sampler, loader.batch_sampler]
    samplers += [getattr(sampler, inner, None) for sampler in list(samplers) for inner in ("sampler", "batch_sampler")]
    if any(
        getattr(sampler, name, 0) == num_agents for sampler in samplers for name in ("num_replicas", "num_processes")
    ):
        return True
    dataset = loader.dataset
    if isinstance(dataset, Subset):
        return len(dataset) * num_agents <= len(dataset.dataset) * _TOLERANCE  # type: ignore[arg-type]
    return isinstance(dataset, IterableDataset) and os.environ.get("WORLD_SIZE") == str(num_agents)
