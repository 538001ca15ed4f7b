"""Signed peer exchange: records of other peers, signed by themselves.

A peer of our network asks for other peers on a separate stream. It gets the signed records of some
of our peers: those that are not banned, and whose record has a reachable address at the IP from
which they connect. Received records are only checked for their signatures, and then used as
candidates to dial. PRUNE carries the same records between gossip peers
(`GossipParams.peer_exchange`).

Source: LP-6420 §1.2; decisions G21; requirement 20-03.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import trio

from luxrelay.base.metrics import counter
from luxrelay.errors import FrameError, NetError, RecordError
from luxrelay.gossip import PeerId
from luxrelay.node.net.config import NetConfig
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.records import RECORD_MAX, CheckedRecord, check
from luxrelay.node.net.streams import FrameDecoder, RelayStream, encode_frame

if TYPE_CHECKING:
    from random import Random

PEERS: Final = "/lux/relay/peers/1.0.0"
"""The asker opens the stream and says nothing; the answer is a frame a record, then the end, and
the asker ends the stream."""


@dataclass(slots=True, kw_only=True)
class ExchangeCounters:
    """Counters of peer exchange."""

    given: int = counter("luxrelay_net_records_given", "Peer records sent in peer exchange.")
    taken: int = counter("luxrelay_net_records_taken", "Peer records accepted in peer exchange.")
    refused: int = 0
    """Records of others that were not."""
    hurried: int = 0
    """Requests that exceeded the rate; on a busy machine an honest peer's may seem to."""


class PeerExchange:
    """Keeps the records of connected peers, gives them out, and asks for others.

    Args:
        host: Whose peers these are.
        config: `exchange_records_max`, `exchange_interval_s`, `hello_timeout_s`.
        rng: Which records are given.

    """

    def __init__(self, host: RelayHost, config: NetConfig, rng: Random) -> None:
        self._host = host
        self._config = config
        self._rng = rng
        self._records: dict[PeerId, bytes] = {}
        self._answered: dict[PeerId, float] = {}
        self._asked: dict[PeerId, float] = {}
        self.counters = ExchangeCounters()

    async def vouch(self, peer: PeerId, record: bytes) -> CheckedRecord | None:
        """Return a connected peer's record if it is valid and its address accepts a connection.

        An address counts only if it has the IP from which the peer is connected and accepts a TCP
        connection. Others are not tried, or a record could direct our connections at third parties.
        """
        try:
            checked = check(record, peer)
        except RecordError:
            self.counters.refused += 1
            return None
        host = self._host.remote_host(peer)
        for address in checked.addresses:
            if address.host == host and await self._answers(address.host, address.port):
                self._records[peer] = record
                return checked
        return None

    def is_elsewhere(self, peer: PeerId, record: bytes) -> bool:
        """Return whether `vouch` tries none of a valid record's addresses."""
        try:
            addresses = check(record, peer).addresses
        except RecordError:
            return False
        return all(each.host != self._host.remote_host(peer) for each in addresses)

    async def _answers(self, host: str, port: int) -> bool:
        with trio.move_on_after(self._config.handshake_timeout_s):
            try:
                stream = await trio.open_tcp_stream(host, port)
            except OSError:
                return False
            await stream.aclose()
            return True
        return False

    def gone(self, peer: PeerId) -> None:
        """Forget a disconnected peer's record; its rate limit stays."""
        self._records.pop(peer, None)

    async def serve(self, stream: RelayStream) -> None:
        """Send a peer some records, about once in `exchange_interval_s` at most."""
        now = trio.current_time()
        self._forget_old(now)
        if stream.peer in self._answered or len(self._answered) >= self._config.book_max:
            self.counters.hurried += 1
            others = []
        else:
            self._answered[stream.peer] = now
            others = [peer for peer in self._records if peer != stream.peer]
        chosen = self._rng.sample(others, min(len(others), self._config.exchange_records_max))
        with trio.move_on_after(self._config.hello_timeout_s):
            try:
                await stream.send_all(b"".join(encode_frame(self._records[p]) for p in chosen))
                await stream.send_eof()
                while await stream.receive_some(1):
                    pass
            except trio.BrokenResourceError:
                return
            self.counters.given += len(chosen)

    async def ask(self, peer: PeerId) -> Sequence[CheckedRecord]:
        """Return the records that a peer offers; none if it was just asked or does not answer."""
        now = trio.current_time()
        self._forget_old(now)
        if peer in self._asked:
            return ()
        self._asked[peer] = now
        try:
            stream = await self._host.open_stream(peer, PEERS)
        except NetError:
            return ()
        records: list[bytes] = []
        try:
            with trio.move_on_after(self._config.hello_timeout_s):
                records = await self._read(stream)
        except trio.BrokenResourceError:
            pass  # cut, which says nothing about the peer
        except FrameError:
            self.counters.refused += 1
        finally:
            await stream.reset()
        return self._checked(records)

    async def _read(self, stream: RelayStream) -> list[bytes]:
        decoder = FrameDecoder(RECORD_MAX)
        wanted = self._config.exchange_records_max
        frames: list[bytes] = []
        while data := await stream.receive_some(4 * RECORD_MAX):
            decoder.feed(data)
            frames += decoder.take(wanted - len(frames))
            if len(frames) >= wanted:
                break
        return frames

    def _checked(self, records: Sequence[bytes]) -> list[CheckedRecord]:
        found = []
        for record in records:
            try:
                checked = check(record)
            except RecordError:
                self.counters.refused += 1
                continue
            self.counters.taken += 1
            found.append(checked)
        return found

    def _forget_old(self, now: float) -> None:
        """Expire the rate limits; that of answers a little earlier, so clocks need not agree."""
        interval_s = self._config.exchange_interval_s
        for table, age_s in ((self._answered, 0.9 * interval_s), (self._asked, interval_s)):
            for peer, since in list(table.items()):
                if now - since >= age_s:
                    del table[peer]
