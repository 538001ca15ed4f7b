"""`KeptConnection`: the connection to a relay that is polled."""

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


class KeptConnection:
    """Keeps its connection from the second use on, since most readers ask only once.

    Spark does not tell a reader that it has ended, so the connection closes with this object.
    """

    def __init__(self, relay: str, options: SourceOptions) -> None:
        self._relay, self._options = relay, options
        self._open = ExitStack()
        self._client: RelaySyncClient | None = None
        self._until: float | None = None
        weakref.finalize(self, self._open.close)

    def run(self, ask: Callable[[RelaySyncClient], None]) -> None:
        """Call ``ask``; once more if the kept connection has broken, as after a relay's restart."""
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

    def _close(self) -> None:
        self._client = None
        self._open.close()
