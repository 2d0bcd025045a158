"""Connects the protocol to this process."""

from __future__ import annotations

import os
from pathlib import Path

import torch

from stretto.errors import StrettoError
from stretto.joined.launch import Launch
from stretto.joined.machine.adapter import Connection
from stretto.joined.machine.disk import ThisDisk
from stretto.joined.machine.disk_tensors import DiskTensors
from stretto.joined.machine.host import ThisHost
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.machine.model import Model
from stretto.joined.machine.transfers import Transfers
from stretto.joined.protocol.machine import Machine
from stretto.joined.protocol.run_state import RunConfig
from stretto.launch.roles import RoleFile
from stretto.launch.state_folder import state_folder
from stretto.monitoring.overview import Overview


def make_machine(connection: Connection, launch: Launch, gpu: torch.device | None) -> tuple[Machine, ThisDisk]:
    """Return this machine, when it has entered the run, and its disk, which the caller closes."""
    memory = SharedMemory()
    config = RunConfig(options=launch.options, machines=launch.machines)
    role_file = RoleFile(Path(os.environ["STRETTO_STATE"]), connection.label)
    host = ThisHost(launch, memory, connection.label, config.machines, connection.event_log, role_file)
    host.show(Overview())  # (so the page never takes the agent for the training)
    on_disk = DiskTensors(state_folder())
    model = Model(connection.make_collectives(), connection.make_weight_exchange(gpu), memory, host, config, on_disk)
    group = connection.make_collectives()
    disk = ThisDisk(launch, host, group, model, memory, on_disk)
    machine = Machine(host, group, Transfers(group, memory, is_local=launch.gpus is not None), model, disk)
    try:
        machine.enter()
    except StrettoError:
        disk.close()  # (otherwise the next job would wait for the end of its heartbeat)
        raise
    return machine, disk
