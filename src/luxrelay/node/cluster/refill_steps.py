"""The steps of a relay's `StartupRefill`: sequences, then contents, then payloads.

Catch-up fetches the sequences that the sync peers list. Heads do not show a slot that has another
message there, so contents are compared next; that is also how gossip peers are read. A page may
leave large payloads out, and the list of wanted ones is bounded, so the store is searched last.
"""

import threading
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Final

import trio

from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.seq_ranges import inside
from luxrelay.errors import LuxRelayError
from luxrelay.node.cluster.refill import Attempt
from luxrelay.node.core.blobs.missing import WantedBlobs
from luxrelay.node.core.rounds import abandoned_on_cancel
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.mesh.catch_up.side import CatchUpSide
from luxrelay.node.mesh.repair.driver import Repairer
from luxrelay.node.store import RelayStore, TimeQuery
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.report import CatchUpReport
from luxrelay.sync.rpc.stream_kinds import PREFIX

_Parent = NamespaceId | None
_Owed = tuple[MsgHeader, NamespaceId]
_NAMED_MAX: Final = 3
_ROWS_READ: Final = 4_096
_PAYLOADS_AT_ONCE: Final = 256
"""Well below one sender's share of the list of wanted blobs."""
UNFETCHED_MAX: Final = 131_072
"""Payloads that one attempt asks the partners for; the next one asks for further ones."""
_LOOK_S: Final = 0.05
_REPAIR_S: Final = 2.0
_ROUND_S: Final = 3_600.0
"""A catch-up has its own supervision; this only bounds the wait for its end."""


def _unanswered(peers: Collection[str]) -> str:
    names = [each.removeprefix(PREFIX) for each in sorted(peers)]
    more = f" and {len(names) - _NAMED_MAX:,} more" if len(names) > _NAMED_MAX else ""
    return f"no complete answer from {', '.join(names[:_NAMED_MAX])}{more}"


class Sequences:
    """Follows the catch-ups until each sync peer has served every namespace to the end.

    Args:
        catch_up: The relay's catch-up rounds.
        peers: The sync peers.
        hurry: Starts the next catch-up now.
        empty: The store has begun without messages.

    """

    def __init__(
        self, catch_up: CatchUpSide, peers: Sequence[str], hurry: Callable[[], None], *, empty: bool
    ) -> None:
        self._empty = empty
        self._catch_up = catch_up
        self._peers = peers
        self._hurry = hurry
        self._lock = threading.Lock()
        self._served: set[tuple[str, _Parent]] = set()
        self._progressed = False
        self._ended = LoopWakeup()
        self._attempts = 0
        catch_up.loop.ended.subscribe(self._note)

    def _note(self, reports: dict[_Parent, CatchUpReport]) -> None:
        with self._lock:
            for parent, report in reports.items():
                overflowed = report.holes_unlisted and report.stored
                for peer in report.peers:
                    if (peer.peer, parent) not in self._served:
                        self._progressed |= peer.stored > 0
                        self._empty &= not peer.stored
                        if not (peer.given_up or overflowed):
                            self._served.add((peer.peer, parent))
        self._ended.tell()

    async def attempt(self, *, hurried: bool) -> Attempt:
        """Wait for the end of a catch-up, and say what is left."""
        if hurried and self._attempts:  # the first one runs already
            self._hurry()
        self._attempts += 1
        await self._ended.wait(_ROUND_S)
        parents = self._catch_up.context.parents()
        with self._lock:
            progressed, self._progressed = self._progressed, False
            silent = {x for x in self._peers for each in parents if (x, each) not in self._served}
            # A peer that has nothing either may have lost its disk too.
            empty = self._empty and not self._catch_up.context.linked.links.brought()
            unserved = empty or not {each for _, each in self._served} >= set(parents)
        if silent:
            return Attempt(_unanswered(silent), progressed, unserved=unserved)
        lacking = sum(self._catch_up.lag().values())
        return Attempt(f"no peer has {lacking:,} missing messages" if lacking else "", final=True)


def newest_timestamp(store: RelayStore, now_ms: int) -> int:
    """Return a store's newest timestamp that is not in the future; 0 if none can be read."""
    try:
        page = store.query_time(TimeQuery(to_time=now_ms, limit=1, descending=True), now_ms)
    except LuxRelayError:
        return 0
    return max((each.timestamp for each in page.messages), default=0)


