"""`RelayClient` and `AsyncRelayClient`: publish, query, heads, gaps and blobs of a relay.

The blocking client keeps one connection, the asynchronous one a few; a connection that was closed
meanwhile is opened again. Every call may be made again: publishing what is stored already is
answered as stored.

Source: docs/reference/http.md.
"""

import copy
import os
import ssl
import threading
from collections.abc import AsyncGenerator, Iterator, Sequence
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import Any, Final, Self

from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus.answers import Head, SeqRange
from luxrelay.bus.proofs.storage_receipt import TIMEOUT_MS
from luxrelay.bus.verdict import Receipt
from luxrelay.client import calls
from luxrelay.client.calls import Call, Query, Search, _policy, _publish_policy
from luxrelay.client.core.firms import ListedFirms
from luxrelay.client.exchange import Endpoint, Exchanges
from luxrelay.client.io.credentials import ClientCredentials, TokenCallback
from luxrelay.client.io.transport import AsyncLine, Line
from luxrelay.client.io.waiting import LateError, StallLimit
from luxrelay.client.values import (
    Checks,
    CountedQuota,
    FollowedNamespace,
    Message,
    Outgoing,
    Page,
    checked_sidecar,
    sidecar_commitment,
)
from luxrelay.client.wire import replicas as _replicas
from luxrelay.errors import ClientRefusedError, ClientUnreachableError

LINES_MAX: Final = 8
"""Connections that an asynchronous client keeps for later calls."""
TIMEOUT_S: Final = 30.0
"""Seconds that a connection, an answer or a frame has, and more for the bytes it brings."""


