"""``stretto doctor``: checks that this machine and its connections to others are ready for a run."""

from stretto.monitoring.doctor.findings import LinkMeasurement, PeerReport, network_findings
from stretto.monitoring.doctor.machine import Finding, MachineInfo, inspect_machine, machine_findings
from stretto.monitoring.doctor.network import PORT, NetworkCheck
from stretto.monitoring.doctor.trial_run import try_two_agents

__all__ = [
    "PORT",
    "Finding",
    "LinkMeasurement",
    "MachineInfo",
    "NetworkCheck",
    "PeerReport",
    "inspect_machine",
    "machine_findings",
    "network_findings",
    "try_two_agents",
]
