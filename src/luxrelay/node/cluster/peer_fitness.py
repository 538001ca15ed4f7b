"""`PeerFitness`: what the configured peers can do, as they say once a second.

Each relay keeps one stream to each configured peer, and asks there. The answer has the services
that the peer offers, its time, and a digest of the topics that it carries.

A relay refuses clients on the word of a peer, so every doubt counts against that word: no offer is
known of a peer that is silent, carries other topics, has no gateway, does not name this relay, or
declines the protocol.

It also knows which of them it reaches. Messages go round a broken link, so nothing else shows one.
The first question on a stream also asks the peer's name, and how much it keeps (`retention.py`);
it is repeated when that has changed.

Source: docs/reference/wire-formats.md.
"""

import json
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

import trio

from luxrelay.base.parsing.text import parse_json
from luxrelay.bus import NamespaceId
from luxrelay.bus.model.fitness import Service
from luxrelay.errors import FrameError
from luxrelay.gossip import PeerId
from luxrelay.node.cluster.retention import KeptTopics, OwnTopics, difference, kept_in
from luxrelay.node.core.fitness.assessment import Offers, Problem
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.hello import Hello
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.peer_clocks import PeerClocks
from luxrelay.node.net.peer_streams import BROKEN, InboundStreams, Obstacle, OutboundStream
from luxrelay.node.net.streams import RelayStream, encode_frame, read_frame

FITNESS: Final = "/lux/relay/fitness/1.0.0"
FRAME_BYTES_MAX: Final = 4096
_FIRST_BYTES_MAX: Final = 2 * 1024 * 1024
"""The size limit of an answer that has the retention of all topics and patterns."""
_ASK_RETENTION: Final = b'{"retention":true}'
ASK_S: Final = 1.0
SILENT_S: Final = 4.0
"""A peer that has sent no byte for this long offers nothing. Its answers alone do not count,
because on a slow link they wait behind the very messages that a refill fetches."""
UNREACHED_S: Final = 15.0
"""A peer without a connection for this long is reported; a restart takes less."""
_ANSWER_S: Final = 120.0
_TIME_MAX_MS: Final = 2**53
_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,64}")