class RelayClient:
    """A blocking client of one relay; any thread may call it, one call at a time.

    Args:
        address: ``host:port`` of the gateway, or its http or https URL, which may have a path.
        token: Bearer token; empty for calls that need none. A function that returns one is called
            before the first request, and again when the relay refuses the token.
        checks: What to verify in each message; by default its signature.
        timeout_s: Timeout for connecting, and for each response from its last progress; sending
            has one second more for every 8 KiB. A silent stream is pinged after 7 s, and counts as
            lost after a further third of this, but not before 10 s.
        tls: SSL context for https; by default the system's authorities and those in the file
            ``LUXRELAY_CA_FILE`` are trusted.
        token_in_clear: Allow sending the token to another machine without TLS, over a connection
            that is otherwise protected.

    Raises:
        ClientArgumentError: the address or token is invalid, or the token would be sent
            unencrypted.
    """

    def __init__(
        self,
        address: str,
        *,
        token: str | TokenCallback = "",
        checks: Checks | None = None,
        timeout_s: float = TIMEOUT_S,
        tls: ssl.SSLContext | None = None,
        token_in_clear: bool = False,
    ) -> None:
        """Connect at the first call."""
        self._credentials = ClientCredentials(
            address, token, timeout_s, token_in_clear=token_in_clear
        )
        self.endpoint: Endpoint = self._credentials.endpoint
        """Where the relay is."""
        self.checks = checks or Checks()
        """What is checked of each message."""
        self._timeout_s = timeout_s
        self._tls = tls
        self._stall: StallLimit | None = None
        self._listed: tuple[ListedFirms, int] | None = None
        self._locks: dict[int, threading.RLock] = {}
        self._idle: list[tuple[Line, Exchanges]] = []
        self.posts_repeated = 0
        """POST requests that were sent again because a kept connection ended without an answer."""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection; a later call opens a new one."""
        with self._lock():
            while self._idle:
                self._idle.pop()[0].close()

    def name_topic(self, content_topic: str) -> None:
        """Send a topic's name with later requests: for patterns, and for a token's prefix."""
        self._credentials.name_topic(content_topic)

    def connect(self) -> Line:
        """Open a separate connection for a stream.

        Raises:
            ClientUnreachableError: the relay cannot be reached.
        """
        return Line.open(self.endpoint, self._timeout_s, self._tls, stall=self._stall)

    def call[Result](self, call: Call[Result]) -> Result:
        """Return the result of a call.

        Raises:
            ClientUnreachableError: the relay cannot be reached, or was silent for too long.
            ClientRefusedError: it refused.
            ClientRemoteError: its answer cannot be used.
        """
        return self._credentials.run(partial(self._call, call))

    def _call[Result](self, call: Call[Result]) -> Result:
        with self._lock():
            while True:
                fresh = not self._idle
                line, exchanges = self._dial() if fresh else self._idle.pop()
                if not fresh and line.stale:
                    line.close()
                    continue
                try:
                    return line.run(exchanges.request(call))
                except ClientUnreachableError as error:
                    error.came = bytes(exchanges.came)
                    if fresh or exchanges.begun or isinstance(error, LateError):
                        raise  # else a connection kept from an earlier call ended just now
                    self.posts_repeated += call.method == "POST"
                finally:
                    if exchanges.reusable and not self._idle:
                        self._idle.append((line, exchanges))
                    else:
                        line.close()

    def publish(
        self,
        messages: Sequence[Outgoing],
        *,
        replicas: int | None = None,
        trusted_relays: Sequence[str] = (),
        wait_s: float = TIMEOUT_MS / 1000,
    ) -> list[Receipt]:
        """Publish messages and return a receipt for each, once all have a verdict.

        A refused message is reported in its receipt. One call takes up to 256 messages and 8 MiB,
        unless the relay's ``/v1/limits`` says otherwise.

        Args:
            messages: The signed messages.
            replicas: Relays that must have synced each message; by default the relay decides.
            trusted_relays: The peer ids whose storage receipts count; by default those that the
                relay names.
            wait_s: How long the relay waits for the replicas: 30 s and half of the client's
                ``timeout_s`` at most.

        Raises:
            ReplicationError: a stored message has too few valid storage receipts; publish it again.
            ClientUnreachableError: there was no response; publishing again is safe.
            ClientRefusedError: the whole call was refused.
            ClientRemoteError: the response cannot be used.
        """
        wanted = _replicas.checked_request(
            replicas, trusted_relays, min(wait_s, self._timeout_s / 2)
        )
        return self.call(_replicas.publish(messages, replicas, wanted))

    def receipt(self, digest: bytes) -> Receipt:
        """Return the current receipt of a message that was published to this relay."""
        return self.call(calls.receipt(digest))

    def quota(self, account: bytes) -> CountedQuota:
        """Return the usage that the relay has recorded for a prepaid quota, by its hash."""
        return self.call(calls.quota(account))

    def page(self, query: Query | Search) -> Page:
        """Return one page of a namespace, or of all namespaces in timestamp order."""
        return self.call(calls.query(query, self.checks))

    def messages(self, query: Query | Search) -> Iterator[Message]:
        """Yield every message of a query, page by page."""
        while True:
            page = self.page(query)
            yield from page.messages
            if not page.has_more:
                return
            query = replace(query, cursor=page.next_cursor)

    def head(self, namespace_id: NamespaceId) -> Head:
        """Return the head of a namespace."""
        return self.call(calls.head(namespace_id))

    def heads(self, parent: NamespaceId | None = None) -> Iterator[Head]:
        """Yield the heads of a namespace and its lanes, or of all namespaces."""
        cursor = ""
        while True:
            found, cursor = self.call(calls.heads(parent, cursor))
            yield from found
            if not cursor:
                return

    def gaps(self, namespace_id: NamespaceId) -> list[SeqRange]:
        """Return the first and last sequence of each gap below the latest message."""
        return self.call(calls.gaps(namespace_id))

    def blob(self, commitment: bytes, first: int = 0, last: int | None = None) -> bytes:
        """Return a blob, or its bytes from ``first`` to ``last``, both inclusive.

        An interrupted download resumes at the byte reached, up to `calls.RESUMES_MAX` times, as
        long as each attempt makes progress.
        """
        reading = calls.BlobReading(commitment, first, last)
        while True:
            try:
                return reading.whole(self.call(reading.call()))
            except ClientUnreachableError as error:
                reading.broke(error)

    def policy(self, namespace_id: NamespaceId) -> dict[str, Any]:
        """Return a namespace's policies in force and its versions, as parsed JSON."""
        return self.call(_policy(namespace_id))

    def publish_policy(
        self, namespace_id: NamespaceId, documents: Sequence[bytes], *, backdate: bool = False
    ) -> dict[str, Any]:
        """Publish later versions of a policy to all relays; return what `policy` does then.

        Args:
            namespace_id: The namespace.
            documents: Encoded `SignedPolicy` documents, oldest first.
            backdate: Allow a start more than 30 s ago, which invalidates messages sent since.

        Raises:
            ClientRefusedError: a document is refused, and none was taken.
        """
        return self.call(_publish_policy(namespace_id, documents, backdate=backdate))

    def followed(self) -> list[FollowedNamespace]:
        """Return the namespaces that the relay follows; needs the admin listener."""
        return self.call(calls.followed())

    def follow(
        self,
        namespace_id: NamespaceId | None = None,
        *,
        content_topic: str = "",
        documents: Sequence[bytes] = (),
    ) -> FollowedNamespace:
        """Make the relay follow a namespace, also after restarts; needs the admin listener.

        Args:
            namespace_id: The namespace; give this or ``content_topic``.
            content_topic: The topic from which the id is derived.
            documents: Its signed policies, oldest first; none for the default policy.

        Raises:
            ClientRefusedError: a document is invalid, or the relay follows too many namespaces.
        """
        return self.call(calls.follow(namespace_id, content_topic, documents))

    def unfollow(self, namespace_id: NamespaceId) -> None:
        """Make the relay stop following a namespace; stored messages stay until they expire."""
        self.call(calls.unfollow(namespace_id))

    def announce_block(self, state: str, height: int, block_hash: bytes) -> int:
        """Have a validator announce a ``proposed`` or ``finalized`` block at its admin listener.

        Returns:
            The number of peers that it was sent to.

        Raises:
            ClientRefusedError: the relay is not a validator, or has announced another finalized
                block of that height.
        """
        return self.call(calls.announce_block(state, height, block_hash))

    def sidecar(self, header: MsgHeader) -> bytes:
        """Return the TFHE sidecar that a header refers to, verified (LP-6411 §2.10).

        Raises:
            ClientArgumentError: the header refers to none.
            ClientRefusedError: the relay does not have it.
            ClientRemoteError: the relay sent a different one.
        """
        return checked_sidecar(header, self.blob(sidecar_commitment(header)))

    def described(self, path: str) -> dict[str, Any]:
        """Return the relay's ``/v1/status``, ``/v1/limits`` or ``/v1/peers`` as parsed JSON."""
        return self.call(calls.described(path))

    def _dial(self) -> tuple[Line, Exchanges]:
        try:
            line = Line.open(
                self.endpoint, self._timeout_s, self._tls, for_calls=True, stall=self._stall
            )
        except (ClientUnreachableError, ClientRefusedError) as error:
            error.unsent = True
            raise
        return line, Exchanges(self.endpoint)

    def _lock(self) -> threading.RLock:
        # One a process, since a fork may copy it locked; reentrant for signal handlers.
        return self._locks.setdefault(os.getpid(), threading.RLock())


