"""`Witnesses`: gets the heads of another relay for all readers of a client.

Theory of operation
-------------------
A relay cannot be seen to withhold the end of a lane, except by asking another. So the other relays
take turns as the *witness* of the relay that the client reads from. One stream on one socket serves
all subscriptions of topics, and the witness pushes what changes, so an idle client asks nothing. A
witness that does not push is polled. What the heads mean is left to each reader.
*Failures*: a witness that fails or floods loses its turn, and is tried again after a pause.
*Time* is counted in periods of ``failover_s``. There is no timer here: readers call `attend` once a
period, so that the blocking low-level client needs no further thread.

Source: docs/reference/failover.md.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any, Final

from luxrelay.base.pause import doubled
from luxrelay.bus import NamespaceId
from luxrelay.bus.model.topics import WATCHED_TOPICS_MAX, ReportedHead
from luxrelay.client.core.ports import Probe, Runtime, Stream
from luxrelay.client.core.relay_choice import RelayChoice
from luxrelay.client.core.unnamed_topic import all_named
from luxrelay.client.core.witnesses.claims import TURN_PERIODS, HeadClaims
from luxrelay.client.core.witnesses.polling import WitnessPoll
from luxrelay.client.wire.events import HeadsReported
from luxrelay.errors import ClientRefusedError, ClientRemoteError, LuxRelayError

_POLL_PERIODS: Final = 3
"""The periods between two polls, as many as the 30 s for a relay that is behind allow by
default."""
_REPORTS_MAX: Final = 1024
"""Frames of one stream in one period."""
_LISTED_MAX: Final = 1_000_000
"""Heads in the first listing of a stream."""
_HEADS_PER_S: Final = 10_000
"""Heads afterwards; no relay stores this many messages."""


@dataclass(slots=True, eq=False)
class _Turn:
    """The time for which one relay is the witness of another."""

    witness: int
    ends_at: float
    streams: dict[Any, list[HeadClaims]] = field(default_factory=dict)
    """The task of each stream, and its readers."""
    served: set[HeadClaims] = field(default_factory=set)
    poll_s: float = 0.0
    """The interval of polls; 0 while the witness pushes."""
    polled_at: float = -math.inf
    has_failed: bool = False


def _packed(readers: Iterable[HeadClaims], witness: int) -> Iterator[list[HeadClaims]]:
    """Yield each stream's readers; those without a cursor go apart, as they need a full listing."""
    packs: dict[bool, list[HeadClaims]] = {False: [], True: []}
    sizes: Counter[bool] = Counter()
    for reader in readers:
        is_new = reader.accounts[witness].cursor is None
        if reader.patterns:
            yield [reader]
            continue
        if packs[is_new] and sizes[is_new] + len(reader.topics) > WATCHED_TOPICS_MAX:
            yield packs[is_new]
            packs[is_new], sizes[is_new] = [], 0
        packs[is_new].append(reader)
        sizes[is_new] += len(reader.topics)
    yield from filter(None, packs.values())


