"""`create_reliable_channel`: the one way to open a channel.

Source: reliable-channel-api (createReliableChannel, closeChannel, NodeConfig); decisions C7, C9,
C10.
"""

# Public signatures name types that are not imported at run time, and `inspect` would evaluate them.
from __future__ import annotations

import logging
import random
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final

import anyio
from anyio.abc import TaskGroup, TaskStatus

from luxrelay.channel.budget import check_fits
from luxrelay.channel.encryption import DEFAULT_OVERHEAD_BYTES, Encryption, SharedKeyEncryption
from luxrelay.channel.params import (
    ChannelConfig,
    ChannelDefaults,
    RateLimitConfig,
    SdsConfig,
    SegmentationConfig,
)
from luxrelay.channel.runtime.channel import ReliableChannel
from luxrelay.channel.runtime.messaging import Messaging, MessagingNode
from luxrelay.channel.runtime.persistence import MemoryPersistence
from luxrelay.channel.runtime.sqlite import SqlitePersistence
from luxrelay.channel.runtime.state_network import saved_network
from luxrelay.channel.session import ChannelSession
from luxrelay.channel.state import ChannelScope, Persistence, Row, RowStore
from luxrelay.channel.wire import ID_BYTES_MAX
from luxrelay.client.core.network import NetworkIdentity
from luxrelay.client.io.runtime import in_worker
from luxrelay.client.io.tasks import spawn
from luxrelay.errors import ChannelArgumentError, ChannelError

if TYPE_CHECKING:
    from trio import Nursery

_LOG: Final = logging.getLogger("luxrelay.channel")


def wall_clock_ms() -> int:
    """Return Unix milliseconds."""
    return time.time_ns() // 1_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class _OpenArguments:
    """The arguments of a call of `create_reliable_channel`."""

    node: Messaging | MessagingNode
    scope: ChannelScope
    topic: str
    encryption: Encryption | None
    sds: SdsConfig | None
    segmentation: SegmentationConfig | None
    pace: RateLimitConfig | None
    bounds: ChannelConfig
    folder: Path | None
    events_taken: int
    clock_ms: Callable[[], int] | None
    rng: random.Random


@dataclass(frozen=True, slots=True)
class _UnstartedChannel:
    """A channel that is built but not running yet."""

    channel: ReliableChannel
    rows: RowStore
    since_ms: int | None
    """The time from which missed messages are fetched."""

    async def start(self, tasks: TaskGroup | Nursery | None) -> None:
        """Run the channel in a task group, or without one in a task of its own."""
        try:
            if tasks is None:
                await _run_alone(self.channel, self.since_ms)
            else:
                run: Callable[..., Coroutine[Any, Any, Any]] = self.channel.run
                await tasks.start(run, self.since_ms)
        finally:
            if not self.channel.began:  # otherwise the channel's task closes them
                self.rows.close()


class ChannelOpening(AbstractAsyncContextManager[ReliableChannel]):
    """A channel that is opened when this is awaited or entered; used once per channel.

    ``channel = await create_reliable_channel(...)`` keeps it until ``await channel.close()``, in a
    task of its own, or in ``tasks`` when they were given. ``async with`` closes it at the end.
    """

    def __init__(self, asked: _OpenArguments, tasks: TaskGroup | Nursery | None) -> None:
        self._asked = asked
        self._tasks = tasks
        self._within: AbstractAsyncContextManager[ReliableChannel] | None = None

    def __await__(self) -> Generator[Any, Any, ReliableChannel]:
        return self._open().__await__()

    async def __aenter__(self) -> ReliableChannel:
        self._within = self._context()
        return await self._within.__aenter__()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        assert self._within is not None
        return await self._within.__aexit__(kind, error, trace)

    async def _open(self) -> ReliableChannel:
        made = await _made(self._asked)
        await made.start(self._tasks)
        return made.channel

    @asynccontextmanager
    async def _context(self) -> AsyncIterator[ReliableChannel]:
        # No task group around the block: another task than this one may leave it.
        channel = await self._open()
        try:
            yield channel
        finally:
            with anyio.CancelScope(shield=True):
                await channel.close()