class AsyncRelayClient:
    """`RelayClient` for asyncio or trio; calls may run concurrently.

    Args and errors are those of `RelayClient`.
    """

    def __init__(
        self,
        address: str,
        *,
        token: str | TokenCallback = "",
        checks: Checks | None = None,
        timeout_s: float = TIMEOUT_S,
        tls: ssl.SSLContext | None = None,
        token_in_clear: bool = False,
    ) -> None:
        """Connect at the first call."""
        self._credentials = ClientCredentials(
            address, token, timeout_s, token_in_clear=token_in_clear
        )
        self.endpoint: Endpoint = self._credentials.endpoint
        """Where the relay is."""
        self.checks = checks or Checks()
        """What is checked of each message."""
        self._timeout_s = timeout_s
        self._tls = tls
        self._stall: StallLimit | None = None
        self._listed: tuple[ListedFirms, int] | None = None
        self._idle: list[tuple[AsyncLine, Exchanges]] = []
        self._headers: dict[str, str] = {}
        """The headers that every request carries, in addition to the credentials."""
        self.posts_unsent = 0
        """POST calls that failed for want of a connection."""
        self.posts_repeated = 0
        """POST requests that were sent again because a kept connection ended without an answer."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Close the idle connections; a later call opens a new one."""
        while self._idle:
            await self._idle.pop()[0].aclose()

    def _with_headers(self, headers: dict[str, str]) -> Self:
        """Return a client on the same connections, with headers and counts of its own."""
        other = copy.copy(self)
        other._headers = headers  # noqa: SLF001
        return other

    def name_topic(self, content_topic: str) -> None:
        """Send a topic's name with later requests; see `RelayClient.name_topic`."""
        self._credentials.name_topic(content_topic)

    async def connect(self) -> AsyncLine:
        """Open a separate connection for a stream."""
        return await self._open_line(None)

    async def _open_line(self, timeout_s: float | None) -> AsyncLine:
        timeout_s = timeout_s or self._timeout_s
        return await AsyncLine.open(self.endpoint, timeout_s, self._tls, stall=self._stall)

    async def call[Result](self, call: Call[Result]) -> Result:
        """Return the result of a call; errors are those of `RelayClient.call`."""
        return await self._credentials.run_async(partial(self._call, call))

    async def _call[Result](self, call: Call[Result]) -> Result:
        if self._headers:
            call = replace(call, headers={**call.headers, **self._headers})
        while True:
            fresh = not self._idle
            line, exchanges = await self._dial(call) if fresh else self._idle.pop()
            if not fresh and line.stale:
                await line.aclose()
                continue
            try:
                result = await line.run(exchanges.request(call))
            except ClientUnreachableError as error:
                error.came = bytes(exchanges.came)
                if fresh or exchanges.begun or isinstance(error, LateError):
                    raise
                self.posts_repeated += call.method == "POST"
                continue  # a connection kept from an earlier call ended just now
            finally:
                if exchanges.reusable and len(self._idle) < LINES_MAX:
                    self._idle.append((line, exchanges))
                else:
                    await line.aclose()
            return result

    async def _dial[Result](self, call: Call[Result]) -> tuple[AsyncLine, Exchanges]:
        try:
            line = await AsyncLine.open(
                self.endpoint, self._timeout_s, self._tls, for_calls=True, stall=self._stall
            )
        except (ClientUnreachableError, ClientRefusedError) as error:
            error.unsent = True
            self.posts_unsent += call.method == "POST"
            raise
        return line, Exchanges(self.endpoint)

    async def publish(
        self,
        messages: Sequence[Outgoing],
        *,
        replicas: int | None = None,
        trusted_relays: Sequence[str] = (),
        wait_s: float = TIMEOUT_MS / 1000,
    ) -> list[Receipt]:
        """Return a receipt for each message; see `RelayClient.publish`."""
        wanted = _replicas.checked_request(
            replicas, trusted_relays, min(wait_s, self._timeout_s / 2)
        )
        return await self.call(_replicas.publish(messages, replicas, wanted))

    async def receipt(self, digest: bytes) -> Receipt:
        """Return the current receipt of a message that was published to this relay."""
        return await self.call(calls.receipt(digest))

    async def quota(self, account: bytes) -> CountedQuota:
        """Return the usage that the relay has recorded for a prepaid quota, by its hash."""
        return await self.call(calls.quota(account))

    async def page(self, query: Query | Search) -> Page:
        """Return one page of a namespace, or of all namespaces in timestamp order."""
        return await self.call(calls.query(query, self.checks))

    async def messages(self, query: Query | Search) -> AsyncGenerator[Message]:
        """Yield every message of a query, page by page."""
        while True:
            page = await self.page(query)
            for message in page.messages:
                yield message
            if not page.has_more:
                return
            query = replace(query, cursor=page.next_cursor)

    async def head(self, namespace_id: NamespaceId) -> Head:
        """Return the head of a namespace."""
        return await self.call(calls.head(namespace_id))

    async def heads(self, parent: NamespaceId | None = None) -> AsyncGenerator[Head]:
        """Yield the heads of a namespace and its lanes, or of all namespaces."""
        cursor = ""
        while True:
            found, cursor = await self.call(calls.heads(parent, cursor))
            for head in found:
                yield head
            if not cursor:
                return

    async def gaps(self, namespace_id: NamespaceId) -> list[SeqRange]:
        """Return the first and last sequence of each gap below the latest message."""
        return await self.call(calls.gaps(namespace_id))

    async def blob(self, commitment: bytes, first: int = 0, last: int | None = None) -> bytes:
        """Return a blob, or a range of its bytes; see `RelayClient.blob`."""
        reading = calls.BlobReading(commitment, first, last)
        while True:
            try:
                return reading.whole(await self.call(reading.call()))
            except ClientUnreachableError as error:
                reading.broke(error)

    async def policy(self, namespace_id: NamespaceId) -> dict[str, Any]:
        """Return a namespace's policies in force and its versions, as parsed JSON."""
        return await self.call(_policy(namespace_id))

    async def publish_policy(
        self, namespace_id: NamespaceId, documents: Sequence[bytes], *, backdate: bool = False
    ) -> dict[str, Any]:
        """Publish later versions of a policy, as `RelayClient.publish_policy` does."""
        return await self.call(_publish_policy(namespace_id, documents, backdate=backdate))

    async def followed(self) -> list[FollowedNamespace]:
        """Return the namespaces that the relay follows; needs the admin listener."""
        return await self.call(calls.followed())

    async def follow(
        self,
        namespace_id: NamespaceId | None = None,
        *,
        content_topic: str = "",
        documents: Sequence[bytes] = (),
    ) -> FollowedNamespace:
        """Make the relay follow a namespace; see `RelayClient.follow`."""
        return await self.call(calls.follow(namespace_id, content_topic, documents))

    async def unfollow(self, namespace_id: NamespaceId) -> None:
        """Make the relay stop following a namespace; stored messages stay until they expire."""
        await self.call(calls.unfollow(namespace_id))

    async def announce_block(self, state: str, height: int, block_hash: bytes) -> int:
        """Have a validator announce a block; see `RelayClient.announce_block`."""
        return await self.call(calls.announce_block(state, height, block_hash))

    async def sidecar(self, header: MsgHeader) -> bytes:
        """Return the TFHE sidecar that a header refers to; see `RelayClient.sidecar`."""
        return checked_sidecar(header, await self.blob(sidecar_commitment(header)))

    async def described(self, path: str) -> dict[str, Any]:
        """Return the relay's ``/v1/status``, ``/v1/limits`` or ``/v1/peers`` as parsed JSON."""
        return await self.call(calls.described(path))
