"""Keeps the state of the outer optimizer for a script that resumes from its own checkpoint.

The script's checkpoint does not have that state. So whenever rank 0 saves, it writes the state to a file whose name is
the checksum of the weights. A later start with exactly these weights finds the file. Each slice has a file.
"""

from __future__ import annotations

import hashlib
import os
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import torch

from stretto.agent.agent import Agent
from stretto.checkpoint import packing
from stretto.core.logging import logger
from stretto.core.torch_internals import tree_leaves
from stretto.errors import DataError
from stretto.integrations.ddp.machines import Machine
from stretto.launch.state_folder import state_folder
from stretto.training.model_state import model_digest, signature

_KEPT, _KEPT_BYTES = 3, 2 << 30
"""The number of files that are kept of one script, model and strategy, and the bytes up to which more are kept."""
_KEPT_SECONDS: Final = 14 * 24 * 3600


def save(agent: Agent, machine: Machine) -> None:
    """Write the state, if the strategy has any. All machines have the same weights."""
    state = agent.state_dict()
    if not any(isinstance(x, torch.Tensor) for x in tree_leaves(state["outers"])):
        return
    path = _path(agent, machine)
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        draft = path.with_name(f"{path.name}.{os.getpid()}")
        draft.write_bytes(packing.pack_new(state).numpy().data)
        draft.replace(path)
    except OSError as e:
        logger.warning(
            f"cannot write the state of the outer optimizer to {path.parent} ({e.strerror}), so a restart would begin "
            "without momentum; set XDG_STATE_HOME to another folder"
        )
        return
    with suppress(OSError):  # (another run removes files, too)
        files = sorted(((file.stat().st_mtime, file) for file in path.parent.iterdir()), reverse=True)
        own = [file for _, file in files if file.name.partition("-")[0] == path.name.partition("-")[0]]
        kept = max(_KEPT, _KEPT_BYTES // path.stat().st_size)
        for file in {*own[kept:], *(file for written, file in files if time.time() - written > _KEPT_SECONDS)}:
            file.unlink()


def restore(agent: Agent, machine: Machine) -> None:
    """Load the state that the first machine has for the present weights, if there is one. All leaders call this."""
    packed = _read(agent, machine) if agent.rank == 0 else None
    if machine.in_any_slice(packed is None)[0]:  # (the run may have ended before all slices were written)
        packed = None
    if size := int(agent.first(str(0 if packed is None else len(packed))) or 0):
        packed = torch.empty(size, dtype=torch.uint8) if packed is None else packed
        agent.loop.peers_for("the first backward()").broadcast_tensors([packed])
        agent.load_state_dict(packing.unpack(packed))
        if machine.rank == 0:
            logger.info(
                f"the script has loaded the weights of step {agent.steps:,}; the outer optimizer continues there"
            )


def _read(agent: Agent, machine: Machine) -> torch.Tensor | None:
    if agent.loop.requested_strategy == "allreduce":
        return None
    path = _path(agent, machine)
    try:
        packed = torch.frombuffer(bytearray(path.read_bytes()), dtype=torch.uint8)
        state = packing.unpack(packed)
    except FileNotFoundError:
        if os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0" and agent.strategy.signal == "pseudo_gradient":
            logger.info("no outer momentum is kept for the weights with which the script restarts; it begins at zero")
        return None
    except (OSError, ValueError, DataError) as e:
        logger.warning(f"cannot read {path} ({e}), so the outer optimizer begins without momentum")
        return None
    if state["strategies"] != agent.state_dict()["strategies"]:
        logger.info(f"the outer momentum of the saved weights is not that of {agent.strategy}; it begins at zero")
        return None
    return packed


def _path(agent: Agent, machine: Machine) -> Path:
    models = agent.loop.models
    training = f"{os.path.abspath(sys.argv[0])} {signature(models, [], agent.loop.requested_strategy, '')}"
    training += f" {machine.slice_index}/{machine.slices}" if machine.slices > 1 else ""
    weights = model_digest([torch.nn.ParameterList(model.parameters()) for model in models])
    return state_folder() / "outer" / f"{hashlib.blake2b(training.encode(), digest_size=8).hexdigest()}-{weights}"
