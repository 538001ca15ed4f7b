"""A small HTTP server in a thread of its own: the archive's metrics and questions.

It listens on the loopback unless it is given another address.

Source: LP-6440, LP-6491.
"""

import logging
import threading
import time
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Final, Self

from luxrelay.base.gate import BrowserGate
from luxrelay.base.http.pages import Page, PageRules, PageServer
from luxrelay.errors import ArchiveError

_LOG: Final = logging.getLogger("luxrelay.archive")
_EVERY_S: Final = 60.0
"""Seconds between two lines of log about one kind of failure."""
_HINTS: Final = {
    "Host": "use an IP address, or a host name that the server allows",
    "Origin": "open the page directly; requests from other sites are refused",
}


class LoopbackServer:
    """Answers GET until it is closed; a context manager.

    Args:
        answer: Called with what was asked for, path and parameters, by any thread.
        port: TCP port; 0 lets the system choose.
        busy: What is said beyond ``calls_max``.
        calls_max: Answers that are made and sent at once.
        timeout_s: Seconds for a whole request, and for each 64 KiB of the answer.
        host: Where it listens.
        names: Names by which it may be asked, besides addresses, localhost and ``host``.

    Raises:
        ArchiveError: ``archive.argument``: the port cannot be had.

    """

    def __init__(
        self,
        answer: Callable[[str], Page],
        port: int,
        *,
        busy: Page,
        calls_max: int,
        timeout_s: int,
        host: str = "127.0.0.1",
        names: Sequence[str] = (),
    ) -> None:
        free = threading.BoundedSemaphore(calls_max)

        def bounded(target: str) -> Page:
            if not free.acquire(blocking=False):
                return busy
            try:
                return answer(target)
            finally:
                free.release()

        try:
            self._server = PageServer(
                (host, port),
                bounded,
                PageRules(
                    gate=BrowserGate([host, *names]),
                    hints=_HINTS,
                    clients_max=4 * (calls_max + 1),
                    timeout_s=timeout_s,
                    fault=_Teller(),
                ),
                name="loopback",
            )
        except (OSError, OverflowError, UnicodeError) as error:
            raise ArchiveError(
                f"the port cannot be opened: {getattr(error, 'strerror', None) or error}",
                where=f"{host}:{port}",
                hint="choose another port, or 0 for a free one",
                code="archive.argument",
            ) from None
        self.port: int = self._server.port
        """Where it listens."""

    def close(self) -> None:
        """Stop serving."""
        self._server.stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()


class _Teller:
    """Logs a failure, unless one of its kind was logged a moment ago."""

    def __init__(self) -> None:
        self._told: dict[str, float] = {}

    def __call__(self, kind: str, error: BaseException) -> None:
        now = time.monotonic()
        if now - self._told.get(kind, float("-inf")) >= _EVERY_S:
            self._told[kind] = now
            _LOG.warning("a request failed: %s: %r", kind, error)