class Witnesses:
    """Compares each relay that readers use with a second one, to detect withheld messages."""

    def __init__(self, runtime: Runtime, relays: RelayChoice[Any]) -> None:
        self._runtime, self._period_s = runtime, relays.failover_s
        self._probes: list[Probe] = list(relays.probes)
        self._polls = [WitnessPoll(each, n, runtime.now) for n, each in enumerate(self._probes)]
        self._sources: dict[HeadClaims, int] = {}
        """Each reader's relay."""
        self._turns: dict[int, _Turn] = {}
        """The turn in progress for each relay that readers use."""
        self._due_at: defaultdict[int, float] = defaultdict(lambda: -math.inf)
        self._last = 0
        self._failures: dict[int, tuple[int, float]] = {}
        """Each witness's number of failures in a row, and the time until which it is not tried."""
        self._tasks: set[Any] = set()

    async def attend(self, reader: HeadClaims, source: int) -> None:
        """Have a reader of the relay ``source`` served for a further period."""
        if self._sources.get(reader) != source:
            self.release(reader)
            self._sources[reader] = source
        now = self._runtime.now()
        if now < self._due_at[source]:  # it is served with the next that is due
            return
        self._due_at[source] = now + self._period_s / 2
        if (turn := self._turn(source, now)) is None:
            return
        readers = self._readers(source)
        if not turn.poll_s:
            self._open(turn, [each for each in readers if each not in turn.served])
        if turn.poll_s and now + self._period_s / 2 >= turn.polled_at + turn.poll_s:
            turn.polled_at = now
            try:
                await self._polls[turn.witness].run(readers, now + self._period_s)
            except LuxRelayError:
                self._fail(turn)

    def release(self, reader: HeadClaims) -> None:
        """Stop serving a reader."""
        source = self._sources.pop(reader, -1)
        if (turn := self._turns.get(source)) is None:
            return
        turn.served.discard(reader)
        for task, readers in list(turn.streams.items()):
            if reader in readers:
                readers.remove(reader)
            if not readers:
                del turn.streams[task]
                task.cancel()
        if source not in self._sources.values():
            del self._turns[source], self._due_at[source]

    def leave(self, source: int) -> None:
        """Tell all readers of a relay that it has failed one of them."""
        for reader in self._readers(source):
            reader.on_left()

    async def aclose(self) -> None:
        """End the streams."""
        for task in (tasks := list(self._tasks)):
            task.cancel()
        for task in tasks:
            await task.ended()

    def _readers(self, source: int) -> list[HeadClaims]:
        return [reader for reader, each in self._sources.items() if each == source]

    def _turn(self, source: int, now: float) -> _Turn | None:
        """Return the current turn; None while all other relays have failed."""
        turn = self._turns.get(source)
        if turn is not None and now < turn.ends_at and not turn.has_failed:
            return turn
        if turn is not None and not turn.has_failed:  # it has lasted a whole turn
            self._failures.pop(turn.witness, None)
        count, last = len(self._probes), self._last if turn is None else turn.witness
        following = ((last + step) % count for step in range(1, count + 1))
        ready = (x for x in following if x != source and self._failures.get(x, (0, now))[1] <= now)
        if (witness := next(ready, None)) is None:
            return None
        self._last = witness
        self._turns[source] = _Turn(witness, now + TURN_PERIODS * self._period_s)
        if turn is not None:
            self._turns[source].polled_at = -math.inf if turn.has_failed else turn.polled_at
            for task in turn.streams:
                task.cancel()
        return self._turns[source]

    def _fail(self, turn: _Turn) -> None:
        if not turn.has_failed:
            count = self._failures.get(turn.witness, (0, 0.0))[0] + 1
            pause_s = doubled(_POLL_PERIODS, count, TURN_PERIODS) * self._period_s
            self._failures[turn.witness] = count, self._runtime.now() + pause_s
        turn.has_failed = True
        for task in turn.streams:
            task.cancel()

    def _open(self, turn: _Turn, readers: list[HeadClaims]) -> None:
        if not self._probes[turn.witness].pushes_heads:
            turn.poll_s = _POLL_PERIODS * self._period_s
            return
        turn.served.update(readers)
        for pack in _packed(readers, turn.witness):
            self._spawn(turn, pack)

    def _spawn(self, turn: _Turn, readers: list[HeadClaims]) -> None:
        async def run() -> None:
            try:
                await self._watch(turn, readers)
            finally:
                self._tasks.discard(task)

        task = self._runtime.spawn(run)
        self._tasks.add(task)
        turn.streams[task] = readers

    async def _watch(self, turn: _Turn, readers: list[HeadClaims]) -> None:
        probe = self._probes[turn.witness]
        try:
            if (stream := await probe.watch_heads(self._request(turn, readers))) is None:
                turn.poll_s = _POLL_PERIODS * self._period_s
                return
            async with aclosing(stream):
                await self._receive(turn, readers, stream)
        except ClientRefusedError:
            # A relay without a free slot is asked as seldom as any other that refuses.
            turn.poll_s = TURN_PERIODS * self._period_s
        except Exception:  # noqa: BLE001  also a token callback's, which the readers meet too
            self._fail(turn)
        finally:
            wanted = (x for x in self._turns.values() if not x.has_failed and x.streams)
            if not any(each.witness == turn.witness for each in wanted):
                await probe.end_watching()

    def _request(self, turn: _Turn, readers: list[HeadClaims]) -> dict[str, Any]:
        accounts = [each.accounts[turn.witness] for each in readers]
        for account in accounts:
            account.lost_claims = False
        _, cursor = min((each.cursor or (-math.inf, "") for each in accounts), default=(0, ""))
        names = list({x: None for each in readers for x in each.names})
        named = {
            "topics": names if all_named(names) else (),
            "namespaces": list({x.hex(): None for each in readers for x in each.topics}),
            "patterns": readers[0].patterns if readers else (),
            "cursor": cursor,
        }
        every_ms = min(max(100, int(1000 * self._period_s)), 3_600_000)
        return {"type": "heads", "everyMs": every_ms, **{k: v for k, v in named.items() if v}}

    async def _receive(self, turn: _Turn, readers: list[HeadClaims], stream: Stream) -> None:
        """Pass on a stream's heads until it fails."""
        period_ends_at, reports, heads, is_listing = -math.inf, 0, 0, True
        while True:
            events = [each for each in await stream.receive() if isinstance(each, HeadsReported)]
            if (now := self._runtime.now()) >= period_ends_at:
                period_ends_at, reports, heads = now + self._period_s, 0, heads * is_listing
            reports += max(1, len(events))
            heads += sum(len(each.ends) for each in events)
            heads_max = _LISTED_MAX if is_listing else _HEADS_PER_S * max(1.0, self._period_s)
            if reports > _REPORTS_MAX or heads > heads_max:
                raise ClientRemoteError("more heads were sent than asked for")
            if is_listing and any(each.cursor for each in events):
                heads, is_listing = 0, False
            for report in events:
                self._distribute(turn, readers, report, now)

    def _distribute(
        self, turn: _Turn, readers: list[HeadClaims], report: HeadsReported, now: float
    ) -> None:
        by_topic: defaultdict[NamespaceId, list[ReportedHead]] = defaultdict(list)
        for end in report.ends:
            by_topic[end.parent].append(end)
        for reader in readers:
            own = (end for topic in reader.topics for end in by_topic.get(topic, ()))
            reader.add(turn.witness, report.ends if reader.patterns else own, now)
            if report.cursor and not (account := reader.accounts[turn.witness]).lost_claims:
                account.cursor = now, report.cursor
