"""What publishers, subscribers and channels share: their tasks, their first contact, their files.

Each is written once, for anyio. The blocking form runs the same object on a loop in a thread of its
own, so the two cannot differ.

Source: docs/how-to/errors-and-retries.md; P73.
"""

from __future__ import annotations

import atexit
import json
import logging
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Generic, Self, TypeVar

import anyio
import anyio.from_thread
import anyio.to_thread

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.client.calls import Answer, Call
from luxrelay.client.connection import Connection, connect, explain_token, file_errors
from luxrelay.client.http import AsyncRelayClient
from luxrelay.client.stream import Retry, may_retry
from luxrelay.client.values import Checks
from luxrelay.errors import (
    ClientArgumentError,
    ClientRefusedError,
    ClientUnreachableError,
    LuxRelayError,
)
from luxrelay.files import locked, read_bounded, write_whole
from luxrelay.text import parse_json

LOG: Final = logging.getLogger("luxrelay.client")
RETRY: Final = Retry(most_s=2.0)
"""Pauses between attempts where the relay names none."""
WAIT_S: Final = 60.0
"""Seconds that a caller waits for a relay which takes nothing."""
_STATE_BYTES_MAX: Final = 64 * 1024 * 1024
_TOPICS_SHOWN: Final = 5
Result = TypeVar("Result")


def _expect(value: object, kind: type, where: str, hint: str) -> None:
    if not isinstance(value, kind):
        what = f"{kind.__name__} is expected, not {type(value).__name__}"
        raise ClientArgumentError(what, where=where, hint=hint)


class TopicUser(ABC):
    """Uses one topic of a relay, with tasks that live as long as its ``async with``."""

    def __init__(self, topic: str, relay: Connection | None) -> None:
        _expect(topic, str, "topic", 'give one topic as text, such as "/chat/1/room"')
        if relay is not None:
            _expect(relay, Connection, "relay", "give relay=connect(url, token)")
        self.topic = topic
        """The content topic."""
        try:
            self._parent: NamespaceId = topic_namespace(topic)
        except UnicodeEncodeError as error:
            raise ClientArgumentError("the topic is not UTF-8", where="topic") from error
        self._relay = relay or connect()
        self._client = self._relay.async_client()
        self._stack = AsyncExitStack()
        self._failure: Exception | None = None
        self._entered = self._closed = False
        self._receiver: anyio.TaskInfo | None = None
        """The task that was given the last message."""
        self._change: anyio.Event | None = None

    async def __aenter__(self) -> Self:
        if self._entered:
            raise ClientArgumentError("it was opened before", where=self.topic, hint="make another")
        self._entered = True
        self._stack.push_async_callback(self._client.aclose)
        try:
            await self._open()
        except BaseException as error:
            explain_token(error, self._relay.token_source)
            await self._end()
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            await self.finish(error, by_receiver=self._receiver == anyio.get_current_task())
        finally:
            await self._end()

    async def finish(
        self, error: BaseException | None = None, *, by_receiver: bool = False
    ) -> None:
        """Flush or save, once.

        Args:
            error: What ended the block.
            by_receiver: Who has the last message has left the block; nobody else knows its fate.

        """
        if self._closed:
            return
        if error is None and by_receiver:
            self._handled()
        try:
            await self._close(error)
        except LuxRelayError as second:
            if error is None or isinstance(error, SystemExit):
                raise
            if second is not error:  # the first error is the one to be raised
                LOG.warning("%s", second)
        finally:
            self._closed = True
            self._notify()

    @abstractmethod
    async def _open(self) -> None:
        """Reach the relay and start the tasks."""

    @abstractmethod
    async def _close(self, error: BaseException | None) -> None:
        """Flush or save."""

    def _handled(self) -> None:  # noqa: B027  a publisher has none
        """Count the last message that was given out as handled."""

    async def _end(self) -> None:
        self._closed = True
        await self._stack.aclose()  # without the caller's error, which a task group would wrap

    async def _start(self, *jobs: Callable[[], Awaitable[None]]) -> None:
        tasks = await self._stack.enter_async_context(anyio.create_task_group())
        self._stack.callback(tasks.cancel_scope.cancel)
        for job in jobs:
            tasks.start_soon(self._guarded, job)

    async def _guarded(self, job: Callable[[], Awaitable[None]]) -> None:
        try:
            await job()
        except Exception as error:  # noqa: BLE001 - raised by the application's next call
            explain_token(error, self._relay.token_source)
            self._failure = self._failure or error
            self._notify()

    def _notify(self) -> None:
        change, self._change = self._change, None
        if change is not None:
            change.set()

    async def _changed(self) -> None:
        self._change = self._change or anyio.Event()
        await self._change.wait()

    def _require_open(self) -> None:
        if self._closed or not self._entered:
            raise ClientArgumentError(
                "it is not open", where=self.topic, hint="use it inside its `with` block"
            )

    async def _first(self, call: Callable[[], Awaitable[Result]]) -> Result:
        """Return the result of a call at opening; a busy relay has longer than an absent one."""
        began, failures = anyio.current_time(), 0
        while True:
            try:
                return await call()
            except (ClientUnreachableError, ClientRefusedError) as error:
                told = error.retry_after if isinstance(error, ClientRefusedError) else None
                allowed_s = max(self._relay.connect_s, WAIT_S if told else 0)
                left_s = began + allowed_s - anyio.current_time()
                if not may_retry(error) or left_s <= 0:
                    raise
            failures += 1
            await anyio.sleep(min(left_s, told or RETRY.pause_s(failures)))

    async def _limits(self) -> dict[str, int]:
        """Return the numbers of ``/v1/limits``, and check signatures as the network makes them."""
        said = await self._client.described("/v1/limits")
        bound = str(said.get("network", "")) if said.get("signing") == "bound" else ""
        self._client.checks = Checks(bound_network=bound)
        return {name: value for name, value in said.items() if isinstance(value, int) and value > 0}


