"""The promises of `messages` with `Client`, which shares its socket with a second topic."""

from ..clients import Client, program
from .messages import Messages


class OnClient(Messages):
    """Two publishers with key files, and two subscribers with position files."""

    topics = ("/history/1/client", "/history/1/beside")

    def start(self) -> None:
        settings = {"without": self.run.without, "may_lose_files": True}
        self.publishers = [
            self._client(f"client-{site + 1}", "publisher", site, batch=batch, **settings)
            for site, batch in enumerate((1, 4))
        ]
        self.subscribers = [
            self._client(f"client-reader-{site + 1}", "subscriber", site) for site in (1, 2)
        ]
        self._wait_for_receipts()

    def _client(self, name: str, role: str, site: int, **settings) -> Client:
        topic, beside = self.topics
        return self.run.add_client(
            name, program(role), site, topic=topic, beside=beside, **settings
        )


WORKLOAD = OnClient
