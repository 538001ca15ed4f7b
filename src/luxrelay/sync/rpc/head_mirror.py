"""`HeadMirror`: a copy of some or all heads of one relay, kept current by ListChangedHeads."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from luxrelay.bus.topics.horizon import horizon_lag_ms
from luxrelay.errors import SyncRemoteError
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.rpc.changed_heads_calls import (
    IDS_MAX,
    ChangedHeads,
    ChangedHeadsQuery,
    HorizonFields,
)
from luxrelay.sync.rpc.client import RelaySyncClient
from luxrelay.sync.rpc.recalled_lanes import RecalledLanes

_SINGLY_MAX: Final = 16
"""Up to this many topics are listed one by one, which reads no other topic's heads."""


class _TooOldError(SyncRemoteError):
    """The relay ignores the selection of ListChangedHeads."""


class HeadMirror:
    """A refresh costs one request, and one more for every thousand heads that have changed.

    ``window_start_ms`` and an inherited ``watermark`` are those of a head's last listing.

    A server without that call, such as an archive, is asked for all heads each time.
    """

    def __init__(
        self,
        patterns: Sequence[str] = (),
        parents: Sequence[bytes] = (),
        namespaces: Sequence[bytes] = (),
    ) -> None:
        self._namespaces = namespaces
        self._query = ChangedHeadsQuery(
            parents=parents,
            patterns=patterns,
            without_heads=bool(parents or namespaces),
            selected=True,
            namespaces=namespaces if len(namespaces) <= IDS_MAX else (),
        )
        self.horizon: HorizonFields | None = None
        """The horizon of the listed topics at the last refresh; None if none is stated."""
        self.heads: dict[bytes, PeerHead] = {}
        self.changed: list[bytes] = []
        """The lanes whose heads the last refresh has set or removed, unless `listings` rose."""
        self.listings = 0
        """How often a complete list has replaced `heads`."""
        self.is_selected = False
        """Whether `changed` also has the lanes with new displaced messages."""
        self._cursor = b""
        self._recalled = RecalledLanes()
        self._windows: dict[bytes, int] = {}
        """The latest ``window_start_ms`` of each topic that is not in ``_lags_ms`` yet."""
        self._lags_ms: dict[bytes, int] = {}
        """How far the horizon of each listed topic is behind the relay's clock."""
        self._used = Counter[bytes]()
        """The lanes of each topic that have had a message."""

    def recall(self, since_ms: int) -> bool:
        """Ask from now on for all forgotten lanes with a later arrival.

        Returns:
            Whether `horizon` may lack some that the relay can name.

        """
        is_earlier, horizon = self._recalled.go_to(max(0, since_ms)), self.horizon
        if not (is_earlier and self.is_selected and horizon):
            return False
        arrivals = (lane.arrived_ms for lane in horizon.last_forgotten)
        return max(horizon.forgotten_ms, max(arrivals, default=0)) > since_ms

    def refresh(self, client: RelaySyncClient) -> None:
        """Apply the relay's changed heads.

        Raises:
            SyncUnreachableError: no answer in time; the next refresh goes on from there.
            SyncRemoteError: an answer that cannot be used, too many heads, or a relay too old.

        """
        self.changed = []
        try:
            page = self._named(client) if self._query.without_heads else self._changes(client)
        except SyncRemoteError as error:
            self._cursor = b""
            if self._query.without_heads or not error.unimplemented:
                raise
            self._replace(client.list_heads())
            page = None
        self.is_selected = page is not None
        if page is None or page.horizon is None:
            self.horizon, self._windows = None, {}
            return
        self._learn_lags(page.horizon.now_ms)
        last = self._recalled.completed(client, self._query, page)
        self.horizon = last and self._with_topics(page.horizon, last)

    def _changes(self, client: RelaySyncClient) -> ChangedHeads | None:
        """Apply the pages after the cursor, and return the last."""
        page, is_named = None, self._query.without_heads
        query = self._recalled.asking(self._query._replace(cursor=self._cursor))
        for page in client._changed_heads(query):  # noqa: SLF001
            if not page.selected:
                what = "the relay is older than LuxRelay 0.7.0"
                raise _TooOldError(what, where=client.address, hint="upgrade it")
            if is_named and page.restarted:
                self._cursor = b""
                break
            if page.restarted:
                self._replace(())
            self._apply(client, page)
            # Beyond the limit only a complete list shows whether the relay has so many.
            self._cursor = page.cursor if len(self.heads) <= client.config.heads_max else b""
        return page

    def _apply(self, client: RelaySyncClient, page: ChangedHeads) -> None:
        heads, unlisted = page.heads, page.unlisted
        if self._namespaces:  # a lookup by its id still finds an unlisted head
            heads = [head for head in heads if head.namespace_id in self.heads]
            heads, unlisted = heads + [client.get_head(x) for x in unlisted if x in self.heads], ()
        elif parents := frozenset(self._query.parents if heads else ()):
            heads = [head for head in heads if head.parent_id in parents]
        for name in unlisted:
            self._count_out(self.heads.pop(name, None))
        self.changed += unlisted
        self._add(heads)

    def _named(self, client: RelaySyncClient) -> ChangedHeads | None:
        """Follow named topics; ListHeads gives their complete list, and names a denied one."""
        try:
            first = self._changes(client)
        except _TooOldError:
            raise
        except SyncRemoteError:  # the heads show whether the relay can be used
            first, self._cursor = None, b""
        if first and not first.restarted:
            return first
        if self._namespaces:
            self._replace(map(client.get_head, self._namespaces))
        else:
            self._replace(self._of_parents(client, can_select=first is not None))
        if not (first and first.horizon):
            return first
        # A lane that was forgotten since the first answer is neither there nor among the heads.
        self._cursor = first.cursor
        second = self._changes(client)
        if second and second.horizon and not self._cursor:  # its changes are unknown
            return second._replace(horizon=second.horizon._replace(now_ms=first.horizon.now_ms))
        return second

    def _of_parents(self, client: RelaySyncClient, *, can_select: bool) -> Iterator[PeerHead]:
        """Yield the heads of the named topics; of many, in one list where the relay can select."""
        parents, listed = frozenset(self._query.parents), set[bytes]()
        if can_select and len(parents) > _SINGLY_MAX:
            for page in client._changed_heads(self._query._replace(without_heads=False)):  # noqa: SLF001
                heads = [head for head in page.heads if head.parent_id in parents]
                listed.update(head.parent_id for head in heads)
                yield from heads
        for parent in self._query.parents:  # only this call tells a denied topic from an empty one
            yield from () if parent in listed else client.list_heads(parent)

    def _replace(self, heads: Iterable[PeerHead]) -> None:
        listed = [*heads]  # first, because it may fail
        self.heads, self._windows, self._lags_ms = {}, {}, {}
        self._used.clear()
        self.changed = []
        self._add(listed)
        self.listings += 1

    def _add(self, heads: Iterable[PeerHead]) -> None:
        for head in heads:
            if head.latest_seq:
                self._used[head.parent_id] += 1
            self._count_out(self.heads.get(head.namespace_id))
            self.heads[head.namespace_id] = head
            self.changed.append(head.namespace_id)
            self._windows[head.parent_id] = head.window_start_ms

    def _count_out(self, head: PeerHead | None) -> None:
        """Note that a head has gone; a topic's retention goes with its last used lane."""
        if head and head.latest_seq:
            self._used[head.parent_id] -= 1
            if not self._used[head.parent_id]:
                del self._used[head.parent_id]
                self._lags_ms.pop(head.parent_id, None)

    def _learn_lags(self, now_ms: int) -> None:
        """Derive the retention of the topics whose heads have come since the last horizon."""
        for topic, start_ms in self._windows.items():
            if topic in self._used:
                retention_ms = now_ms - start_ms if start_ms < now_ms else now_ms
                self._lags_ms[topic] = horizon_lag_ms(retention_ms)
        self._windows = {}

    def _with_topics(self, horizon: HorizonFields, last: HorizonFields) -> HorizonFields:
        """Return the horizon of the heads, with the marks of the last page of forgotten lanes."""
        lags_ms = {**self._recalled.lags_ms(), **self._lags_ms} if horizon.horizon_ms else {}
        most_ms = horizon.now_ms - horizon.horizon_ms
        topics = {x: horizon.now_ms - y for x, y in lags_ms.items() if y < most_ms}
        lanes = self._recalled.lanes()
        if self._namespaces:
            lanes = [lane for lane in lanes if lane.namespace_id in self.heads]
        return last._replace(
            now_ms=horizon.now_ms,
            horizon_ms=horizon.horizon_ms,
            last_forgotten=lanes,
            topics=topics,
        )