def create_reliable_channel(
    node: Messaging | MessagingNode,
    channel_id: str,
    content_topic: str,
    sender_id: str,
    encryption: Encryption | None = None,
    *,
    sds_config: SdsConfig | None = None,
    segmentation_config: SegmentationConfig | None = None,
    rate_limit_config: RateLimitConfig | None = None,
    config: ChannelConfig | None = None,
    folder: Path | str | None = None,
    tasks: TaskGroup | Nursery | None = None,
    events_taken: int = 0,
    clock_ms: Callable[[], int] | None = None,
    rng: random.Random | None = None,
) -> ChannelOpening:
    """Open a channel; await the result, or enter it with ``async with``.

    Messages that were unacknowledged when the channel was last open are sent again, unhandled
    events are delivered again, and missed messages are fetched as far as the transport stores them.

    An awaited channel runs in the background until it is closed or the event loop ends,
    independently of the calling task; a failure is raised by its methods and its events. With
    ``tasks`` it also ends with that task group. With ``async with`` it is closed at the end of the
    block.

    Args:
        node: A running relay, or a transport.
        channel_id: The channel; the same for all participants.
        content_topic: The topic that carries its messages; the same for all participants.
        sender_id: This participant's id; unique in the channel, and the same in every run.
        encryption: None for the relay's setting, which is plaintext unless it has a key.
        sds_config: Synchronisation and persistence; None for the relay's.
        segmentation_config: Segmentation; None for the relay's.
        rate_limit_config: Rate limit; None for the relay's.
        config: Profiles and limits.
        folder: Folder for the state, separate for each content topic; None for the relay's.
        tasks: A task group or nursery in which the channel runs.
        events_taken: Events up to this position count as handled, whatever the state says.
        clock_ms: Unix milliseconds, for tests; None for the relays' time, or else the machine's.
        rng: The source of randomness; for tests.

    Raises:
        ChannelArgumentError: a name is empty, both a folder and a persistence are given, the
            configured messages are too large for the transport, or the configuration makes proofs
            that the transport does not carry (``carries_proofs``).
        ChannelError: the state is open elsewhere, cannot be read, or is of another network.
        MessagingError: the topic is unavailable.
    """
    asked = _OpenArguments(
        node=node,
        scope=ChannelScope(channel_id, sender_id),
        topic=content_topic,
        encryption=encryption,
        sds=sds_config,
        segmentation=segmentation_config,
        pace=rate_limit_config,
        bounds=config or ChannelConfig(),
        folder=None if folder is None else Path(folder),
        events_taken=events_taken,
        clock_ms=clock_ms,
        rng=rng or random.SystemRandom(),
    )
    return ChannelOpening(asked, tasks)


async def _made(asked: _OpenArguments) -> _UnstartedChannel:
    """Return a channel with its state."""
    messaging = asked.node.messaging() if isinstance(asked.node, MessagingNode) else asked.node
    defaults = await _defaults_of(messaging)
    sds = asked.sds or defaults.sds_config
    segmentation = asked.segmentation or defaults.segmentation_config
    pace = asked.pace or defaults.rate_limit_config
    encryption = asked.encryption
    if encryption is None and defaults.encryption_key is not None:
        context = asked.scope.channel_id.encode()
        encryption = SharedKeyEncryption(defaults.encryption_key, context)
    if encryption is not None and (declare := getattr(messaging, "declare_encrypted", None)):
        declare(asked.topic)
    payload_bytes_max = messaging.payload_bytes_max
    if pace.proof_provider is not None:
        payload_bytes_max -= getattr(messaging, "proof_overhead_bytes", 0)
    _check(payload_bytes_max, asked.scope, asked.topic, encryption, sds, segmentation)
    if pace.proof_provider is not None and not getattr(messaging, "carries_proofs", True):
        # Its receivers would refuse every message, and it would find out by silence.
        raise ChannelArgumentError(
            "the transport does not carry rate limit proofs",
            where="RateLimitConfig.proof_provider",
            hint="leave it out, or use a transport that carries them",
        )
    persistence = _persistence_of(asked, sds, defaults)
    rows, kept = await _opened(persistence, asked.scope)
    network_clock_ms: Callable[[], int] = getattr(messaging, "clock_ms", wall_clock_ms)
    clock_ms = asked.clock_ms or network_clock_ms
    try:
        now, now_ms = anyio.current_time(), clock_ms()
        session = ChannelSession(
            channel_id=asked.scope.channel_id,
            sender_id=asked.scope.sender_id,
            segmentation=segmentation,
            sds=sds,
            rate_limit=pace,
            config=asked.bounds,
            encryption=encryption,
            payload_bytes_max=payload_bytes_max,
            rng=asked.rng,
            now=now,
            begins_live=getattr(messaging, "begins_live", True),
        )
        network = _restore(session, kept, now, now_ms, asked.events_taken)
    except BaseException:
        rows.close()
        raise
    seen_ms = session.last_seen_ms
    since_ms = max(0, seen_ms - asked.bounds.fetch_overlap_ms) if seen_ms else None
    channel = ReliableChannel(
        session,
        messaging,
        asked.topic,
        asked.bounds,
        rows,
        blocking=persistence.blocking,
        clock_ms=clock_ms,
        saved_network=network,
    )
    return _UnstartedChannel(channel, rows, since_ms)


