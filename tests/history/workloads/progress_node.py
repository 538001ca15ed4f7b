"""`progress` with each kind of client in Node as well; needs `make npm`."""

from .node import COMMAND
from .progress import Progress


class ProgressWithNode(Progress):
    def add_producers(self) -> None:
        super().add_producers()
        self.publishers.append(self.add("node", COMMAND, role="publish", batch=1, pause_s=1))

    def add_consumers(self) -> None:
        super().add_consumers()
        self.subscribers.append(self.add("node-reader", COMMAND, role="subscribe"))
        self.workers.append(self.add("node-worker", COMMAND, role="work", group="node"))
        self.historians.append(self.add("node-historian", COMMAND, role="read", **self.questions))


WORKLOAD = ProgressWithNode
