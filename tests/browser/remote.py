"""What Chromium's DevTools protocol and WebDriver BiDi share: numbered commands on a WebSocket."""

import json
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from wsproto.connection import Connection, ConnectionType
from wsproto.events import Ping, TextMessage

from luxrelay.client.exchange import Endpoint, Exchanges
from luxrelay.client.io.transport import Line


class NavigatedError(AssertionError):
    """The page was loaded again while a command ran."""


class Remote:
    """A connection to a browser; ``on_event`` gets the name and the parameters of each event."""

    def __init__(self, port: str, path: str, on_event: Callable[[str, Any], None]) -> None:
        self._on_event, self._number = on_event, 0
        self._answers: dict[int, dict[str, Any]] = {}
        endpoint = Endpoint.of(f"127.0.0.1:{port}")
        self._line = Line.open(endpoint, 120.0, None)
        received = self._line.run(Exchanges(endpoint).upgrade(path, bytes(16)))
        self._frames = Connection(ConnectionType.CLIENT, trailing_data=received)
        self._parts: list[str] = []

    def command(self, method: str, **params: Any) -> dict[str, Any]:
        """Return the result of a command."""
        self._line.patience.begin(method)  # or all commands of a test share one deadline
        self._number += 1
        number = self._number
        text = json.dumps({"id": number, "method": method, "params": params})
        self._line.send(self._frames.send(TextMessage(data=text)))
        while number not in self._answers:
            self._receive()
        answer = self._answers.pop(number)
        if "navigated" in answer.get("error", {}).get("message", ""):
            raise NavigatedError(answer)
        assert "error" not in answer, answer
        result: dict[str, Any] = answer["result"]
        return result

    def _receive(self) -> None:
        self._frames.receive_data(self._line.receive())
        for event in self._frames.events():
            if isinstance(event, Ping):
                self._line.send(self._frames.send(event.response()))
            elif isinstance(event, TextMessage):
                self._parts.append(event.data)
                if event.message_finished:
                    whole, self._parts = "".join(self._parts), []
                    self._take(json.loads(whole))

    def _take(self, said: dict[str, Any]) -> None:
        if "id" in said:
            self._answers[said["id"]] = said
        else:
            self._on_event(said["method"], said.get("params", {}))

    def close(self) -> None:
        """End the connection."""
        self._line.close()


class Tab(ABC):
    """What a test may ask of a tab in any browser."""

    @abstractmethod
    def open(self, address: str, *, width: int, height: int, dark: bool) -> None:
        """Show a page at a size."""

    @abstractmethod
    def evaluate(self, script: str) -> Any:
        """Return the value of a script in the page; promises are awaited."""

    @abstractmethod
    def picture(self, name: str) -> None:
        """Write a picture for the manual, if pictures are wanted."""

    @abstractmethod
    def accept_any_certificate(self) -> None:
        """Let the page reach a test's TLS server."""

    @abstractmethod
    def close_tab(self) -> None:
        """Close it as its user does."""

    def until(self, script: str, seconds: float = 20.0) -> Any:
        """Return the first true value of an expression; fail when none comes in time."""
        deadline = time.monotonic() + seconds
        while True:
            with suppress(NavigatedError):
                if found := self.evaluate(script):
                    return found
            assert time.monotonic() < deadline, f"not within {seconds} s: {script}"
            time.sleep(0.02)
