"""`KeptConnection`: the connection to a relay that is polled.

A planning asks each relay several questions after its poll. A connection for each would cost more
than the question, so they borrow the one that has just answered.
"""

import time
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from typing import Final

from luxrelay.errors import SyncUnreachableError
from luxrelay.spark.source.client import is_busy
from luxrelay.spark.source.connection import connect
from luxrelay.spark.source.options import SourceOptions
from luxrelay.sync.rpc.client import RelaySyncClient
from luxrelay.sync.rpc.faults import is_timeout, is_unauthenticated

KEPT_S: Final = 60.0
"""The age at which a connection is replaced.

Renewed TLS files then take effect, and a router has not yet dropped an idle connection.
"""
LENT_S: Final = 2.0
"""How long after its answer a connection is lent; a borrower does not repeat a failed call."""
_idle: Final[weakref.WeakValueDictionary[tuple[str, str], KeptConnection]] = (
    weakref.WeakValueDictionary()
)
"""The kept connections that are not in use, by read and relay."""


class KeptConnection:
    """Keeps its connection from the second use on, since most readers ask only once.

    Spark does not tell a reader that it has ended, so the connection closes with this object.
    """

    def __init__(self, relay: str, options: SourceOptions) -> None:
        self._relay, self._options = relay, options
        self._open = ExitStack()
        self._client: RelaySyncClient | None = None
        self._until: float | None = None
        self._key = options.read_id, relay
        self._answered_at = 0.0
        weakref.finalize(self, self._open.close)

    def run(self, ask: Callable[[RelaySyncClient], None]) -> None:
        """Call ``ask``; once more if the kept connection has broken, as after a relay's restart."""
        _idle.pop(self._key, None)
        if self._client is not None and time.monotonic() < (self._until or 0.0):
            try:
                return self._ask(ask, self._client)
            except SyncUnreachableError as error:
                if is_timeout(error) or is_busy(error) or is_unauthenticated(error):
                    raise
        self._close()
        is_first, self._until = self._until is None, time.monotonic() + KEPT_S
        self._client = self._open.enter_context(connect(self._relay, self._options))
        self._ask(ask, self._client)
        return self._close() if is_first else None

    def _ask(self, ask: Callable[[RelaySyncClient], None], client: RelaySyncClient) -> None:
        try:
            ask(client)
        except BaseException:
            self._close()  # gRPC would delay its next attempt to connect
            raise
        self._answered_at = time.monotonic()
        _idle[self._key] = self

    def lend(self, borrower: RelaySyncClient) -> bool:
        """Give a client the connection, if that has answered just now; return whether it has."""
        if self._client is None or time.monotonic() - self._answered_at > LENT_S:
            return False
        self._client._pass_channel(borrower)  # noqa: SLF001
        return True

    def take_back(self, borrower: RelaySyncClient) -> None:
        """Keep a connection that was lent, and has answered again."""
        if self._client is not None:
            borrower._pass_channel(self._client)  # noqa: SLF001
            _idle[self._key] = self

    def _close(self) -> None:
        self._client = None
        self._open.close()


def borrow(relay: str, client: RelaySyncClient, options: SourceOptions) -> KeptConnection | None:
    """Give a new client the connection that its read keeps to the relay; return the lender, if any.

    Without `KeptConnection.take_back` the connection closes with that client.
    """
    kept = _idle.pop((options.read_id, relay), None)
    return kept if kept is not None and kept.lend(client) else None