async def patiently(call: Callable[[], Awaitable[Result]]) -> Result:
    """Return the result of one request, waiting out a rate for `WAIT_S`.

    Work of several requests that began anew at each refusal would never end under a low rate.
    """
    until = anyio.current_time() + WAIT_S
    while True:
        try:
            return await call()
        except ClientRefusedError as error:
            wait_s = error.retry_after or RETRY.most_s
            if error.status != 429 or anyio.current_time() + wait_s > until:
                raise
        await anyio.sleep(wait_s)


def interrupted(error: BaseException | None) -> bool:
    """Return whether a block was left by cancellation or Ctrl-C, after which nothing waits."""
    return error is not None and not isinstance(error, Exception | SystemExit)


def as_bytes(payload: bytes | str) -> bytes:
    """Return a payload that cannot change any more; text as UTF-8."""
    try:
        return payload.encode() if isinstance(payload, str) else bytes(memoryview(payload))
    except (TypeError, UnicodeEncodeError) as error:
        raise ClientArgumentError(
            f"this {type(payload).__name__} is neither bytes nor UTF-8 text",
            where="payload",
            hint="encode it first, for example with json.dumps",
        ) from error


async def not_carried(client: AsyncRelayClient, topic: str) -> ClientRefusedError:
    """Return the error for a topic that a relay does not carry, with some that it does."""

    def read(answer: Answer) -> list[str]:
        return sorted(
            str(each["contentTopic"] or each["namespaceId"])
            for each in json.loads(answer.body)["policies"]
        )

    others = ""
    with suppress(LuxRelayError):
        names = await client.call(Call(target="/v1/policies", read=read))
        shown = ", ".join(names[:_TOPICS_SHOWN])[:400] + ", ..." * (len(names) > _TOPICS_SHOWN)
        others = f" (it carries {len(names):,}: {shown})" if names else " (it carries none)"
    error = ClientRefusedError(
        f"the relay does not carry {topic}{others}",
        where=client.endpoint.place,
        hint="check the spelling, or have its operator add a [[namespace]] with this "
        'content_topic, or set gossip.carry = "open"',
    )
    error.status = 404
    return error