class ContentsStep:
    """Compares the messages since the relay's last one with each peer whose link has not.

    Args:
        catch_up: The relay's catch-up rounds.
        newest_ms: The timestamp of the newest message that the store had at the start.
        clock_ms: Unix milliseconds.
        awaited: The addresses of the peers that are waited for; others are asked if they are there.
        any_peer: Whether at least one peer must be compared with.
        clients: Returns a client for each peer that can be asked now; the stack closes them.
        supervised: Runs a function in a thread, as a round of comparison with one peer.

    """

    def __init__(
        self,
        catch_up: CatchUpSide,
        *,
        newest_ms: int,
        clock_ms: Callable[[], int],
        awaited: Collection[str],
        any_peer: bool,
        clients: Callable[[ExitStack], Awaitable[Sequence[RelaySyncClient]]],
        supervised: Callable[[Callable[[], None], RelaySyncClient], Awaitable[object]],
    ) -> None:
        self._catch_up = catch_up
        # What came later may be dated earlier: both senders' clocks may be off by the tolerance.
        self._from_ms = max(0, newest_ms - 2 * c.LIVE_TOLERANCE_MS)
        self._until_ms = clock_ms()
        self._awaited = awaited
        self._any_peer = any_peer
        self._clients = clients
        self._supervised = supervised
        self._next_ms: dict[tuple[str, _Parent], int | None] = {}
        """Where each comparison goes on; None when it has ended."""
        self._compared: set[str] = set()
        self._progressed: set[str] = set()

    async def attempt(self) -> Attempt:
        """Go on with each peer that is there."""
        self._progressed.clear()
        with ExitStack() as stack:
            clients = await self._clients(stack)
            for client in clients:
                if client.address not in self._compared:
                    await self._supervised(partial(self._compare, client), client)
        # A sync peer that is away was waited for by the step before.
        serving = {each.address for each in clients if not each.address.startswith(PREFIX)}
        left = {*self._awaited, *serving, *self._progressed} - self._compared
        if left:
            return Attempt(_unanswered(left), bool(self._progressed))
        return Attempt("no peer has answered" if self._any_peer and not self._compared else "")

    def _compare(self, client: RelaySyncClient) -> None:
        peer, context = client.address, self._catch_up.context
        for parent in () if context.linked.has_compared(peer) else context.parents():
            while (from_ms := self._next_ms.get((peer, parent), self._from_ms)) is not None:
                report = self._catch_up.reconciler.compare(client, parent, from_ms)
                if report is None:
                    return
                if report.cut and report.stored:
                    self._next_ms[peer, parent] = max(from_ms, report.next_ms)
                elif report.from_ms < report.next_ms <= self._until_ms:
                    self._next_ms[peer, parent] = report.next_ms
                else:
                    self._next_ms[peer, parent] = None
                    continue
                self._progressed.add(peer)
        self._compared.add(peer)
        self._catch_up.reconciler.compared(peer, True)


class FirstRepair:
    """Follows the repairs of a relay that lists no peer, until it is level with those it dials.

    Args:
        repairer: The relay's repairer.
        is_starting: Returns whether the pass is under way. Afterwards repairs report themselves.

    """

    def __init__(self, repairer: Repairer, is_starting: Callable[[], bool]) -> None:
        self._repairer = repairer
        self._is_starting = is_starting

    async def attempt(self) -> Attempt:
        """Wait a moment for the repairs, and say what is left."""
        repairer, pages = self._repairer, self._repairer.pages
        if repairer.served_by_any and not self._is_starting():
            return Attempt()
        with trio.move_on_after(_REPAIR_S):
            while not repairer.is_level():  # noqa: ASYNC110  a mark also ends with time
                await trio.sleep(_LOOK_S)
            return Attempt()
        missing = "no peer that it has dialled has sent all its messages"
        return Attempt(missing, repairer.pages > pages, unserved=not repairer.served_by_any)


