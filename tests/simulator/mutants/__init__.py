"""Planted bugs, by subject: likely mistakes in a rewrite of ZooKeeper, and violations of its ordering rules."""

from tests.simulator.mutants import (
    agreement,
    broadcast,
    clients,
    counting,
    disks,
    elections,
    gray_failures,
    lasting_faults,
    lists,
    logs,
    memberships,
    parking,
    pressure,
    promises,
    sessions,
    synchronisation,
    trees,
)
from tests.simulator.mutants.mutant import MUTANTS, Mutant

__all__ = [
    "MUTANTS",
    "Mutant",
    "agreement",
    "broadcast",
    "clients",
    "counting",
    "disks",
    "elections",
    "gray_failures",
    "lasting_faults",
    "lists",
    "logs",
    "memberships",
    "parking",
    "pressure",
    "promises",
    "sessions",
    "synchronisation",
    "trees",
]