async def _defaults_of(messaging: Messaging) -> ChannelDefaults:
    """Return the transport's channel defaults; the specification's if it has none."""
    get_defaults = getattr(messaging, "channel_defaults", None)
    return ChannelDefaults() if get_defaults is None else await get_defaults()


def _persistence_of(
    asked: _OpenArguments, sds: SdsConfig, defaults: ChannelDefaults
) -> Persistence:
    """Return the state's storage: the caller's, else the node's folder, else memory."""
    if asked.folder is not None and sds.persistence is not None:
        raise ChannelArgumentError(
            "both a folder and a persistence were given for the state",
            where="create_reliable_channel",
            hint="give one of the two",
        )
    if sds.persistence is not None:
        return sds.persistence
    folder = asked.folder or defaults.folder
    return MemoryPersistence() if folder is None else SqlitePersistence(folder, topic=asked.topic)


class _StartStatus(TaskStatus[None]):
    """Reports to a waiting caller that a task has started, or why it has not."""

    def __init__(self) -> None:
        self.reported = anyio.Event()
        self.well = False
        self.error: Exception | None = None

    def started(self, value: None = None) -> None:
        """Note that it has."""
        del value
        self.well = True
        self.reported.set()


async def _run_alone(channel: ReliableChannel, since_ms: int | None) -> None:
    """Run a channel in a task outside any group, and return once it has started."""
    begun = _StartStatus()

    async def run() -> None:
        try:
            await channel.run(since_ms, task_status=begun)
        except Exception as error:  # noqa: BLE001 - no task group would receive it
            if begun.well:
                _LOG.exception("a channel has ended")  # its calls and events raise it as well
            begun.error = error
        finally:
            begun.reported.set()

    spawn(run)
    try:
        await begun.reported.wait()
    except BaseException:
        with anyio.CancelScope(shield=True):
            await channel.close()
        raise
    if begun.error is not None:
        raise begun.error


def _check(  # noqa: PLR0917 - the arguments of its only caller
    payload_bytes_max: int,
    scope: ChannelScope,
    content_topic: str,
    encryption: Encryption | None,
    sds: SdsConfig,
    segmentation: SegmentationConfig,
) -> None:
    """Raise what is wrong with the arguments of `create_reliable_channel`."""
    names = (scope.channel_id, scope.sender_id, content_topic)
    if not all(names) or any("\0" in name or len(name.encode()) > ID_BYTES_MAX for name in names):
        raise ChannelArgumentError(
            "a channel id, sender id or content topic is empty, too long, or has a zero character",
            where="create_reliable_channel",
            hint=f"use 1 to {ID_BYTES_MAX} bytes of text",
        )
    if segmentation.persistence not in (None, sds.persistence):
        raise ChannelArgumentError(
            "segments and messages must use the same persistence, as they change together",
            where="create_reliable_channel",
            hint="give SdsConfig and SegmentationConfig the same persistence, or only the former",
        )
    overhead = getattr(encryption, "overhead_bytes", DEFAULT_OVERHEAD_BYTES)
    check_fits(
        segmentation,
        sds,
        channel_id=scope.channel_id,
        sender_id=scope.sender_id,
        cipher_bytes=0 if encryption is None else overhead,
        payload_bytes_max=payload_bytes_max,
    )


def _restore(
    session: ChannelSession, kept: list[Row], now: float, now_ms: int, taken: int
) -> NetworkIdentity:
    """Restore the session from its rows, and return the network that they name.

    Raises:
        ChannelError: ``channel.state``: they are not what this configuration has written.

    """
    try:
        session.restore(kept, now, now_ms, taken=taken)
        return saved_network(kept)
    except ChannelError:
        raise
    except Exception as error:
        raise ChannelError(
            f"the state is damaged, or belongs to another configuration ({type(error).__name__}: "
            f"{error})",
            where="create_reliable_channel",
            hint="open it with the segment revision it was written with, or drop it",
            code="channel.state",
        ) from error


async def _opened(persistence: Persistence, scope: ChannelScope) -> tuple[RowStore, list[Row]]:
    """Return the rows of a scope, and what they are; in a thread when that blocks."""

    def rows_of() -> tuple[RowStore, list[Row]]:
        rows = persistence.open(scope)
        try:
            return rows, list(rows.load())
        except BaseException:
            rows.close()
            raise

    return await in_worker(rows_of) if persistence.blocking else rows_of()