class Payloads:
    """Has each blob and sidecar fetched that a stored header lacks, a part at a time.

    Args:
        store: The relay's store.
        wanted: The list from which blobs are fetched.
        clock_ms: Unix milliseconds.
        is_shared: Whether partners have a topic.
        ask_partners: Has them compare again, which brings `WantedBlobs.unfetched`.
        only_partners: No other peer could have a payload.

    """

    def __init__(
        self,
        store: RelayStore,
        wanted: WantedBlobs,
        clock_ms: Callable[[], int],
        *,
        is_shared: Callable[[NamespaceId], bool],
        ask_partners: Callable[[], None],
        only_partners: bool,
    ) -> None:
        self._only_partners = only_partners
        self._is_shared, self._ask_partners = is_shared, ask_partners
        self._store = store
        self._wanted = wanted
        self._clock_ms = clock_ms
        self._until_ms = 0
        self._pages: list[bytes] | None = None
        """The cursors of the pages that still lack something; None before the whole search."""

    async def attempt(self) -> Attempt:
        """Search the store, or later the pages that lacked something, and ask for it."""
        self._until_ms = self._until_ms or self._clock_ms() + c.LIVE_TOLERANCE_MS
        whole, asked, left, pages = self._pages is None, 0, 0, []
        cursors = [b""] if self._pages is None else list(self._pages)
        shared = list[ContentId]()
        while cursors:
            cursor = cursors.pop(0)
            found, following = await abandoned_on_cancel(partial(self._page, cursor))
            cursors += [following] if whole and following else []
            lacking = []
            for at in range(0, len(found), _PAYLOADS_AT_ONCE):
                lacking += await self._fetch(found[at : at + _PAYLOADS_AT_ONCE])
            pages += [cursor] if lacking else []
            asked, left = asked + len(found), left + len(lacking)
            shared += (x.content_id for x, topic in lacking if self._is_shared(topic))
            del shared[UNFETCHED_MAX:]
        before, self._wanted.unfetched = self._wanted.unfetched, frozenset(shared)
        if not before.issuperset(shared):
            self._ask_partners()
        # Rows that arrive move others out of a page, so only a whole search can end the step.
        self._pages = pages or None
        if not (left or whole):
            return await self.attempt()
        return Attempt(f"no peer has delivered {left:,} payloads" if left else "", left < asked)

    def _page(self, cursor: bytes) -> tuple[list[tuple[MsgHeader, NamespaceId, bool]], bytes]:
        store, wanted, now_ms = self._store, self._wanted, self._clock_ms()
        lacking, following, _ = store.lacking(cursor, _ROWS_READ, c.MAX_U64, now_ms)
        has_cache, found = store.config.blob_bound() is not None, []
        for header, sidecar in lacking:
            parent = store.head(header.namespace_id).parent
            # What the cache has evicted would only evict something else; it has no partner's blobs.
            evicts = has_cache and not any(store._route_of(header.namespace_id)[:1])  # noqa: SLF001
            if (
                header.timestamp <= self._until_ms  # later ones are new traffic
                and wanted.would_fetch(header, parent, now_ms, sidecar=sidecar)
                and (not evicts or wanted.lists((header.content_id, sidecar)))
            ):
                found.append((header, parent, sidecar))
        return found, following

    async def _fetch(self, some: Sequence[tuple[MsgHeader, NamespaceId, bool]]) -> list[_Owed]:
        """Wait until each was asked for once; return those that have not come."""
        asked = () if self._only_partners else some
        for header, parent, sidecar in asked:
            self._wanted.add(header, parent, sidecar=sidecar)
        waiting = [(header.content_id, sidecar) for header, _, sidecar in asked]
        while waiting := list(filter(self._wanted.is_awaited, waiting)):  # noqa: ASYNC110  no event
            await trio.sleep(_LOOK_S)
        return await abandoned_on_cancel(partial(self._owed, some))

    def _owed(self, some: Sequence[tuple[MsgHeader, NamespaceId, bool]]) -> list[_Owed]:
        store, has = self._store, self._store.has_payload
        lacks = [(x, topic) for x, topic, kind in some if not has(x.content_id, sidecar=kind)]
        # A peer's queue may have released a finished job before its payload was fetched.
        finished = {lane: store.finished_jobs(lane) for lane in {x.namespace_id for x, _ in lacks}}
        return [(x, topic) for x, topic in lacks if not inside(finished[x.namespace_id], x.seq)]
