"""`Publisher` and `AsyncPublisher`: payloads in, stored messages out, in order and once.

Each is one `PublishLane` on a core of its own; `Client` is for many topics.

Source: docs/reference/publishing.md.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import anyio.lowlevel

from luxrelay.bus import FeePayer, NamespaceId, SigningKey, TFHECiphertext
from luxrelay.bus._pack import Row
from luxrelay.bus._pack import pack as packed
from luxrelay.bus.prepaid import PrepaidPayer
from luxrelay.bus.verdict import Receipt
from luxrelay.client._arguments import as_bytes, optional_timeout
from luxrelay.client._blocking.form import FORKED_SEND_S, BlockingForm
from luxrelay.client._config import PublisherConfig as PublisherConfig  # noqa: PLC0414
from luxrelay.client._core.envelope import PayloadWrapper
from luxrelay.client._core.lanes.lane import PublishLane, close_lanes
from luxrelay.client._core.lanes.sender import PublisherStats as PublisherStats  # noqa: PLC0414  its public path
from luxrelay.client._core.topics import namespace_of
from luxrelay.client._io.multiplexed_relay import SocketUse
from luxrelay.client._sender import make_sender
from luxrelay.client._sender import sender_key as sender_key  # noqa: PLC0414
from luxrelay.client._state.recorder import Recorder
from luxrelay.client.connection import Connection
from luxrelay.client.running import AsyncForm
from luxrelay.errors import ClientArgumentError, ClientFileError

_sender = make_sender


class AsyncPublisher(AsyncForm):
    """Publishes to a topic on asyncio or trio; open it with ``async with``.

    Messages go into the key's lane. Leaving the block flushes the queue, unless the block is
    cancelled.

    Args:
        topic: Content topic, such as ``/chat/1/room``.
        key: The sender's key, or the path of its file, which is created if missing. None generates
            a new key, and so a new lane, each time.
        relay: The result of `connect`; by default ``connect()``.
        state: File in which messages are recorded before they are sent. A later run sends any that
            remain, and never reuses a sequence, even if the relay has lost its store.
        config: Queue limits and timeouts.
        fee: Pays for each message. One that no prepaid quota covers is refused with code 1007.
        replicas: A message counts as stored when so many relays, 16 at most, have synced it with
            its blob and signed for that. One that has too few is sent again; after ``wait_s``,
            `luxrelay.errors.ReplicationError` says how many have it. Above 1, a publisher with a
            key file and without ``state`` records its messages in the user's state folder.
        trusted_relays: The peer ids whose signatures count. By default the relay and those that it
            names, which protects against lost disks but not against a dishonest relay.
        kzg: Commit to payloads with KZG instead of SHA3-256. It needs ``luxrelay[kzg]`` here, on
            the relays and at the subscribers, and takes about a second of CPU for each MiB.
        pack: Have ``send`` put the records that are waiting into one signed message, for which
            readers use `TopicMessage.records`. ``stats`` then counts records.

    Raises:
        ClientUnreachableError: the relay cannot be reached on opening.
        ClientRefusedError: the relay refuses the token, which needs the scopes read and publish.
        ClientFileError: the state file is damaged, in use, or belongs to another topic or key.
        KeyFileError: the key file cannot be used.
    """

    _ends_unreferenced = True

    def __init__(
        self,
        topic: str,
        key: SigningKey | Path | str | None = None,
        *,
        relay: Connection | None = None,
        state: Path | str | None = None,
        config: PublisherConfig | None = None,
        fee: PrepaidPayer | FeePayer | None = None,
        replicas: int = 1,
        trusted_relays: Sequence[str] = (),
        kzg: bool = False,
        pack: bool = False,
    ) -> None:
        parent = namespace_of(topic)
        super().__init__(topic, relay, SocketUse.IF_PLENTY)
        self.topic = topic
        """The content topic."""
        self._sender = _sender(
            key,
            config,
            recorder=partial(Recorder, state=state),
            fee=fee,
            replicas=replicas,
            trusted_relays=trusted_relays,
            kzg=kzg,
            pack=pack,
        )
        self._lane = PublishLane(self._core, self._sender, topic, parent)
        self.lane: NamespaceId = self._lane.id
        """Where the messages are, 20 bytes."""
        self._wrapper = PayloadWrapper(self._core, pack=pack)
        self._lazy = False

    @property
    def stats(self) -> PublisherStats:
        """Counts of the messages so far, by outcome."""
        return self._lane.stats

    async def publish(
        self,
        payload: bytes | str,
        *,
        ciphertext: TFHECiphertext | None = None,
        timeout_s: float | None = None,
        attributes: Mapping[str, str] | None = None,
        id: str | None = None,  # noqa: A002
        delay_s: float = 0.0,
    ) -> Receipt:
        """Publish a payload and return its receipt once the relay has stored it.

        A queued message stays queued if the call is cancelled, or times out after ``wait_s``.

        Args:
            payload: 2 MiB at most; text is encoded as UTF-8.
            ciphertext: Content for a TFHE sidecar, which normally needs bound signatures.
            timeout_s: Seconds for the whole call, in place of ``wait_s``. Then the message is
                withdrawn unless a relay may have it; the error's ``withdrawn`` says which.
            attributes: Text that is signed with the payload and counts against its limit: up to 64
                values and 16 KiB. A name is visible ASCII without ``=``.
            id: A group runs one job for the messages with this id, so a job can be submitted again
                after any error; 255 bytes at most.
            delay_s: Seconds before a group delivers the job. The relay refuses more than half of
                the topic's time to live. Other subscribers get the message at once.

        Raises:
            PublishError: the message was refused, ``timeout_s`` has passed, or there was no
                progress for ``wait_s``.
            ClientArgumentError: the payload is too large, or the publisher is not open.
        """
        await anyio.lowlevel.checkpoint_if_cancelled()
        self._require_open()
        timeout_s = optional_timeout(timeout_s)
        blob = self._wrapper.blob(as_bytes(payload), attributes, id, delay_s)
        return await self._lane.publish(blob, ciphertext, timeout_s=timeout_s)

    async def send(
        self,
        payload: bytes | str,
        *,
        ciphertext: TFHECiphertext | None = None,
        attributes: Mapping[str, str] | None = None,
        id: str | None = None,  # noqa: A002
        delay_s: float = 0.0,
    ) -> None:
        """Queue a payload without waiting for its receipt; waits only while the queue is full.

        The arguments are those of `publish`.

        Raises:
            PublishError: an earlier message was refused, or the queue stayed full; this payload is
                not queued.
            ClientArgumentError: the payload is too large, or the publisher is not open.
        """
        await self._core.runtime.share()
        self._require_open()
        blob = self._wrapper.queued(as_bytes(payload), ciphertext, attributes, id, delay_s)
        await self._lane.send(blob, ciphertext)

    async def flush(self) -> None:
        """Wait until every queued message is stored.

        Raises:
            PublishError: a message from `send` or from an earlier run was refused, or there was no
                progress for ``wait_s``.
        """
        self._require_own_loop()
        await self._lane.drain()
        await self._lane.raise_failed()

    async def _publish_blob(
        self, blob: bytes, ciphertext: TFHECiphertext | None = None, timeout_s: float | None = None
    ) -> Receipt:
        """Publish these very bytes, for a caller that has a framing of its own."""
        await anyio.lowlevel.checkpoint_if_cancelled()
        self._require_open()
        return await self._lane.publish(blob, ciphertext, timeout_s=timeout_s)

    async def _send_and_open_intake(
        self, payload: bytes | Row, ciphertext: TFHECiphertext | None, wait_s: float
    ) -> None:
        await self._core.runtime.share()
        self._require_open()
        await self._lane.send(payload, ciphertext, wait_s)
        self._lane.open_intake(payload)

    async def _open(self) -> None:
        self._stack.push_async_callback(self._lane.stop)
        if not self._lazy:
            await self._core.open([self.topic])
            await self._lane.open()

    async def _close(self, error: BaseException | None) -> None:
        await close_lanes([self._lane], error)

    def _in_use(self) -> bool:
        return self._lane.has_queued()

    def _warn_of_unsent(self) -> None:
        self._lane.warn_of_unsent()


class Publisher(BlockingForm[AsyncPublisher]):
    """The blocking form of `AsyncPublisher`, with the same arguments, methods and errors.

    The constructor opens it, and any thread may call it. `close` flushes, as does the end of the
    program. In a forked child it reopens on first use with an empty queue; without a ``key``, the
    child gets its own lane.
    """

    def __init__(
        self,
        topic: str,
        key: SigningKey | Path | str | None = None,
        *,
        relay: Connection | None = None,
        state: Path | str | None = None,
        config: PublisherConfig | None = None,
        fee: PrepaidPayer | FeePayer | None = None,
        replicas: int = 1,
        trusted_relays: Sequence[str] = (),
        kzg: bool = False,
        pack: bool = False,
    ) -> None:
        make = partial(
            AsyncPublisher,
            fee=fee,
            replicas=replicas,
            trusted_relays=trusted_relays,
            kzg=kzg,
            pack=pack,
        )
        super().__init__(make(topic, key, relay=relay, state=state, config=config))
        self._has_state = state is not None
        self._wait_s = self._inner._sender.config.wait_s  # noqa: SLF001
        self._again = partial(
            make,
            topic,
            # Not the file: a worker may have given up the right to read it.
            None if key is None else self._inner._sender.key,  # noqa: SLF001
            relay=self._inner._relay,  # noqa: SLF001
            state=None if state is None else Path(state).absolute(),
            config=self._inner._sender.config,  # noqa: SLF001
        )

    def _reopen(self) -> None:
        inner = self._again()
        inner._lazy = not self._has_state  # noqa: SLF001  so the first call keeps its own timeout
        try:
            self._run(inner, forked=True)
        except ClientFileError as error:
            error.hint = "it was opened before a fork: give each process a state file of its own"
            raise

    @property
    def lane(self) -> NamespaceId:
        """The id of the lane that the messages go into, 20 bytes."""
        return self._inner.lane

    @property
    def stats(self) -> PublisherStats:
        """Counts of the messages so far, by outcome."""
        inner = self._inner

        async def read() -> PublisherStats:
            return inner.stats

        with suppress(ClientArgumentError):  # it is closed, so nothing changes them any more
            return self._call(read)
        return inner.stats

    def publish(
        self,
        payload: bytes | str,
        *,
        ciphertext: TFHECiphertext | None = None,
        timeout_s: float | None = None,
        attributes: Mapping[str, str] | None = None,
        id: str | None = None,  # noqa: A002
        delay_s: float = 0.0,
    ) -> Receipt:
        """Return the receipt of a payload once it is stored; see `AsyncPublisher.publish`."""
        call = partial(
            self._inner.publish,
            ciphertext=ciphertext,
            timeout_s=timeout_s,
            attributes=attributes,
            id=id,
            delay_s=delay_s,
        )
        return self._call(call, payload, publish_s=optional_timeout(timeout_s) or self._wait_s)

    def send(
        self,
        payload: bytes | str,
        *,
        ciphertext: TFHECiphertext | None = None,
        attributes: Mapping[str, str] | None = None,
        id: str | None = None,  # noqa: A002
        delay_s: float = 0.0,
    ) -> None:
        """Queue a payload; see `AsyncPublisher.send`.

        Outside a ``with`` block it also flushes in a process that may end without notice: a
        pool's worker, or the child of a plain fork that has inherited the publisher. The latter,
        a web server's worker for example, publishes with ``timeout_s=10`` unless ``wait_s`` is set.
        Under gunicorn, a full queue is likewise waited for only 10 s.
        """
        inner = self._inner
        blob = inner._wrapper.queued(as_bytes(payload), ciphertext, attributes, id, delay_s)  # noqa: SLF001
        if self._may_serve_requests(wait_s := self._wait_s):
            whole = packed([blob]) if isinstance(blob, tuple) else blob
            publish = partial(inner._publish_blob, whole, ciphertext)  # noqa: SLF001
            self._call(publish, FORKED_SEND_S, publish_s=FORKED_SEND_S)
            return
        if ciphertext or not (self._open and inner._lane.send_here(blob)):  # noqa: SLF001
            wait_s = self._wait_for_room_s(wait_s)
            self._call(inner._send_and_open_intake, blob, ciphertext, wait_s, publish_s=wait_s)  # noqa: SLF001
        self._secure_queue(self._kept.flush)

    def flush(self) -> None:
        """Return once everything is stored; see `AsyncPublisher.flush`."""
        self._call(self._inner.flush, publish_s=self._wait_s)

    def _publish_blob(self, blob: bytes) -> Receipt:
        return self._call(self._inner._publish_blob, blob)  # noqa: SLF001
