"""The plan of the demonstration: relays, messages, faults."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from luxrelay.cli.demo.traffic import DemoMessage


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """What is to be done."""

    messages: Sequence[DemoMessage]
    """The messages, in order."""
    relays: int
    """How many relays, from 2 when one is to be stopped."""
    corrupt: int
    """Broken messages the rogue sends."""
    rate: int
    """Messages a second; 0 for as fast as receipts come."""
    seed: int
    """Seed of keys and workload."""
    folder: Path
    """The folder for the relays' data."""
