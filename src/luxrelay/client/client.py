"""`Client` and `AsyncClient`: any number of topics through one connection to a relay.

Subscribers, responders and workers are imported by the methods that make them, so a program that
only publishes starts sooner. In a `Client` those run in the caller's thread, as `LoopThread` needs.

Source: docs/tutorial/get-started.md, docs/development/architecture.md.
"""

# Public signatures name types that are not imported at run time, and `inspect` would evaluate them.
from __future__ import annotations

# ruff: noqa: PLC0415
import threading
from asyncio import AbstractEventLoop, _get_running_loop
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, cast

import anyio
import anyio.lowlevel

from luxrelay.bus import FeePayer, NamespaceId, SigningKey, TFHECiphertext, lane, sender_address
from luxrelay.bus.model.groups import WINDOW_MAX
from luxrelay.bus.model.history import HISTORY_LIMIT_DEFAULT
from luxrelay.bus.model.topics import TopicInfo
from luxrelay.bus.prepaid import PrepaidPayer
from luxrelay.bus.records.dead_letter import DeadLetter
from luxrelay.bus.verdict import Receipt
from luxrelay.client.arguments import StateFiles, as_bytes, optional_timeout, state_paths
from luxrelay.client.blocking.fork_flag import fork_flag
from luxrelay.client.blocking.form import FORKED_SEND_S, BlockingForm
from luxrelay.client.config import IN_FLIGHT, RETRY_DELAYS_S, PublisherConfig, SubscriberConfig
from luxrelay.client.connection import Connection, Tokens, connect
from luxrelay.client.core.backoff import WAIT_S, patiently
from luxrelay.client.core.envelope import PayloadWrapper, with_attributes
from luxrelay.client.core.event_log import log_event
from luxrelay.client.core.history import HistoryPage, read_history
from luxrelay.client.core.lanes.pending import PendingRecords, Sendable
from luxrelay.client.core.lanes.sender import PublisherStats
from luxrelay.client.core.lanes.table import PublishLaneTable
from luxrelay.client.core.moving import leave_if_impaired
from luxrelay.client.core.owners.values import checked_owners
from luxrelay.client.core.requests.caller import TIMEOUT_S, Callers, checked_timeout
from luxrelay.client.core.requests.envelopes import Reply, Request
from luxrelay.client.core.resolved import is_unknown, judged, resolved_call, until_closed
from luxrelay.client.core.senders import addresses
from luxrelay.client.core.topics import name_or_id, namespace_of
from luxrelay.client.io.credentials import TokenCallback
from luxrelay.client.io.failover import ask_first_firm
from luxrelay.client.io.flags import next_turn
from luxrelay.client.io.references import alias
from luxrelay.client.io.tasks import running_task
from luxrelay.client.part import ClientPart, OpensOnUse
from luxrelay.client.sender import make_sender
from luxrelay.client.state.recorder import recorders
from luxrelay.client.values import Event
from luxrelay.client.wire.directory import TopicPager
from luxrelay.errors import ClientArgumentError, ClientFileError

if TYPE_CHECKING:
    from luxrelay.bus.model.resolution import Resolution
    from luxrelay.client import workers
    from luxrelay.client.arrow.table import TableRecords
    from luxrelay.client.core.message import TopicMessage
    from luxrelay.client.core.subscriptions.start import Start
    from luxrelay.client.group import Group
    from luxrelay.client.responder import AsyncResponder, Responder
    from luxrelay.client.subscriber import AsyncSubscriber, Subscriber
    from luxrelay.client.table import AsyncTable, Table

Relays = Connection | str | Sequence[str] | Tokens | None


def _connection(relays: Relays, token: str | TokenCallback | None) -> Connection:
    if not isinstance(relays, Connection):
        return connect(relays, token)
    if token is not None:
        raise ClientArgumentError(
            "a connection has its token", where="token", hint="give it to connect()"
        )
    return relays


def _table_records(topic: str | bytes, table: Any) -> TableRecords:
    """Check the arguments of ``send_arrow``, also the topic of a table without rows."""
    namespace_of(name_or_id(topic))
    try:
        from luxrelay.client.arrow.table import TableRecords
    except ModuleNotFoundError as error:
        what = f"it needs {error.name}, which is not installed"
        hint = "install pyarrow and numpy, as the extra luxrelay[spark] does"
        raise ClientArgumentError(what, where="send_arrow", hint=hint) from error
    return TableRecords(table)


