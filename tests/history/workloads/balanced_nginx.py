"""`balanced` with clients in Node as well, behind nginx, which gives out single requests.

It needs `make npm`. nginx does not ask for a relay's health, so no disk hangs here.
"""

import subprocess
from collections.abc import Sequence

from ports import held_port

from ..proxies import installed
from ..relays import PATIENCE_S
from ..workload import Run
from .balanced import Balanced
from .nginx import configure
from .progress_node import ProgressWithNode


class BalancedByNginx(Balanced, ProgressWithNode):
    def __init__(self, run: Run) -> None:
        self._processes: list[subprocess.Popen] = []
        super().__init__(run)

    def balance(self, ports: Sequence[int]) -> int:
        port, first = held_port(), self.run.cluster.relays[0].folder
        (folder := self.run.folder / f"nginx-{port}").mkdir()
        for name in "relay.pem", "relay.key":
            (folder / name).write_bytes((first / name).read_bytes())
        upstream = "".join(f"server 127.0.0.1:{each};" for each in ports)
        arguments = configure(folder, port, "https://relays", f"upstream relays {{ {upstream} }}")
        with (folder / "log").open("wb") as log:
            command = [installed("nginx"), *arguments]
            self._processes.append(subprocess.Popen(command, stdout=log, stderr=log, cwd=folder))
        return port

    def faults(self):
        return {name: each for name, each in super().faults().items() if name != "hung-disk"}

    def close(self) -> None:
        super().close()
        for each in self._processes:
            each.terminate()  # a kill would leave its workers
            each.wait(PATIENCE_S)


WORKLOAD = BalancedByNginx
