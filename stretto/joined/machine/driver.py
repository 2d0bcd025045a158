"""Connects the protocol to this process."""

from __future__ import annotations

import os
from pathlib import Path

from stretto.agent.agent import Agent
from stretto.joined.launch import Launch
from stretto.joined.machine.disk import ThisDisk
from stretto.joined.machine.group import AgentGroup
from stretto.joined.machine.host import ThisHost
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.machine.model import Model
from stretto.joined.protocol.machine import Machine
from stretto.joined.protocol.run_state import RunConfig
from stretto.launch.roles import RoleFile
from stretto.monitoring.overview import Overview


def make_machine(agent: Agent, launch: Launch) -> tuple[Machine, ThisDisk]:
    """Return this machine, when it has entered the run, and its disk, which the caller closes."""
    memory = SharedMemory()
    config = RunConfig(options=launch.options, machines=agent.launched_size)
    role_file = RoleFile(Path(os.environ["STRETTO_STATE"]), agent.label)
    host = ThisHost(launch, memory, agent.label, config.machines, agent.event_log, role_file)
    host.show(Overview())  # (so the page never takes the agent for the training)
    model = Model(agent, memory, host, config, has_gpu=launch.exchange_gpu is not None)
    group = AgentGroup(agent)
    disk = ThisDisk(launch, host, group, model, memory)
    machine = Machine(host, group, model, disk)
    machine.enter()
    return machine, disk