class PeerFitness:
    """Learns once a second which services and topics the configured peers offer.

    It implements both sides of the exchange. It runs on the loop, but any thread may call the plain
    methods.

    Args:
        host: Connects to the peers.
        listed: The ids of the configured ones.
        own: Returns what this relay carries and keeps now.
        clocks: Gets the time of each answer.
        hello_of: Returns what a connected peer has said of itself.
        name: This relay's ``node.name``.
    """

    def __init__(
        self,
        host: RelayHost,
        listed: Collection[bytes],
        own: Callable[[], OwnTopics],
        clocks: PeerClocks,
        *,
        hello_of: Callable[[PeerId], Hello | None],
        name: str = "",
    ) -> None:
        self._name = name
        self._peer_names: dict[str, str] = {}
        self._hello_of = hello_of
        self._kept: dict[PeerId, KeptTopics] = {}
        self._differences: dict[PeerId, str] = {}
        self._host, self._own, self._clocks = host, own, clocks
        self._listed = [PeerId(each) for each in listed if each != host.peer_id]
        self._offers: dict[PeerId, frozenset[Service]] = {}
        self._offered = Offers()
        self._reached: frozenset[bytes] = frozenset()
        self._reached_at: dict[PeerId, float] = {}
        self._unreached: list[PeerId] = []
        self._answering = InboundStreams()
        self._asking = {
            peer: OutboundStream(host, peer, [FITNESS], self._ask) for peer in self._listed
        }

    def offered(self) -> Offers:
        """Return the services that some peer can give in full."""
        return self._offered

    def peer_names(self) -> dict[str, str]:
        """Return what each peer has last called itself, by its id; also of those that are away."""
        return self._peer_names.copy()

    def reaches(self, peer_id: bytes) -> bool:
        """Return whether a peer is configured and connected."""
        return peer_id in self._reached

    def lacks(self, peer_id: bytes, topic: NamespaceId, name: str) -> bool:
        """Return whether a connected peer is known not to carry a topic."""
        kept = self._kept.get(PeerId(peer_id))
        return kept is not None and kept.lacks(topic, name)

    def unreached(self) -> list[str]:
        """Return the ids of the configured peers that have not been reached for a while."""
        return list(map(peer_text, self._unreached))

    def problems(self) -> Iterator[Problem]:
        """Warn of the configured peers that have no connection, or keep other amounts."""
        if differing := [
            f"{peer_text(x)} {how}" for x, how in self._differences.copy().items() if how
        ]:
            # The defaults differ between releases, and equal values would pin the older ones.
            remedy = "unless an upgrade is under way, "
            remedy += "give all relays the same topics, times to live and quotas; "
            remedy += "`luxrelay topic create` and `topic set` do"
            yield Problem("peer-retention", "; ".join(sorted(differing)), remedy, failing=False)
        if peers := self.unreached():
            yield Problem(
                "peer-unreachable",
                f"no connection to {', '.join(peers)} of gossip.peers",
                "start that relay, or check the network and the firewall between the two",
                failing=False,
            )

    async def run(self, own: Callable[[], Collection[Service]]) -> None:
        """Ask and answer until cancelled; ``own`` returns what this relay offers."""
        if not self._listed:
            await trio.sleep_forever()
        self._host.handle(FITNESS, partial(self._answer, own))
        try:
            async with trio.open_nursery() as nursery:
                for each in self._asking.values():
                    nursery.start_soon(each.keep)
                while True:
                    self._sum_up()
                    with trio.move_on_after(ASK_S):
                        await self._host.wait_changed()
        finally:
            self._host.unhandle(FITNESS)
            self._answering.close()

    def _sum_up(self) -> None:
        heard = (x for peer, x in self._offers.items() if self._host.silent_s(peer) < SILENT_S)
        connected = filter(self._host.is_connected, self._listed)
        presumed = (self._offers.get(peer, Service) for peer in connected)
        self._offered = Offers(set[Service]().union(*heard), set[Service]().union(*presumed))
        # A peer that answers here speaks every second, so its silence shows a link that drops all.
        silent = {x for x in self._offers if self._host.silent_s(x) >= SILENT_S}
        self._reached = frozenset(filter(self._host.is_connected, self._listed)) - silent
        now = trio.current_time()
        for peer in self._listed:
            if peer in self._reached or peer not in self._reached_at:
                self._reached_at[peer] = now
        self._unreached = [x for x, at in self._reached_at.items() if now - at > UNREACHED_S]

    async def _ask(self, stream: RelayStream) -> Obstacle:
        peer, question, most = stream.peer, _ASK_RETENTION, _FIRST_BYTES_MAX
        compared: tuple[KeptTopics, OwnTopics] | None = None
        try:
            while True:
                asked_ms = self._host.steady_ms()
                with trio.fail_after(_ANSWER_S):
                    await stream.send_all(encode_frame(question))
                    frame = await read_frame(stream, most)
                time_ms, topics, offers, rest = _decode(frame)
                name, own = rest.get("name"), self._own()
                if isinstance(name, str) and _NAME.fullmatch(name):
                    self._peer_names[peer_text(peer)] = name
                if (kept := kept_in(rest) or self._kept.get(peer)) is not None:
                    self._kept[peer] = kept
                    if compared is None or compared[0] is not kept or compared[1] is not own:
                        compared = kept, own
                        self._differences[peer] = difference(own.kept, kept)
                question, most = b"{}", FRAME_BYTES_MAX
                if kept is not None and kept.version != rest.get("version", ""):
                    question, most = _ASK_RETENTION, _FIRST_BYTES_MAX
                self._clocks.hello(peer, time_ms, asked_ms, self._host.steady_ms())
                self._offers[peer] = offers if topics == own.digest else frozenset()
                self._sum_up()
                await trio.sleep(ASK_S)
        except BROKEN:
            # The protocol has no refusal: a peer that does not list us just ends each stream.
            if peer in self._offers or (hello := self._hello_of(peer)) is None or hello.names_you:
                raise
            return Obstacle.REFUSED
        finally:
            self._offers.pop(peer, None)
            self._differences.pop(peer, None)
            self._kept.pop(peer, None)
            self._sum_up()

    async def _answer(self, own: Callable[[], Collection[Service]], stream: RelayStream) -> None:
        if stream.peer not in self._listed:
            return
        self._asking[stream.peer].retry()  # it may have declined while it was starting
        with self._answering.serving(stream):
            while True:
                with trio.fail_after(_ANSWER_S):
                    question = await read_frame(stream, FRAME_BYTES_MAX)
                    digest, kept = self._own()
                    said = {"time": self._host.wall_ms(), "topics": digest, "offers": own()}
                    said["version"] = kept.version
                    if question == _ASK_RETENTION:
                        said |= {**kept.to_json(), "name": self._name}
                    await stream.send_all(encode_frame(json.dumps(said).encode()))
                await trio.sleep(ASK_S / 2)


def _decode(frame: bytes) -> tuple[int, str, frozenset[Service], Mapping[Any, object]]:
    """Return the time, digest, offers and other fields of an answer; raises `FrameError`."""
    with suppress(ValueError):
        match parse_json(frame):
            case {"time": int(time_ms), "topics": str(topics), "offers": list(offers), **rest} if (
                0 < time_ms < _TIME_MAX_MS
            ):
                services = frozenset(each for each in Service if each in offers)
                return time_ms, topics, services, rest
    raise FrameError("the frame is malformed", where="fitness of a peer")
