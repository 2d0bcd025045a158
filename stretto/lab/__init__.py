"""An emulated network of hosts on one machine, and the injection of faults into programs that run there."""

from stretto.lab.laboratory import Laboratory
from stretto.lab.switch import LinkCounters, NetworkEmulator

__all__ = ["Laboratory", "LinkCounters", "NetworkEmulator"]