class StateFile:
    """A JSON file that one process at a time keeps for one namespace; without a path, nothing."""

    def __init__(self, path: Path | str | None, what: str, owner: NamespaceId) -> None:
        self._path = None if path is None else Path(path)
        self._what = what
        self._owner = owner.hex()

    @contextmanager
    def held(self, restore: Callable[[Any], None]) -> Iterator[None]:
        """Lock the file and give its content, if there is any, to ``restore``.

        Raises:
            ClientFileError: it is damaged, in use, or of another namespace.

        """
        with ExitStack() as stack:
            if (path := self._path) is not None:
                with file_errors(path, self._what):
                    stack.enter_context(locked(path.with_name(f"{path.name}.lock"), wait_s=0))
                    if path.exists():
                        said = parse_json(read_bounded(path, _STATE_BYTES_MAX))
                        if said["namespace"] != self._owner:
                            raise OSError(0, "it is of another topic or key")
                        restore(said)
            yield

    async def save(self, content: Callable[[], dict[str, Any]]) -> None:
        """Write the file whole and durably, also in a task that is cancelled.

        Raises:
            ClientFileError: the disk refuses.

        """
        if self._path is not None:
            data = json.dumps({"namespace": self._owner, **content()}).encode()
            with file_errors(self._path, self._what), anyio.CancelScope(shield=True):
                try:
                    await anyio.to_thread.run_sync(write_whole, self._path, data)
                except RuntimeError:  # the interpreter is ending and starts no thread
                    write_whole(self._path, data)


Inner = TypeVar("Inner", bound=TopicUser)


class BlockingForm(Generic[Inner]):
    """Runs an asynchronous object in a thread; open at once, closed at exit at the latest."""

    def __init__(self, inner: Inner) -> None:
        self._inner = inner
        self._receiver: threading.Thread | None = None
        self._stack = ExitStack()
        self._portal = self._stack.enter_context(anyio.from_thread.start_blocking_portal())
        try:
            self._portal.start_task(self._hold)
        except BaseException:
            self._stack.__exit__(*sys.exc_info())
            raise
        self._stack.callback(self._portal.call, self._portal.stop, True)
        self._open = True
        atexit.register(self._at_exit)

    async def _hold(self, *, task_status: Any) -> None:
        async with self._inner:
            task_status.started()
            await anyio.sleep_forever()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._finish(error, by_receiver=self._receiver is threading.current_thread())

    def _finish(self, error: BaseException | None, *, by_receiver: bool = False) -> None:
        if not self._open:
            return
        atexit.unregister(self._at_exit)
        try:
            self._call(lambda: self._inner.finish(error, by_receiver=by_receiver))
        finally:
            self._open = False
            self._stack.close()

    def close(self) -> None:
        """Flush or save, once. The last message does not count as handled: ``ack`` says that."""
        self._finish(None)

    def _at_exit(self) -> None:
        # It is not known whether the program ended well, so no message counts as handled.
        self._finish(getattr(sys, "last_value", None) or SystemExit())

    def _receive(
        self, receive: Callable[[float | None], Awaitable[Result]], timeout_s: float | None
    ) -> Result | None:
        self._receiver = threading.current_thread()
        return self._call(receive, timeout_s) if self._open else None

    def _call(self, call: Callable[..., Awaitable[Result]], *values: object) -> Result:
        if not self._open:
            raise ClientArgumentError(
                "it is not open", where=self._inner.topic, hint="make another"
            )
        future = self._portal.start_task_soon(call, *values)
        try:
            return future.result()
        finally:
            future.cancel()  # after Ctrl-C
