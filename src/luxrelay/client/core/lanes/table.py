"""`PublishLaneTable`: the lanes of one key, each begun with its first message."""

from collections import Counter, OrderedDict
from collections.abc import Iterable, Mapping
from dataclasses import asdict
from itertools import islice
from typing import Any, Final

from luxrelay.bus import TFHECiphertext
from luxrelay.bus.records.fields import encode_fields
from luxrelay.client.core.activity import FairSemaphore
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.envelope import RECORD_BYTES_MAX
from luxrelay.client.core.lanes.lane import PublishLane, close_lanes
from luxrelay.client.core.lanes.pending import Sendable
from luxrelay.client.core.lanes.sender import PublisherStats, SenderContext
from luxrelay.client.core.topics import name_or_id, namespace_of
from luxrelay.client.core.unnamed_topic import UnnamedTopic
from luxrelay.errors import BusArgumentError

LANES_MAX: Final = 32_768
"""Lanes beyond which idle ones are forgotten; such a topic costs one more round trip next time."""
_STARTS_MAX: Final = 8
"""Lanes that ask the relays for their end at once, so that each gets its answers in time."""
_SCANNED_MAX: Final = 8
"""The oldest lanes among which idle ones are looked for, each time that a lane is added."""


class PublishLaneTable:
    """The lanes by topic; `send_record` and `send_here` may be called in any thread."""

    def __init__(self, core: ClientCore[Any], sender: SenderContext) -> None:
        self._core, self.sender = core, sender
        self._lanes: OrderedDict[str | bytes, PublishLane] = OrderedDict()
        """The one used last is last."""
        self._starts = FairSemaphore(core.runtime, _STARTS_MAX)
        self._forgotten: Counter[str] = Counter()
        self._last_seq = 0
        """The highest of the lanes that were forgotten."""

    def lane(self, topic: str | bytes) -> PublishLane:
        """Return a topic's lane; queue into it before the next wait, or it may be forgotten."""
        name = name_or_id(topic)
        if (lane := self._lanes.pop(topic, None)) is None:
            parent = namespace_of(name)
            self._forget_idle()
            named = "" if isinstance(name, UnnamedTopic) else name
            lane = PublishLane(self._core, self.sender, named, parent, self._starts)
        self._lanes[topic] = lane
        return lane

    async def open(self, topics: Iterable[str | bytes]) -> None:
        """Find the ends of some lanes now, and send what their last run has left."""
        for topic in topics:
            await self._core.open()  # a lane signs as the network requires
            await self.lane(topic).open()

    def _forget_idle(self) -> None:
        if len(self._lanes) >= LANES_MAX:
            for topic, lane in list(islice(self._lanes.items(), _SCANNED_MAX)):
                if not lane.courier.recorder.has_state_file and lane.retire():
                    stats = self._lanes.pop(topic).stats
                    self._forgotten.update(asdict(stats))
                    self._last_seq = max(self._last_seq, stats.last_seq)
                    self.sender.key_is_new = False
                else:  # or a few stuck lanes would keep all later ones
                    self._lanes.move_to_end(topic)

    async def send(
        self,
        topic: str | bytes,
        payload: Sendable,
        ciphertext: TFHECiphertext | None = None,
        wait_s: float | None = None,
    ) -> None:
        """Queue a payload as `PublishLane.send` does; `send_here` may take the next ones."""
        await self.lane(topic).send(payload, ciphertext, wait_s)

    def send_here(self, topic: str | bytes, payload: Sendable) -> bool:
        """Queue a payload without waiting, in any thread; False if `send` has to."""
        try:
            lane = self._lanes[topic]
        except KeyError, TypeError:  # `send` says what is wrong with the topic
            return False
        size = sum(map(len, payload)) if isinstance(payload, tuple) else len(payload)
        return lane.failure is None and lane.buffer.put(payload, size)

    def send_record(
        self,
        topic: str | bytes,
        payload: bytes | str,
        attributes: Mapping[str, str] | None,
        job_id: str | None,
        key: str | None,
    ) -> bool:
        """Do all that a usual ``send`` has to; False leaves it to the way that has the errors."""
        try:
            lane = self._lanes[topic]
            if type(payload) is not bytes:
                payload = str.encode(payload)  # type: ignore[arg-type]
            size = len(payload)
            cell = b""
            if key is not None or job_id is not None or attributes is not None:
                cell = encode_fields(attributes, job_id, key, False)
                size += len(cell)
        except KeyError, TypeError, UnicodeEncodeError, BusArgumentError:
            return False
        if size > RECORD_BYTES_MAX or lane.failure is not None:
            return False
        return lane.buffer.put_record(payload, cell, size)

    @property
    def stats(self) -> PublisherStats:
        """The counts of all lanes together, and the highest of their sequences."""
        counts = self._forgotten.copy()
        last_seq = self._last_seq
        for lane in list(self._lanes.values()):
            stats = lane.stats
            counts.update(asdict(stats))
            last_seq = max(last_seq, stats.last_seq)
        return PublisherStats(**{**counts, "last_seq": last_seq})

    def has_queued(self) -> bool:
        """Return whether any lane has messages to send."""
        return any(lane.has_queued() for lane in self._lanes.values())

    async def flush(self) -> None:
        """Wait for all lanes; raise for the first that has failed messages."""
        busy = [lane for lane in self._lanes.values() if not lane.is_idle]
        for lane in busy:
            lane.hurry()
        for lane in busy:
            await lane.drain()
        for lane in busy:
            await lane.raise_failed()

    async def close(self, error: BaseException | None) -> None:
        """Flush; see `close_lanes`."""
        await close_lanes(list(self._lanes.values()), error)

    def warn_of_unsent(self) -> None:
        """Log what will not be flushed."""
        for lane in list(self._lanes.values()):
            lane.warn_of_unsent()

    async def stop(self) -> None:
        """Stop all lanes."""
        for lane in list(self._lanes.values()):
            await lane.stop()
