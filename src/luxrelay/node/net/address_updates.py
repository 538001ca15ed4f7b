"""Announces changes of our own addresses, and follows and forwards those of other peers.

*Decides* when our own record has changed, which peer's newer record is followed, and to which peers
it is sent. The redialler and the connector do the dialling.

*Our own addresses* are checked once an interval. If they have changed, each greeted peer gets the
new record on a separate stream; a peer without this protocol gets it with the next hello.
Connections from an address that this machine has lost are closed at once, because they receive
nothing any more and new ones use the new address.

*Other peers' addresses*: a record with a higher number than that peer's last is accepted from any
sender, if the peer is configured or in the address book. The peer signs it, so a sender can lie
only about its age. If its addresses are new to us, it is forwarded once to the other greeted peers,
and a configured peer is dialled there at once. If that peer still seems connected from elsewhere,
that connection may be dead and is pinged first. The old addresses stay as a fallback.

*Bounds*: one record a stream; `exchange_records_max` records from one sender in
`exchange_interval_s`; one forwarding of a peer's record in that time; numbers of `book_max` peers.

Source: LP-6420 §1.2; decisions G21, G40.
"""

import logging
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Final

import trio

from luxrelay.errors import FrameError, NetError, RecordError
from luxrelay.gossip import PeerId
from luxrelay.node.net.addresses import parse_address, peer_text
from luxrelay.node.net.book import Source
from luxrelay.node.net.config import NetConfig
from luxrelay.node.net.connector import Connector
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.records import RECORD_MAX, CheckedRecord, check
from luxrelay.node.net.scopes import ReadyReport
from luxrelay.node.net.stats import AddressUpdateCounters
from luxrelay.node.net.streams import RelayStream, encode_frame, read_frame

MOVED: Final = "/lux/relay/moved/1.0.0"
"""The sender opens the stream, writes one signed record and closes it; there is no answer."""
PROBE_S: Final = 1.0
"""Seconds to wait for a ping's answer on the old connection of a peer that has moved."""
_LOGGER: Final = logging.getLogger("luxrelay.net")


class AddressUpdates:
    """Sends and receives one node's address updates.

    Args:
        host: The host whose addresses are watched.
        config: `exchange_interval_s`, `exchange_records_max`, `book_max`, `upkeep_interval_s`.
        connector: Stores the received records.
        kept: The configured peers.
        greeted: The connected peers of our network.
        follow: Called with the new addresses of a configured peer.

    """

    def __init__(
        self,
        host: RelayHost,
        config: NetConfig,
        *,
        connector: Connector,
        kept: Collection[PeerId],
        greeted: Callable[[], Sequence[PeerId]],
        follow: Callable[[PeerId, Sequence[str]], None],
    ) -> None:
        self.counters = AddressUpdateCounters()
        self._host = host
        self._config = config
        self._connector = connector
        self._kept = frozenset(kept)
        self._greeted = greeted
        self._follow = follow
        self._numbers: OrderedDict[PeerId, int] = OrderedDict()
        self._forwarded_at: dict[PeerId, float] = {}
        self._brought: dict[PeerId, int] = {}
        self._until = 0.0
        self._nursery: trio.Nursery | None = None
        connector.kept_addresses.subscribe(self.learnt)

    async def run(self, *, task_status: ReadyReport[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Watch our own addresses until cancelled."""
        own = self._host.own_record()
        try:
            async with trio.open_nursery() as self._nursery:
                task_status.started(None)
                while True:
                    await trio.sleep(self._config.upkeep_interval_s)
                    await self._host.leave_gone_addresses()
                    record = self._host.own_record()
                    if own and record and record != own:
                        self.counters.own += 1
                        _LOGGER.info("own address changed")
                        self._spread(record, without=())
                    own = record or own
        finally:
            self._nursery = None

    async def serve(self, stream: RelayStream) -> None:
        """Read and check a record from a peer."""
        try:
            with trio.fail_after(self._config.hello_timeout_s):
                record = await read_frame(stream, RECORD_MAX)
        except trio.TooSlowError, trio.BrokenResourceError:
            return
        except FrameError:
            self.counters.refused += 1
            return
        if not self._may_bring(stream.peer):
            self.counters.refused += 1
            return
        try:
            checked = check(record)
        except RecordError:
            self.counters.refused += 1
            return
        source = Source.HELLO if checked.peer == stream.peer else Source.EXCHANGE
        if not self.take(checked, record, source, by=stream.peer):
            self.counters.refused += 1

    def take(self, checked: CheckedRecord, record: bytes, source: Source, *, by: PeerId) -> bool:
        """Learn a record; return whether it is newer than the last one of a known peer.

        Args:
            checked: The verified record.
            record: Its bytes, for forwarding.
            source: Whether the peer itself sent it.
            by: The peer that sent it.

        """
        peer, now = checked.peer, trio.current_time()
        known = peer in self._kept or peer in self._connector.book
        newer = checked.seq > self._numbers.get(peer, -1)
        if not (known and newer) and source is not Source.HELLO:
            return False
        moved = self._connector.learn(checked, source, host=self._host.remote_host(by))
        if newer:
            self._numbers.pop(peer, None)
            self._numbers[peer] = checked.seq
            if len(self._numbers) > self._config.book_max:
                del self._numbers[next(iter(self._numbers))]
        if newer and moved:
            self.counters.followed += 1
            _LOGGER.info("peer has a new address", extra={"fields": {"peer": peer_text(peer)}})
            if (
                now - self._forwarded_at.get(peer, float("-inf"))
                >= self._config.exchange_interval_s
            ):
                self._forwarded_at[peer] = now
                self._spread(record, without=(peer, by))
        return newer

    def learnt(self, peer: PeerId, texts: Sequence[str]) -> None:
        """Redial a configured peer at new addresses, and probe its connection from elsewhere."""
        self._follow(peer, texts)
        here = self._host.remote_host(peer)
        if any(parse_address(text).host == here for text in texts):
            return  # it is connected from one of them
        if self._nursery is not None and self._host.is_connected(peer):
            probe = partial(self._host.close_if_silent, peer, PROBE_S)
            self._host.faults.start(self._nursery, "probe", probe)

    def _may_bring(self, peer: PeerId) -> bool:
        now = trio.current_time()
        if now >= self._until:
            self._until = now + self._config.exchange_interval_s
            self._brought.clear()
            old = now - self._config.exchange_interval_s
            self._forwarded_at = {peer: at for peer, at in self._forwarded_at.items() if at > old}
        self._brought[peer] = self._brought.get(peer, 0) + 1
        return self._brought[peer] <= self._config.exchange_records_max

    def _spread(self, record: bytes, *, without: Collection[PeerId]) -> None:
        if self._nursery is None:
            return
        for peer in self._greeted():
            if peer not in without:
                self._host.faults.start(self._nursery, "news", self._send_record, peer, record)

    async def _send_record(self, peer: PeerId, record: bytes) -> None:
        try:
            stream = await self._host.open_stream(peer, MOVED)
        except NetError:
            self.counters.untold += 1  # it lacks the protocol, or is gone
            return
        told = False
        try:
            with trio.move_on_after(self._config.hello_timeout_s):
                await stream.send_all(encode_frame(record))
                await stream.send_eof()
                await stream.receive_some(1)  # end of stream: the peer has read it
                told = True
        except trio.BrokenResourceError:
            pass
        finally:
            await stream.reset()
        self.counters.told += told
        self.counters.untold += not told