class AsyncClient(OpensOnUse):
    """Publishes, subscribes and makes requests on asyncio or trio, for any number of tasks.

    Open it with ``async with``, or await it and call ``aclose`` later. Closing ends its
    subscriptions and flushes its queue. It keeps one WebSocket to each relay in use.

    Args:
        relays: ``host:port`` or the URL of a relay, or a list of relays of one network: the first
            is used until it fails, then the next. A mapping gives each address its own token. By
            default the current context, or ``127.0.0.1:9643``. For TLS settings and timeouts, give
            the result of `connect`.
        token: Bearer token, or a function that returns one, as `connect` takes it.
        key: The sender's key, or the path of its file, which is created if missing. None generates
            a new key each time.
        config: Timeouts, and the limits of the queue that all topics share.
        fee: Pays for each message. One that no prepaid quota covers is refused with code 1007.
        replicas: A message counts as stored when so many relays, 16 at most, have synced it with
            its blob and signed for that. By default the relay decides: 2 in a cluster, else 1.
            One that has too few is sent again; after ``wait_s``,
            `luxrelay.errors.ReplicationError` says how many have it. Above 1, a client with a key
            file records its messages in the user's state folder, unless ``state`` names a file.
        trusted_relays: The peer ids whose signatures count. By default the relay and those that it
            names, which protects against lost disks but not against a dishonest relay.
        kzg: Commit to payloads with KZG instead of SHA3-256. It needs ``luxrelay[kzg]`` here, on
            the relays and at the subscribers, and takes about a second of CPU for each MiB.
        lazy: Connect at the first use, so that it opens at once while the relays are away. A wrong
            address or token then shows only in that call.
        pack: Whether ``send`` puts the records that are waiting into one signed message. By
            default it does while the client is busy, if the relay allows that for the topic. With
            True it always does, and only ``queue_bytes_max`` limits them. With ``kzg`` it never
            does.
        owners: The address of the owner of each of some topics. There, subscribers, pages, workers
            and requests take a message only if the newest version of the owner's signed policy
            admits its sender, or the owner's closure lists it; others are reported as `Refused`.
            They raise `PolicyError` if the policy needs a provider. Nothing is sent there before
            a relay shows that policy. If it lists readers, records are encrypted for them, and
            decrypted if ``key`` is one; see `luxrelay.errors.DecryptionError`. The context's owners
            count too.
        state: For each of some topics, a file in which its messages are recorded before they are
            sent. A later run sends any that remain when it opens, and never reuses a sequence,
            even if the relay has lost its store.
        encrypted: The topics or patterns whose payloads the application encrypts. To any other
            topic whose policy declares it encrypted, nothing is sent: its messages are refused.

    Raises:
        ClientUnreachableError: no relay can be reached on opening. Later outages are waited out.
        ClientFileError: a state file is damaged, in use, or belongs to another topic or key.
        ClientRefusedError: the relay refuses the token.
        KeyFileError: the key file cannot be used.
    """

    def __init__(
        self,
        relays: Relays = None,
        token: str | TokenCallback | None = None,
        *,
        key: SigningKey | Path | str | None = None,
        config: PublisherConfig | None = None,
        fee: PrepaidPayer | FeePayer | None = None,
        replicas: int | None = None,
        trusted_relays: Sequence[str] = (),
        kzg: bool = False,
        lazy: bool = False,
        pack: bool | None = None,
        owners: Mapping[str, bytes | str] | None = None,
        state: StateFiles | None = None,
        encrypted: Sequence[str | bytes] = (),
    ) -> None:
        relay = _connection(relays, token)
        super().__init__("client", relay)
        self._core.name_owners(checked_owners(relay.owners) | checked_owners(owners))
        self._state = state_paths(state)
        files = {namespace_of(name_or_id(topic)): path for topic, path in self._state.items()}
        sender = make_sender(
            key,
            config,
            recorder=recorders(self._core.runtime, files),
            fee=fee,
            replicas=replicas,
            trusted_relays=trusted_relays,
            kzg=kzg,
            packs_unasked=pack is None,
            encrypted=encrypted,
        )
        self._core.decryption.key = sender.key
        if sender.config.wait_s < WAIT_S:  # the default must not shorten `connect_s`
            self._core.busy_max_s = sender.config.wait_s
        self.address: bytes = sender_address(sender.key.public_field)
        """The 20-byte address of the client's signing key."""
        self._lazy, self._left_block = lazy, False
        self._parts: dict[ClientPart, None] = {}
        """Its open subscribers and responders."""
        self._lanes = PublishLaneTable(self._core, sender)
        # A pack is made in the event loop, which its KZG commitment would stop for 85 ms.
        self._wrapper = PayloadWrapper(pack=pack is not False and not kzg)
        self._send_loop: AbstractEventLoop | None = None
        self._send_until = 0.0
        """Up to this time of that loop, `send` neither yields nor looks for a cancellation."""
        self._callers = Callers(self._core, self._lanes.lane, self.address)

    @property
    def sender(self) -> str:
        """What readers see as `TopicMessage.sender`: ``address`` in hex."""
        return self.address.hex()

    @property
    def stats(self) -> PublisherStats:
        """Counts of the messages of all topics by outcome."""
        return self._lanes.stats

    def lane(self, topic: str | bytes) -> NamespaceId:
        """Return the id of the lane that its messages to a topic go into, 20 bytes."""
        return lane(namespace_of(name_or_id(topic)), self._lanes.sender.key.public_field)

    async def publish(
        self,
        topic: str | bytes,
        payload: bytes | str,
        *,
        ciphertext: TFHECiphertext | None = None,
        timeout_s: float | None = None,
        attributes: Mapping[str, str] | None = None,
        id: str | None = None,  # noqa: A002
        delay_s: float = 0.0,
        key: str | None = None,
        deleted: bool = False,
    ) -> Receipt:
        """Publish a payload and return its receipt once the relay has stored it.

        Messages to one topic keep their order. A queued message stays queued if the call is
        cancelled, or times out after ``wait_s``.

        Args:
            topic: Content topic, such as ``/chat/1/room``, or its namespace id of 20 bytes.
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
            key: What the record is about, such as an order's number; 1,024 bytes at most. It is
                signed with the payload, and has nothing to do with the client's signing key.
            deleted: Says that ``key`` has no value any more; the payload must be empty. Earlier
                messages stay.

        Raises:
            PublishError: the message or the token was refused, ``timeout_s`` has passed, or there
                was no progress for ``wait_s``. The client can still be used.
            ClientArgumentError: the payload is too large, or the client is not open.
        """
        await anyio.lowlevel.checkpoint_if_cancelled()
        self._require_open()
        blob = self._wrapper.blob(
            as_bytes(payload), attributes, id, delay_s, key=key, deleted=deleted
        )
        timeout_s = optional_timeout(timeout_s)
        return await self._lanes.lane(topic).publish(blob, ciphertext, timeout_s=timeout_s)

    async def send(
        self,
        topic: str | bytes,
        payload: bytes | str,
        *,
        ciphertext: TFHECiphertext | None = None,
        attributes: Mapping[str, str] | None = None,
        id: str | None = None,  # noqa: A002
        delay_s: float = 0.0,
        key: str | None = None,
        deleted: bool = False,
    ) -> None:
        """Queue a payload without waiting for its receipt; waits only while the queue is full.

        The arguments are those of `publish`.

        Raises:
            PublishError: an earlier message to this topic was refused, or the queue stayed full;
                this payload is not queued.
            ClientArgumentError: the payload is too large, or the client is not open.
        """
        # A forked child has another loop or none, and a closed client has no room in its buffers.
        loop = self._send_loop
        if (
            loop is not None
            and loop is _get_running_loop()
            and loop.time() < self._send_until
            and ciphertext is None
            and not (delay_s or deleted)
            and self._lanes.send_record(topic, payload, attributes, id, key)
        ):
            return
        await self._core.runtime.share()
        self._require_open()
        if self._wrapper.packs:
            self._send_loop, self._send_until = next_turn()
        blob = self._wrapper.queued(
            as_bytes(payload), ciphertext, attributes, id, delay_s, key, deleted
        )
        if ciphertext or not self._lanes.send_here(topic, blob):
            await self._lanes.send(topic, blob, ciphertext)

    async def send_arrow(self, topic: str | bytes, table: Any) -> None:
        """Queue each row of an Arrow table as a record, as `send` would; needs pyarrow and NumPy.

        All rows are checked before the first is queued. The columns are those of ``read_arrow``:
        ``payload``, and optionally ``key``, ``deleted``, ``id``, ``attributes`` and ``delay_s``,
        where null leaves the argument out. The rows keep their order, unless there is a column
        ``key_order`` to sort them by. Other columns are ignored. A call that is cancelled may have
        queued some of the first rows.

        Args:
            topic: Content topic, such as ``/chat/1/room``, or its namespace id of 20 bytes.
            table: Whatever ``pyarrow.table`` takes, such as a table of pyarrow, pandas or Polars.

        Raises:
            ClientArgumentError: a column or a row cannot be sent; then no row is queued.
            PublishError: an earlier message to this topic was refused, or the queue stayed full.
                Its ``unsent`` has the rows that are not queued.
        """
        self._require_open()
        records = await self._core.runtime.compute(partial(_table_records, topic, table))
        with records.returning_unsent():
            for pending in records.pending():
                await self._send_records(topic, pending)

    async def flush(self) -> None:
        """Wait until every queued message is stored.

        Raises:
            PublishError: messages from `send` were refused, or there was no progress for
                ``wait_s``. It is about one topic; the next call reports the next.
        """
        self._require_open()
        await self._lanes.flush()

    async def history(
        self,
        topic: str | bytes,
        limit: int = HISTORY_LIMIT_DEFAULT,
        before: str | None = None,
        *,
        senders: Iterable[bytes | str] | None = None,
        key: str | None = None,
    ) -> HistoryPage:
        """Return the newest stored messages of all senders, verified, the oldest first.

        All relays order them alike. A message that arrives late may enter a page that was read.
        A hole between two messages of a sender is filled from any listed relay, or named in
        ``gaps``. If the page may lack messages that still exist, it says why in ``incomplete``.

        Args:
            topic: Content topic, such as ``/chat/1/room``, or its namespace id of 20 bytes.
            limit: How many, 10,000 at most.
            before: Only older messages: the ``cursor`` of a page or of a message.
            senders: Only the messages of these addresses. A call looks at 10,000 messages at
                most, so a page may be short and still have a cursor.
            key: Only the records with this record key; such a page may be short too.

        Raises:
            ClientRefusedError: no relay carries the topic, or takes the token.
            ClientUnreachableError: no relay can be reached.
            ClientRemoteError: a message fails verification, or the page is out of order.
        """
        self._require_open()
        listed = addresses(senders, "senders")
        return await read_history(self._core, topic, limit, before, listed, key=key)

    def table(self, topic: str, *, senders: Iterable[bytes | str] | None = None) -> AsyncTable:
        """Return the newest record of each key, kept current; open it with ``async with``.

        Opening waits until every listed relay that answers has sent its table. Each value is
        verified, and the newest of any relay counts.

        Args:
            topic: A content topic with ``keep_latest``.
            senders: Only the records of these addresses. With them, or with the topic's owner in
                ``owners``, one honest relay in the list is enough.

        Raises:
            ClientRefusedError: the topic has no table, or no relay carries it or takes the token.
            ClientUnreachableError: no relay can be reached. Later outages are waited out.
        """
        from luxrelay.client.table import AsyncTable

        return AsyncTable(self, topic, addresses(senders, "senders"))

    async def get(
        self, topic: str, key: str, *, senders: Iterable[bytes | str] | None = None
    ) -> TopicMessage | None:
        """Return the newest record of one key; None if it has none, or is deleted.

        It asks all listed relays. Its arguments and errors are those of `table`.

        Raises:
            KeyErasedError: an operator has erased that record.
            KeyOverwrittenError: that record is of a sender that ``senders`` or the owner excludes.
        """
        from luxrelay.client.core.tables.lookup import look_up

        self._require_open()
        return await look_up(self._core, topic, key, addresses(senders, "senders"))

    async def delete(self, topic: str | bytes, key: str) -> Receipt:
        """Publish the deletion of a key, as `publish` does with ``deleted=True``."""
        return await self.publish(topic, b"", key=key, deleted=True)

    async def decrypt_letter(self, letter: DeadLetter) -> DeadLetter:
        """Return a dead letter of an encrypted topic with its payload, attributes and error.

        Any other letter is returned as it is.

        Raises:
            DecryptionError: the client is no reader of the job, or the job is damaged.
        """
        self._require_open()
        return await self._core.decryption.letter(letter)

    async def request(
        self,
        topic: str,
        payload: bytes | str,
        timeout_s: float = TIMEOUT_S,
        *,
        responders: Iterable[bytes | str] | None = None,
        reply_topic: str | None = None,
        ciphertext: TFHECiphertext | None = None,
        attributes: Mapping[str, str] | None = None,
    ) -> Reply:
        """Publish a request and return the first reply to it.

        Args:
            topic: Content topic of the service, such as ``/prices/1/quote``.
            payload: Up to 2 MiB less 64 bytes; text is encoded as UTF-8.
            timeout_s: Seconds to wait. A responder drops a request that reaches it later.
            responders: The addresses whose replies count, as bytes or hex digits. By default anyone
                who may publish to the reply topic can answer.
            reply_topic: Where the responders answer; by default ``TOPIC/replies``.
            ciphertext: Content for a TFHE sidecar of the request.
            attributes: As for `publish`. The reply can have attributes only if they are given
                here, even empty.

        Raises:
            RequestTimeoutError: no reply came in time; the request may have been handled.
            RequestFailedError: the responder answered with a failure.
            PublishError: the relay refused the request.
            ClientRefusedError: the relay does not carry the reply topic, or refuses the token.
        """
        self._require_open()
        namespace_of(topic)
        return await self._callers.request(
            topic,
            with_attributes(as_bytes(payload), attributes),
            checked_timeout(timeout_s),
            addresses(responders, "responders"),
            reply_topic,
            ciphertext=ciphertext,
        )

    def subscribe(
        self,
        topics: str | bytes | Iterable[str] | Iterable[bytes] | None = None,
        *,
        pattern: str | Iterable[str] | None = None,
        position: Path | str | None = None,
        start: Start = "earliest",
        on_event: Callable[[Event], None] = log_event,
        config: SubscriberConfig | None = None,
        group: Group | str | None = None,
        max_in_flight: int = IN_FLIGHT,
        senders: Iterable[bytes | str] | None = None,
        ack: Literal["next", "explicit"] | None = None,
        ordered: bool = False,
    ) -> AsyncSubscriber:
        """Return a subscriber of topics or of a pattern.

        It begins when it is awaited, entered with ``async with`` or iterated over, and ends with
        its block, with the client, or when nothing refers to it or to its jobs.

        Args:
            topics: Content topic, such as ``/chat/1/room``, or a list of them; or namespace ids of
                20 bytes. `TopicMessage.topic` tells their messages apart.
            pattern: In place of ``topics``: all topics that match, such as ``/fleet/1/*`` or
                ``/fleet/**``, or a list of up to 16. One that appears later is read from its oldest
                stored message.
            position: File in which the position is saved; a later run resumes from it, and may add
                topics or leave some out.
            start: Where to start in a topic without a saved position: ``"earliest"`` for all stored
                messages, ``"latest"`` for those published after opening, ``Last(50)`` for the
                newest 50 of each topic, or a `datetime` with a time zone. After the last two, the
                stored messages come in the order of `history`.
            on_event: Called in order with each event that is not a message: `Gap`, `Missed`,
                `Withheld`, `Live`, `Beyond`, `Waiting`, `Displaced`, `Dropped`, `Reconnected`,
                `Refused`. It must not call the subscriber.
            config: Limits.
            group: A consumer group, or its name: each message then goes to one of its members. The
                relay keeps the position, and ``start`` counts only for a new group. It needs a
                token.
            max_in_flight: In a group with explicit acknowledgements, how many messages the
                application may hold unsettled, 256 at most. Closing gives them back to the group.
            senders: Deliver only the messages of these addresses, as bytes or hex digits; not in a
                group. Those of others are still read, and count as handled.
            ack: What finishes a message: ``"next"``, asking for the next one, or ``"explicit"``,
                only `TopicMessage.ack` or the subscriber's ``ack``. Use that to commit a batch. It
                is the default in a group.
            ordered: Read as a validator does: a lane goes on only with its next sequence, dated no
                earlier and allowed by the policy. The relay reports any other message as
                `Refused`, and a hole as `Waiting`. A payload that no relay has is empty, although
                ``header.blob_len`` is not 0. Not with a pattern or a group.

        Raises:
            ClientRefusedError: the relay does not carry a topic, or refuses the token.
            ClientFileError: the position file is damaged, in use, or has none of the topics.
        """
        from luxrelay.client.subscriber import AsyncSubscriber

        return AsyncSubscriber(
            self,
            topics,
            pattern=pattern,
            position=position,
            start=start,
            on_event=on_event,
            config=config,
            group=group,
            ack=("next" if group is None else "explicit") if ack is None else ack,
            max_in_flight=max_in_flight,
            senders=senders,
            ordered=ordered,
        )

    async def resolved(
        self,
        topic: str,
        since: datetime | int,
        until: datetime | int | None = None,
        *,
        members: Iterable[str] | None = None,
        timeout_s: float = 0,
    ) -> Resolution:
        """Return whether the relay has every message that is dated in a period.

        A period closes about 35 seconds after its end, once all relays of the cluster and of the
        consortium have reported. The answer is the word of the relay that it names: the one in
        use, or another if that one cannot tell. Only relays of the first one's firm are asked.

        Args:
            topic: A name, or a pattern such as ``/freight/**``.
            since: The start: a time with a time zone, or Unix milliseconds.
            until: The end, which the period excludes; None for now.
            members: The consortium members that count, besides the relay's cluster; None for all.
            timeout_s: How long to wait while the period is open. After that it returns the state
                ``open``, with those who hold the period back.

        Raises:
            ClientArgumentError: the topic or the period is invalid.
            ClientRefusedError: the token does not allow the topic, or a member is not known.
            ClientUnreachableError: no relay answers.
        """
        self._require_open()
        core, wait_s = self._core, 0 if timeout_s == 0 else checked_timeout(timeout_s)
        end = core.runtime.wall_ms() + 1 if until is None else until
        call, question = resolved_call(topic, since, end, members)
        answers = partial(ask_first_firm, core.client, call, is_unknown)

        async def ask() -> Resolution:
            self._require_open()
            await leave_if_impaired(core.relays, core.relays.current)
            return judged(topic, question, await patiently(core.runtime, answers))

        return await until_closed(core.runtime, ask, wait_s)

    async def topics(self, pattern: str = "**") -> list[TopicInfo]:
        """Return the topics of a pattern that the relay knows and the token allows, by name.

        Raises:
            ClientArgumentError: the pattern is invalid.
            ClientRefusedError: the token allows none of them.
            ClientUnreachableError: no relay answers.
        """
        self._require_open()
        listing = TopicPager(pattern)
        await leave_if_impaired(self._core.relays, self._core.relays.current)
        while not listing.ended:
            ask = partial(self._core.client.call, listing.call())
            listing.take(await patiently(self._core.runtime, ask))
        return listing.topics

    def respond(
        self,
        topic: str,
        *,
        group: Group | str | None = None,
        reply_topic: str | None = None,
        max_in_flight: int = WINDOW_MAX,
    ) -> AsyncResponder:
        """Return a responder, which begins and ends as a subscriber does.

        Args:
            topic: Content topic of the service, such as ``/prices/1/quote``.
            group: A consumer group, or its name: each request then goes to one member, and to
                another if that one ends before its reply is stored. Without one, every responder
                gets every request that is published while it is open.
            reply_topic: Where the callers listen; by default ``TOPIC/replies``.
            max_in_flight: In a group, how many requests may be without a reply, 256 at most.

        Raises:
            ClientRefusedError: the relay does not carry the reply topic, or refuses the token.
        """
        from luxrelay.client.responder import AsyncResponder

        return AsyncResponder(
            self, topic, group=group, reply_topic=reply_topic, max_in_flight=max_in_flight
        )

    async def work(
        self,
        topic: str,
        handler: Callable[[TopicMessage], Awaitable[object]],
        *,
        group: Group | str,
        concurrency: int = 1,
        retry_delays_s: Sequence[float] = RETRY_DELAYS_S,
        stop: workers.StopFlag | None = None,
        on_event: Callable[[Event], None] = log_event,
        timeout_s: float | None = None,
        start: Start = "earliest",
    ) -> None:
        """Run a handler on the jobs of a group, in tasks, until SIGTERM or ``stop``.

        A job is acknowledged when the handler returns and retried when it raises, unless the
        handler has settled it. It stays this worker's for as long as the handler runs. At the end
        the running jobs are finished, and the others go back to the group.

        Args:
            topic: The group's topic.
            handler: Is given each job.
            group: A consumer group, or its name.
            concurrency: How many jobs run at once, 256 at most.
            retry_delays_s: Seconds before the second attempt, the third and so on; the last
                repeats.
            stop: An event that ends it as SIGTERM does.
            on_event: Is given gaps and blocked jobs; by default they are logged.
            timeout_s: The handler's time limit; by default it has none. At the limit the attempt
                has failed, and the handler is cancelled.
            start: Where a new group starts: ``"earliest"``, ``"latest"`` or a `datetime`.

        Raises:
            ClientRefusedError: the relay does not carry the topic, or refuses the token.
        """
        from luxrelay.client import workers

        run = workers.WorkerRun(handler, concurrency, stop, blocking=False)
        rules = workers.JobRules.checked(retry_delays_s, timeout_s)
        group = workers.checked_group(group)
        jobs = self.subscribe(
            topic, group=group, start=start, on_event=on_event, max_in_flight=WINDOW_MAX
        )
        await workers.work_async(jobs, handler, run, rules)

    async def serve(
        self,
        topic: str,
        handler: Callable[[Request], Awaitable[bytes | str | None]],
        *,
        group: Group | str | None = None,
        concurrency: int = 1,
        reply_topic: str | None = None,
        stop: workers.StopFlag | None = None,
    ) -> None:
        """Answer requests with what a handler returns, until it ends as `work` does.

        If the handler raises `RequestFailedError`, so does the caller, with that text as its
        ``reason``. Any other exception is logged, and the caller learns only its type. Errors and
        the other arguments are those of `work` and `respond`.
        """
        from luxrelay.client import workers

        run = workers.WorkerRun(handler, concurrency, stop, blocking=False)
        service = self.respond(topic, group=group, reply_topic=reply_topic)
        await workers.serve_async(service, handler, run)

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._left_block = True  # only then does this task's last message count as handled
        await super().__aexit__(kind, error, trace)

    @contextmanager
    def _owning(self, part: ClientPart) -> Iterator[None]:
        self._require_open()
        self._parts[part] = None
        try:
            yield
        finally:
            del self._parts[part]
            self._changes.notify()  # a client that was dropped ends with its last part

    async def _publish_blob(
        self,
        topic: str | bytes,
        blob: bytes,
        ciphertext: TFHECiphertext | None = None,
        timeout_s: float | None = None,
    ) -> Receipt:
        """Publish these very bytes, for a caller that has a framing of its own."""
        await anyio.lowlevel.checkpoint_if_cancelled()
        self._require_open()
        return await self._lanes.lane(topic).publish(blob, ciphertext, timeout_s=timeout_s)

    async def _send_records(
        self, topic: str | bytes, pending: PendingRecords, wait_s: float | None = None
    ) -> None:
        await self._core.runtime.share()
        self._require_open()
        await self._lanes.lane(topic).send_records(pending, wait_s, packs=self._wrapper.packs)

    async def _send_queued(
        self,
        topic: str | bytes,
        payload: Sendable,
        ciphertext: TFHECiphertext | None,
        wait_s: float,
    ) -> None:
        await self._core.runtime.share()
        self._require_open()
        await self._lanes.send(topic, payload, ciphertext, wait_s)

    async def _open(self) -> None:
        self._stack.push_async_callback(self._lanes.stop)
        self._stack.push_async_callback(self._callers.stop)
        self._stack.push_async_callback(self._end_parts)
        if not self._lazy:
            await self._core.open()
            await self._lanes.open(self._state)

    async def _end_parts(self) -> None:
        """End the parts that were opened while the client flushed."""
        for part in list(self._parts):
            await part._end()  # noqa: SLF001

    async def _close(self, error: BaseException | None) -> None:
        task = running_task() if self._left_block else None
        async with AsyncExitStack() as stack:  # each is closed, whatever another one raises
            stack.push_async_callback(self._lanes.close, error)
            for part in list(self._parts):
                by_receiver = task is not None and part._receiver() is task  # noqa: SLF001
                stack.push_async_callback(part._leave, error, by_receiver=by_receiver)  # noqa: SLF001

    def _in_use(self) -> bool:
        return bool(self._parts) or self._lanes.has_queued()

    def _warn_of_unsent(self) -> None:
        self._lanes.warn_of_unsent()


