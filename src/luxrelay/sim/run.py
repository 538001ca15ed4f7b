"""A run: from a scenario over simulated time to a report."""

import time
from collections.abc import Callable, Mapping
from dataclasses import replace

from luxrelay.errors import ScenarioError
from luxrelay.sim.measures import Measures, measure
from luxrelay.sim.report import SimReport, make_report
from luxrelay.sim.scenario import Scenario
from luxrelay.sim.simulation import Progress, SimRun


def simulate(
    scenario: Scenario,
    *,
    progress: Progress | None = None,
    recorders: Mapping[int, Callable[[str], None]] | None = None,
) -> SimReport:
    """Return the report of a run; the same scenario gives the same one, bit for bit.

    Args:
        scenario: What to run.
        progress: Called about once a virtual second.
        recorders: By index of a node, a sink for the lines of a recording of its router
            (`luxrelay.sim.record`).

    Raises:
        ScenarioError: a node that is to be recorded is not in the network.
        SimulationError: the run exceeds its resource limits.
    """
    began, began_cpu = time.perf_counter(), time.process_time()
    before: Measures = {}
    if scenario.measure.calm:
        # Measured and let go before the next one needs the memory.
        before = measure(_executed(SimRun(replace(scenario, faults=(), expect=())), progress))
    run = SimRun(scenario)
    for index, write in (recorders or {}).items():
        if not 0 <= index < len(run.network.nodes):
            raise ScenarioError(f"there is no node {index}", where="recorders")
        run.network.recorders[index] = write
    _executed(run, progress)
    measures = measure(run)
    if before:
        measures |= {f"calm_{name}": before[name] for name in ("p50_ms", "p99_ms")}
        calm_p99, p99 = before["p99_ms"], measures["p99_ms"]
        measures["p99_ratio"] = p99 / calm_p99 if calm_p99 and p99 is not None else None
    wall_s, cpu_s = time.perf_counter() - began, time.process_time() - began_cpu
    return make_report(run, measures, wall_s=wall_s, cpu_s=cpu_s)


def _executed(run: SimRun, progress: Progress | None) -> SimRun:
    run.execute(progress)
    return run
