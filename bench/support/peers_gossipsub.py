"""go-libp2p-pubsub as a peer of the benchmarks: one process a node, on loopback.

The program is that of ``make nightly PART=interop``. All nodes are connected, have the library's
defaults, and sign and verify each message. They store nothing, and take and deliver messages
through pipes.
"""

import base64
import hashlib
import json
import queue
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import combinations, count
from pathlib import Path
from typing import Any

PROGRAM = Path(__file__).resolve().parents[2] / ".make" / "interop-go-peer"
TOPIC = "bench"
WAIT_S = 60
_ENVELOPE = bytes([1, 2, 0, 0, 0, 0, 0, 0])
"""The program takes only what begins like an envelope, and names it by the next 32 bytes."""


class GoNode:
    """A running node."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process
        self.arrived: dict[str, float] = {}
        """Monotonic seconds, by message id."""
        self._answers = queue.Queue[dict[str, Any]]()
        self._numbers = count()
        threading.Thread(target=self._read, daemon=True).start()
        self.address = self._answers.get(timeout=WAIT_S)["addresses"][0]

    def _read(self) -> None:
        for line in map(json.loads, self.process.stdout):
            if line.get("event") == "messages":
                self.arrived |= dict.fromkeys(line["ids"], time.monotonic())
            else:
                self._answers.put(line)

    def ask(self, do: str, **arguments: object) -> dict[str, Any]:
        """Return its answer to a command."""
        print(json.dumps({"do": do, "topic": TOPIC, **arguments}), file=self.process.stdin)
        if "error" in (answer := self._answers.get(timeout=WAIT_S)):
            raise RuntimeError(answer["error"])
        return answer

    def publish(self, payload: bytes) -> str:
        """Return the id of a new message."""
        key = next(self._numbers).to_bytes(32)
        self.ask("publish", messages=[base64.b64encode(_ENVELOPE + key + payload).decode()])
        return hashlib.sha3_256(key).hexdigest()

    def mesh_size(self) -> int:
        """Return the number of peers in its mesh."""
        return len(self.ask("stats")["mesh"].get(TOPIC) or ())


@contextmanager
def go_network(size: int) -> Iterator[list[GoNode]]:
    """Yield connected nodes that follow one topic."""
    with ExitStack() as stack:
        nodes = []
        for number in range(size):
            command = [str(PROGRAM), json.dumps({"seed": f"{number + 1:064x}", "signed": True})]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            process = stack.enter_context(subprocess.Popen(command, text=True, bufsize=1, **pipes))
            stack.callback(process.kill)
            nodes.append(GoNode(process))
        for one, other in combinations(nodes, 2):
            one.ask("dial", address=other.address)
        for each in nodes:
            each.ask("subscribe")
        yield nodes
