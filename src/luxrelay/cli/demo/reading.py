"""The demonstration's subscriber: an ordinary `Client` that begins at the relay that will stop."""

import threading
from collections import Counter
from collections.abc import Mapping, Sequence

from luxrelay.cli.demo.outcome import SubscriberOutcome
from luxrelay.cli.demo.relays import START_IDLE_S, RelayProcess
from luxrelay.client import Client, connect
from luxrelay.errors import DemoError, LuxRelayError


class DemoSubscriber:
    """Reads all topics in a thread until `close`."""

    def __init__(self, relays: Sequence[RelayProcess], topics: Sequence[str]) -> None:
        tokens = {each.runtime.gateway: each.token for each in relays}
        self._client = Client(connect(tokens, connect_s=START_IDLE_S), lazy=True)
        self._topics = topics
        self._counts: Counter[tuple[bytes, int]] = Counter()
        """Counts the deliveries of each record, by its header's digest and its index in a pack."""
        self._error: LuxRelayError | None = None
        self._subscribed, self._stop = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=self._read, name="subscriber", daemon=True)
        self._thread.start()

    def received(self, published: Mapping[bytes, int]) -> int:
        """Return of how many messages it has verified every record.

        Args:
            published: The number of records of each, by the digest of its header.

        Raises:
            DemoError: it has failed.

        """
        if self._error is not None:
            raise DemoError(f"the subscriber failed: {self._error}", where="demo")
        return sum(self._records(digest, count) == count for digest, count in published.items())

    def outcome(self, published: Mapping[bytes, int]) -> SubscriberOutcome:
        """Compare what it has read with what `received` takes; after `close`."""
        found = [(self._records(digest, count), count) for digest, count in published.items()]
        return SubscriberOutcome(
            received=sum(records == count for records, count in found),
            surplus=self._counts.total() - sum(records for records, _ in found),
        )

    def _records(self, digest: bytes, count: int) -> int:
        return sum((digest, index) in self._counts for index in range(count))

    def close(self) -> None:
        """Stop reading; a subscription that is still opening must not delay an interrupt."""
        self._stop.set()
        if self._subscribed.is_set():
            self._thread.join()

    def _read(self) -> None:
        try:
            with self._client as client, client.subscribe(self._topics) as subscriber:
                self._subscribed.set()
                while not self._stop.is_set():
                    if (message := subscriber.receive(0.2)) is not None:
                        self._counts[bytes(message.header.digest), message.index] += 1
        except LuxRelayError as error:
            self._error = error
