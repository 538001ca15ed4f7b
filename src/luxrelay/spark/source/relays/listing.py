"""One relay's listing of heads and topic names."""

from collections.abc import Sequence
from copy import copy
from dataclasses import replace
from typing import Final

from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.bus.model.topics import TopicInfo
from luxrelay.errors import (
    LuxRelayError,
    SyncRemoteError,
    SyncUnreachableError,
)
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.aliases import Aliases
from luxrelay.spark.source.client import SourceClient, warn_of_fault
from luxrelay.spark.source.offsets import (
    LEAP_MAX,
    NAMESPACES_MAX,
)
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.kept_connection import KeptConnection
from luxrelay.spark.source.relays.overdue import OverdueLanes
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.rpc.changed_heads_calls import HorizonFields
from luxrelay.sync.rpc.client import RelaySyncClient
from luxrelay.sync.rpc.head_mirror import HeadMirror

_PAGE_COST: Final = 100
"""A page counts as at least this many names, so that a list of empty pages reaches the limit."""


class Listing:
    """Follows one relay. While nothing changes, a refresh is one call on a kept connection."""

    def __init__(self, relay: str, options: SourceOptions) -> None:
        self._relay, self._options = relay, options
        self._mirror = HeadMirror(
            sorted(options.pattern_texts),
            () if options.namespaces else options.parents,
            options.namespaces,
        )
        self._is_in_step = False
        """Whether `heads` has all changes of the mirror."""
        self._changed: list[bytes] | None = None
        self._aliases = Aliases(options.forks, relay)
        self._overdue = OverdueLanes()
        self._connection = KeptConnection(relay, options)
        self.horizon: HorizonFields | None = None
        """The horizon at the time of `heads`; None from a server of the base protocol."""
        self._names_cursor = b""
        self._named: set[bytes] | None = None
        """The topics whose names this relay has given; None before it has been asked."""
        self.unnamed: set[bytes] = set()
        """The topics of `heads` that are not among them."""
        self.seeks_names = False
        """Whether to ask this relay for new topic names because another relay lacks some."""
        self.heads: dict[bytes, PeerHead] = {}
        """The heads of the namespaces that the options name, or of all that they may select."""
        self.version = 0
        """Rises when `heads` may have changed."""
        self.new_names: list[TopicInfo] = []
        """Listed since the caller last emptied it."""
        self.knows_names = True
        """False for a server of the base protocol."""
        self.denied: frozenset[bytes] = frozenset()
        """The named topics that its token does not allow."""

    @property
    def reports_displaced(self) -> bool:
        """Whether `version` also rises when the relay has a new displaced message."""
        return self._mirror.is_selected

    def take_changed(self) -> Sequence[bytes] | None:
        """Return the lanes whose heads may have changed since the last call; None for all."""
        changed, self._changed = self._changed, []
        return changed

    def refresh(self) -> LuxRelayError | None:
        """Ask the relay; return why it cannot be used now, if so."""
        try:
            self._connection.run(self._refresh)
        except (SyncUnreachableError, SyncRemoteError) as fault:
            warn_of_fault(self._options, self._relay, fault)
            return fault
        return None

    def _refresh(self, client: RelaySyncClient) -> None:
        try:
            self._list_heads(client)
            # Names after heads: a relay stores a topic's name before its messages.
            lacks_names = self._named is None or self.unnamed or self.seeks_names
            if self._options.needs_names and lacks_names:
                self._list_names(client)
        except (SyncUnreachableError, SyncRemoteError) as error:
            name = next(iter(self._options.parents), bytes(NAMESPACE_BYTES))
            cause = client.cause_of(error, name) if isinstance(client, SourceClient) else error
            raise cause from None

    def recall(self, since_ms: int) -> bool:
        """Set the time of `Surveyor.recall`; return whether `horizon` may lack lanes for it."""
        return self._mirror.recall(since_ms)

    def list_names_again(self) -> None:
        """Make the next refresh list all names."""
        self._names_cursor, self._named = b"", None

    def _list_heads(self, client: RelaySyncClient) -> None:
        listings = self._mirror.listings
        was_in_step, self._is_in_step = self._is_in_step, False
        try:
            self._mirror.refresh(client)
        # Keep the denied topics even after a failure, because the listing that found them may be
        # complete, and is then not repeated.
        finally:
            if isinstance(client, SourceClient):
                denied = client.take_denied()
                self.denied = self.denied if self._mirror.listings == listings else denied
        self.horizon = self._with_aliases(self._mirror.horizon)
        is_new_list = not was_in_step or self._mirror.listings != listings
        is_whole = is_new_list or self._overdue.has_new(self.horizon)
        if is_whole or self._mirror.changed:
            self._take_heads(client, is_whole=is_whole)
        self._is_in_step = True

    def _take_heads(self, client: RelaySyncClient, *, is_whole: bool) -> None:
        """Bring `heads` up to date with all of the mirror's, or with those that have changed."""
        mirrored, swap = self._mirror.heads, self._aliases.swap
        lanes = dict.fromkeys([*map(swap, self._mirror.changed), *self._overdue.lanes])
        real = mirrored if is_whole else map(swap, lanes)
        heads = [mirrored[lane] for lane in real if lane in mirrored]
        if self._aliases:
            heads = [replace(x, namespace_id=swap(x.namespace_id)) for x in heads]
        if self._options.token_file or self._options.token_variable:
            heads = self._overdue.as_deleted(client, heads, self.horizon, is_whole=is_whole)
        for head in heads:
            if head.earliest_seq and head.contiguous_seq - head.earliest_seq > LEAP_MAX:
                _verify_head(client, self._relay, head)
        new: dict[bytes, PeerHead] = {head.namespace_id: head for head in heads}
        if is_whole:
            self.heads = new
            self._changed = None
        else:
            for lane in lanes.keys() - new.keys():
                self.heads.pop(lane, None)
            self.heads |= new
            if self._changed is not None:
                self._changed += lanes
        self.version += 1
        if self._options.needs_names:
            # Only all heads show whether an unnamed topic has gone.
            examined = self.heads.values() if self.unnamed else heads
            self.unnamed = {bytes(head.parent_id) for head in examined} - (self._named or set())

    def _with_aliases(self, horizon: HorizonFields | None) -> HorizonFields | None:
        if not (horizon and self._aliases):
            return horizon
        lanes = [*map(copy, horizon.last_forgotten)]
        for lane in lanes:
            lane.namespace_id = self._aliases.swap(lane.namespace_id)
        return horizon._replace(last_forgotten=lanes)

    def _list_names(self, client: RelaySyncClient) -> None:
        room, named = NAMESPACES_MAX, self._named or set()
        while room > 0:
            try:
                page = client.list_topics(cursor=self._names_cursor)
            except SyncRemoteError as error:
                if not error.unimplemented:
                    raise
                self.knows_names = False
                return
            self.new_names += page.topics
            named.update(topic.namespace_id for topic in page.topics)
            self._names_cursor, self.knows_names = page.next_cursor, True
            if not page.has_more:
                self._named = named
                self.unnamed = {bytes(head.parent_id) for head in self.heads.values()} - named
                return
            room -= max(len(page.topics), _PAGE_COST)
        what = f"the relay lists more than {NAMESPACES_MAX} topics"
        raise SyncRemoteError(what, where=self._relay)


def _verify_head(client: RelaySyncClient, relay: str, head: PeerHead) -> None:
    """Check that the relay serves the end of a very long range: a false head is never reached.

    Raises:
        SyncRemoteError: the relay does not hold it.

    """
    last = head.contiguous_seq
    if (
        last <= MAX_I64
        and client.sync_page(head.namespace_id, last - 1, last, 1, held=True).messages
    ):
        return
    raise SyncRemoteError(
        f"the relay reports {head.earliest_seq} to {last}, but does not serve {last}",
        where=f"{relay}, namespace {head.namespace_id.hex()}",
    )
