"""The promises of `messages`, with the TypeScript client in Node; needs `make npm`."""

from pathlib import Path

from ..clients import Client
from .messages import Messages

COMMAND = ("node", str(Path(__file__).parents[1] / "programs" / "client.mjs"))


class Node(Messages):
    """Two publishers and two subscribers, one of them by pattern, each with a store in a folder."""

    topics = ("/history/1/node",)

    def start(self) -> None:
        self.publishers = [
            self._client(f"node-{site + 1}", site, role="publish", batch=batch, may_lose_files=True)
            for site, batch in enumerate((1, 4))
        ]
        self.subscribers = [
            self._client("node-reader-2", 1, role="subscribe", pattern="/history/*/node"),
            self._client("node-reader-3", 2, role="subscribe"),
        ]
        self._wait_for_receipts()

    def _client(self, name: str, site: int, **settings) -> Client:
        return self.run.add_client(name, COMMAND, site, topic=self.topics[0], **settings)


WORKLOAD = Node
