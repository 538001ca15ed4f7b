"""One relay's listing of heads and topic names."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from luxrelay._model.topics import TopicInfo
from luxrelay.archive.rows.schema import MAX_I64
from luxrelay.archive.source._client import SourceClient, warn_of_fault
from luxrelay.archive.source.offsets import (
    LEAP_MAX,
    NAMESPACES_MAX,
)
from luxrelay.archive.source.options import SourceOptions
from luxrelay.archive.source.relays import (
    connect,
)
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.errors import (
    LuxRelayError,
    SyncRemoteError,
    SyncUnreachableError,
)
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.rpc._changed_heads_calls import ChangedHeadsQuery, HorizonFields
from luxrelay.sync.rpc._head_mirror import HeadMirror
from luxrelay.sync.rpc.client import RelaySyncClient

_PAGE_COST: Final = 100
"""A page counts as at least this many names, so that a list of empty pages reaches the limit."""


class Listing:
    """Follows one relay; unless the options name namespaces, it asks only for changes."""

    def __init__(self, relay: str, options: SourceOptions) -> None:
        self._relay, self._options = relay, options
        self._mirror, self._mirrored = HeadMirror(sorted(options.pattern_texts)), -1
        self._may_have_horizon = True
        self.horizon: HorizonFields | None = None
        """The horizon at the time of `heads`; None from a relay of an earlier release."""
        self._since_ms: int | None = None
        self._names_cursor = b""
        self.heads: list[PeerHead] = []
        """The heads of the namespaces that the options name, or of all."""
        self.version = 0
        """Rises when `heads` may have changed."""
        self.new_names: list[TopicInfo] = []
        """Listed since the caller last emptied it."""
        self.knows_names = True
        """False for a relay of an earlier release."""
        self.denied: frozenset[bytes] = frozenset()
        """The named topics that its token does not allow."""

    def refresh(self) -> LuxRelayError | None:
        """Ask the relay; return why it cannot be used now, if so."""
        with connect(self._relay, self._options) as client:
            try:
                self._list_heads(client)
                if self._options.needs_names:  # second: a name is stored before its messages
                    self._list_names(client)
            except (SyncUnreachableError, SyncRemoteError) as error:
                self._may_have_horizon = True  # it may be back as a later release
                name = next(iter(self._options.parents), bytes(NAMESPACE_BYTES))
                fault = client.cause_of(error, name) if isinstance(client, SourceClient) else error
                warn_of_fault(self._options, self._relay, fault)
                return fault
            if isinstance(client, SourceClient):
                self.denied = client.denied
        return None

    def recall(self, since_ms: int) -> bool:
        """Set the time of `Surveyor.recall`; return whether `horizon` may lack lanes for it."""
        self._since_ms = since_ms
        return False

    def list_names_again(self) -> None:
        """Make the next refresh list all names."""
        self._names_cursor = b""

    def _list_heads(self, client: RelaySyncClient) -> None:
        if self._options.scope:
            horizon = self._ask_horizon(client)  # first: the heads have what had arrived by then
            heads, self.horizon = _named_heads(client, self._options), horizon
        else:
            self._mirror.refresh(client)
            self.horizon = self._mirror.horizon
            if self._mirror.version == self._mirrored:
                return
            heads = [*self._mirror.heads.values()]
        for head in heads:
            if head.earliest_seq and head.contiguous_seq - head.earliest_seq > LEAP_MAX:
                _verify_head(client, self._relay, head)
        self.heads, self.version, self._mirrored = heads, self.version + 1, self._mirror.version

    def _ask_horizon(self, client: RelaySyncClient) -> HorizonFields | None:
        wanted, horizon = ChangedHeadsQuery(parents=self._options.parents, without_heads=True), None
        if self._may_have_horizon:
            with suppress(SyncRemoteError):  # the heads show whether the relay can be used
                horizon = next(client._changed_heads(wanted)).horizon  # noqa: SLF001
        self._may_have_horizon = horizon is not None  # an older relay answers with a page of heads
        return horizon

    def _list_names(self, client: RelaySyncClient) -> None:
        room = NAMESPACES_MAX
        while room > 0:
            try:
                page = client.list_topics(cursor=self._names_cursor)
            except SyncRemoteError as error:
                if not error.unimplemented:
                    raise
                self.knows_names = False
                return
            self.new_names += page.topics
            self._names_cursor, self.knows_names = page.next_cursor, True
            if not page.has_more:
                return
            room -= max(len(page.topics), _PAGE_COST)
        what = f"the relay lists more than {NAMESPACES_MAX} topics"
        raise SyncRemoteError(what, where=self._relay)


def _named_heads(client: RelaySyncClient, options: SourceOptions) -> list[PeerHead]:
    """Return one relay's heads of the namespaces that the options name."""
    if options.namespaces:
        return [client.get_head(namespace) for namespace in options.namespaces]
    listed = (head for parent in options.parents for head in client.list_heads(parent))
    return list({head.namespace_id: head for head in listed}.values())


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