class Client(BlockingForm[AsyncClient]):
    """The blocking form of `AsyncClient`, with the same arguments, methods and errors.

    The constructor opens it, and any number of threads may call it. `close` ends its subscriptions
    and flushes, as does the end of the program. One that is dropped closes once its queue is stored
    and its subscriptions have ended. In a forked child it reopens on first use, with an empty queue
    and no subscriptions; without a ``key``, the child gets a key of its own.
    """

    def __init__(
        self,
        relays: Relays = None,
        token: str | TokenCallback | None = None,
        *,
        key: SigningKey | Path | str | None = None,
        config: PublisherConfig | None = None,
        fee: PrepaidPayer | FeePayer | None = None,
        replicas: int | None = None,
        trusted_relays: Sequence[str] = (),
        kzg: bool = False,
        lazy: bool = False,
        pack: bool | None = None,
        owners: Mapping[str, bytes | str] | None = None,
        state: StateFiles | None = None,
        encrypted: Sequence[str | bytes] = (),
    ) -> None:
        make = partial(
            AsyncClient,
            _connection(relays, token),
            fee=fee,
            replicas=replicas,
            trusted_relays=trusted_relays,
            kzg=kzg,
            pack=pack,
            encrypted=encrypted,
            owners=owners,
        )
        self._parts: dict[BlockingForm[Any], None] = {}
        super().__init__(make(key=key, config=config, lazy=lazy, state=state))
        sender = self._running._lanes.sender  # noqa: SLF001
        self._lanes = self._running._lanes  # noqa: SLF001
        self._only_queues = fork_flag()
        """Set while `send` has nothing to do in this process but queue the record in `_lanes`."""
        self._wait_s = sender.config.wait_s
        # Not the file: a worker may have given up the right to read it.
        own_key = None if key is None else sender.key
        self._state = self._running._state  # noqa: SLF001
        self._again = partial(make, key=own_key, config=sender.config)

    def _reopen(self) -> None:
        self._parts = {}
        # Lazily, so that the first call keeps its own timeout; a locked file has to show at once.
        inner = self._again(lazy=not self._state, state=cast("StateFiles", self._state))
        try:
            self._run(inner, forked=True)
        except ClientFileError as error:
            error.hint = "it was opened before a fork: give each process a state file of its own"
            raise

    @property
    def address(self) -> bytes:
        """The address of its key, 20 bytes."""
        return self._inner.address

    @property
    def sender(self) -> str:
        """What readers see as `TopicMessage.sender`: `address` in hex."""
        return self._inner.sender

    @property
    def stats(self) -> PublisherStats:
        """Counts of the messages of all topics by outcome."""
        inner = self._inner

        async def read() -> PublisherStats:
            return inner.stats

        with suppress(ClientArgumentError):  # it is closed, so nothing changes them any more
            return self._call(read)
        return inner.stats

    def lane(self, topic: str | bytes) -> NamespaceId:
        """Return the id of the lane that its messages to a topic go into, 20 bytes."""
        return self._inner.lane(topic)

    def publish(
        self,
        topic: str | bytes,
        payload: bytes | str,
        *,
        ciphertext: TFHECiphertext | None = None,
        timeout_s: float | None = None,
        attributes: Mapping[str, str] | None = None,
        id: str | None = None,  # noqa: A002
        delay_s: float = 0.0,
        key: str | None = None,
        deleted: bool = False,
    ) -> Receipt:
        """Return the receipt of a payload once it is stored; see `AsyncClient.publish`."""
        call = partial(
            self._inner.publish,
            ciphertext=ciphertext,
            timeout_s=timeout_s,
            attributes=attributes,
            id=id,
            delay_s=delay_s,
            key=key,
            deleted=deleted,
        )
        return self._call(
            call, topic, payload, publish_s=optional_timeout(timeout_s) or self._wait_s
        )

    def send(
        self,
        topic: str | bytes,
        payload: bytes | str,
        *,
        ciphertext: TFHECiphertext | None = None,
        attributes: Mapping[str, str] | None = None,
        id: str | None = None,  # noqa: A002
        delay_s: float = 0.0,
        key: str | None = None,
        deleted: bool = False,
    ) -> None:
        """Queue a payload; see `AsyncClient.send`.

        Outside a ``with`` block it also flushes in a process that may end without notice: a
        pool's worker, or the child of a plain fork that has inherited the client. The latter,
        a web server's worker for example, publishes with ``timeout_s=10`` unless ``wait_s`` is set.
        Under gunicorn, a full queue is likewise waited for only 10 s.
        """
        if not (
            self._only_queues[0]
            and ciphertext is None
            and not (delay_s or deleted)
            and self._lanes.send_record(topic, payload, attributes, id, key)
        ):
            self._send(topic, as_bytes(payload), ciphertext, attributes, id, delay_s, key, deleted)

    def _send(  # noqa: PLR0917  the arguments of `send`
        self,
        topic: str | bytes,
        data: bytes,
        ciphertext: TFHECiphertext | None,
        attributes: Mapping[str, str] | None,
        id: str | None,  # noqa: A002
        delay_s: float,
        key: str | None,
        deleted: bool,
    ) -> None:
        """Do what `send` does in any process, for any record, and also when the queue is full."""
        inner = self._inner
        wrapper = inner._wrapper  # noqa: SLF001
        wait_s = self._wait_s
        is_outside_block = self._block_pid != self._pid
        if is_outside_block and self._may_serve_requests(wait_s):
            whole = wrapper.blob(data, attributes, id, delay_s, key=key, deleted=deleted)
            publish = partial(inner._publish_blob, topic, whole, ciphertext)  # noqa: SLF001
            self._call(publish, FORKED_SEND_S, publish_s=FORKED_SEND_S)
            return
        blob = wrapper.queued(data, ciphertext, attributes, id, delay_s, key, deleted)
        if ciphertext or not (self._open and inner._lanes.send_here(topic, blob)):  # noqa: SLF001
            wait_s = self._wait_for_room_s(wait_s)
            send = inner._send_queued  # noqa: SLF001
            self._call(send, topic, blob, ciphertext, wait_s, publish_s=wait_s)
        if is_outside_block:
            self._secure_queue(self._kept.flush)
        if wrapper.packs and (not is_outside_block or self._exit_hooks.closes_at_exit):
            self._lanes = inner._lanes  # noqa: SLF001
            self._only_queues[0] = 1

    def send_arrow(self, topic: str | bytes, table: Any) -> None:
        """Queue each row of an Arrow table as a record; see `AsyncClient.send_arrow`.

        It also flushes wherever `send` does.
        """
        self._open_inner()
        records = _table_records(topic, table)
        with records.returning_unsent():
            for pending in records.pending():
                self._send_records(topic, pending)
            self._secure_queue(self._kept.flush)

    def _send_records(self, topic: str | bytes, pending: PendingRecords) -> None:
        """Queue checked records; after an error ``pending`` has the rest."""
        wait_s = self._wait_for_room_s(self._wait_s)
        self._call(self._inner._send_records, topic, pending, wait_s, publish_s=wait_s)  # noqa: SLF001

    def flush(self) -> None:
        """Return once everything is stored; see `AsyncClient.flush`."""
        self._call(self._inner.flush, publish_s=self._wait_s)

    def history(
        self,
        topic: str | bytes,
        limit: int = HISTORY_LIMIT_DEFAULT,
        before: str | None = None,
        *,
        senders: Iterable[bytes | str] | None = None,
        key: str | None = None,
    ) -> HistoryPage:
        """Return the newest messages of all senders; see `AsyncClient.history`."""
        read = partial(self._inner.history, senders=senders, key=key)
        return self._call(read, topic, limit, before)

    def table(self, topic: str, *, senders: Iterable[bytes | str] | None = None) -> Table:
        """Return the newest record of each key, once that is current; see `AsyncClient.table`."""
        from luxrelay.client.table import Table

        return self._adopt(Table, self._open_inner().table(topic, senders=senders))

    def get(
        self, topic: str, key: str, *, senders: Iterable[bytes | str] | None = None
    ) -> TopicMessage | None:
        """Return the newest record of one key, or None; see `AsyncClient.get`."""
        return self._call(partial(self._inner.get, senders=senders), topic, key)

    def delete(self, topic: str | bytes, key: str) -> Receipt:
        """Publish the deletion of a key; see `AsyncClient.delete`."""
        return self.publish(topic, b"", key=key, deleted=True)

    def decrypt_letter(self, letter: DeadLetter) -> DeadLetter:
        """Return a dead letter in clear text; see `AsyncClient.decrypt_letter`."""
        return self._call(self._inner.decrypt_letter, letter)

    def request(
        self,
        topic: str,
        payload: bytes | str,
        timeout_s: float = TIMEOUT_S,
        *,
        responders: Iterable[bytes | str] | None = None,
        reply_topic: str | None = None,
        ciphertext: TFHECiphertext | None = None,
        attributes: Mapping[str, str] | None = None,
    ) -> Reply:
        """Return the reply to a request; see `AsyncClient.request`."""
        call = partial(
            self._inner.request,
            responders=responders,
            reply_topic=reply_topic,
            ciphertext=ciphertext,
            attributes=attributes,
        )
        return self._call(call, topic, payload, timeout_s, publish_s=checked_timeout(timeout_s))

    def subscribe(
        self,
        topics: str | bytes | Iterable[str] | Iterable[bytes] | None = None,
        *,
        pattern: str | Iterable[str] | None = None,
        position: Path | str | None = None,
        start: Start = "earliest",
        on_event: Callable[[Event], None] = log_event,
        config: SubscriberConfig | None = None,
        group: Group | str | None = None,
        max_in_flight: int = IN_FLIGHT,
        senders: Iterable[bytes | str] | None = None,
        ack: Literal["next", "explicit"] | None = None,
        ordered: bool = False,
    ) -> Subscriber:
        """Return an open subscriber of topics or of a pattern; see `AsyncClient.subscribe`.

        It ends with its ``with`` block, its ``close`` or the client, or when nothing refers to it
        or to its jobs. In a ``group``, only `TopicMessage.ack` finishes a message. ``on_event``
        runs in the client's thread, so it must neither block nor call the client.
        """
        from luxrelay.client.subscriber import Subscriber

        inner = self._open_inner().subscribe(
            topics,
            pattern=pattern,
            position=position,
            start=start,
            on_event=on_event,
            config=config,
            group=group,
            max_in_flight=max_in_flight,
            senders=senders,
            ack=ack,
            ordered=ordered,
        )
        return self._adopt(Subscriber, inner)

    def resolved(
        self,
        topic: str,
        since: datetime | int,
        until: datetime | int | None = None,
        *,
        members: Iterable[str] | None = None,
        timeout_s: float = 0,
    ) -> Resolution:
        """Return whether a period is complete, or wait for that; see `AsyncClient.resolved`."""
        ask = partial(self._inner.resolved, members=members, timeout_s=timeout_s)
        return self._call(ask, topic, since, until)

    def topics(self, pattern: str = "**") -> list[TopicInfo]:
        """Return the topics of a pattern; see `AsyncClient.topics`."""
        return self._call(self._inner.topics, pattern)

    def respond(
        self,
        topic: str,
        *,
        group: Group | str | None = None,
        reply_topic: str | None = None,
        max_in_flight: int = WINDOW_MAX,
    ) -> Responder:
        """Return an open responder, which ends as a subscriber does; see `AsyncClient.respond`."""
        from luxrelay.client.responder import Responder

        inner = self._open_inner().respond(
            topic, group=group, reply_topic=reply_topic, max_in_flight=max_in_flight
        )
        return self._adopt(Responder, inner)

    def work(
        self,
        topic: str,
        handler: Callable[[TopicMessage], object],
        *,
        group: Group | str,
        concurrency: int = 1,
        retry_delays_s: Sequence[float] = RETRY_DELAYS_S,
        stop: workers.StopFlag | None = None,
        on_event: Callable[[Event], None] = log_event,
        timeout_s: float | None = None,
        start: Start = "earliest",
    ) -> None:
        """Run a handler on the jobs of a group, in threads; see `AsyncClient.work`.

        Ctrl-C also lets the running jobs finish, and is raised then. A thread cannot be cancelled:
        after ``timeout_s`` its handler runs on without effect on the job, and a new thread takes
        its place. When 100 such handlers run, the worker ends with `ClientArgumentError`.
        """
        from luxrelay.client import workers

        run = workers.WorkerRun(handler, concurrency, stop, blocking=True)
        rules = workers.JobRules.checked(retry_delays_s, timeout_s)
        group = workers.checked_group(group)
        jobs = self.subscribe(
            topic, group=group, start=start, on_event=on_event, max_in_flight=WINDOW_MAX
        )
        workers.work(jobs, handler, run, rules)

    def serve(
        self,
        topic: str,
        handler: Callable[[Request], bytes | str | None],
        *,
        group: Group | str | None = None,
        concurrency: int = 1,
        reply_topic: str | None = None,
        stop: workers.StopFlag | None = None,
    ) -> None:
        """Answer requests with what a handler returns, in threads; see `AsyncClient.serve`."""
        from luxrelay.client import workers

        run = workers.WorkerRun(handler, concurrency, stop, blocking=True)
        service = self.respond(topic, group=group, reply_topic=reply_topic)
        workers.serve(service, topic, handler, run)

    def _open_inner(self) -> AsyncClient:
        inner = self._inner
        self._call(anyio.lowlevel.checkpoint)  # raises if it is closed, or this is its own thread
        return inner

    def _adopt[Blocking: BlockingForm[Any]](
        self, kind: type[Blocking], inner: ClientPart
    ) -> Blocking:
        """Open a part on this client's thread, and return its blocking form."""
        part = kind(inner, self._thread)
        for closed in [each for each in list(self._parts) if not each._open]:  # noqa: SLF001
            self._parts.pop(closed, None)
        self._parts[alias(part)] = None
        return part

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._finish(error, by_receiver=True)

    def _finish(self, error: BaseException | None, *, by_receiver: bool = False) -> None:
        """Close the parts, then the client; ``by_receiver`` counts for this thread's messages."""
        self._only_queues[0] = 0
        with ExitStack() as stack:  # each is closed, whatever another one raises
            stack.callback(super()._finish, error)
            for part in list(self._parts):
                ours = by_receiver and part._receiver is threading.current_thread()  # noqa: SLF001
                stack.callback(part._finish, error, by_receiver=ours)  # noqa: SLF001
