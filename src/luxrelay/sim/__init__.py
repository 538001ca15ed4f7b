"""A network in one process, and the workloads that demo, benchmarks and simulations share."""

from luxrelay.sim.run import simulate
from luxrelay.sim.scenario import load_scenario

__all__ = ["load_scenario", "simulate"]
