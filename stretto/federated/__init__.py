"""Federated learning: clients train on their own data, and a server averages what they have learned."""

from stretto.federated.client import Client
from stretto.federated.history import Round, Spread, Stop
from stretto.federated.joining import join
from stretto.federated.keys import KeyFolder
from stretto.federated.serving import serve
from stretto.federated.simulation import Simulation, simulate
from stretto.federated.strategies import (
    FedAdagrad,
    FedAdam,
    FedAvg,
    FedAvgM,
    FedBuff,
    FederatedStrategy,
    FedNova,
    FedProx,
    FedYogi,
    Scaffold,
)

__all__ = [
    "Client",
    "FedAdagrad",
    "FedAdam",
    "FedAvg",
    "FedAvgM",
    "FedBuff",
    "FedNova",
    "FedProx",
    "FedYogi",
    "FederatedStrategy",
    "KeyFolder",
    "Round",
    "Scaffold",
    "Simulation",
    "Spread",
    "Stop",
    "join",
    "serve",
    "simulate",
]
