"""`ListingAnswers`: the pages of ListHeads and ListHeld."""

from collections.abc import Callable, Iterator
from typing import Final

from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.bus.header import NamespaceId
from luxrelay.node.sync.backing import StoreHead, SyncStore
from luxrelay.node.sync.calls import ServedCall
from luxrelay.node.sync.stats import SyncCounters
from luxrelay.sync.cursors import CursorSeal
from luxrelay.sync.rpc.config import SyncServerConfig
from luxrelay.sync.rpc.listing_frames import listing_frames

_UNBATCHED_READ: Final = 64
"""Heads read at a time for a caller without batches. A page can end only after a read, so this
bounds the debt that a page leaves when it runs out of time."""


class ListingAnswers:
    """Lists the namespaces of a parent, or all, in the order of their ids."""

    def __init__(self, config: SyncServerConfig, counters: SyncCounters) -> None:
        self._config = config
        self._counters = counters

    def frames[Entry: (pb.NamespaceHeadResponse, pb.HeldNamespace)](
        self,
        request: pb.ListHeadsRequest | pb.ListHeldRequest,
        store: SyncStore,
        call: ServedCall,
        entry_of: Callable[[StoreHead], Entry],
        size_of: Callable[[Entry], int],
    ) -> Iterator[Entry]:
        """Yield one page, with an entry for each head; ``size_of`` gives the bytes read for one."""

        def unpaced() -> Iterator[Entry]:
            parent = NamespaceId(request.parent_id) if request.parent_id else None
            seal = CursorSeal.of_heads(store.cursor_key, request.parent_id)
            cursor, sent, most = seal.open(request.cursor), 0, self._config.heads_read
            most = most if request.batched else min(most, _UNBATCHED_READ)
            while True:
                count = min(most, request.limit - sent) if request.limit else most
                # Clients repeat a refused call only until its first frame has come.
                with call.turn(refusable=not sent) as turn:
                    heads, cursor = store.heads(parent, cursor, count)
                    entries = [entry_of(head) for head in heads]
                    turn.read(sum(map(size_of, entries)))
                if entries:
                    entries[-1].next_cursor = seal.seal(cursor)
                yield from listing_frames(entries, batched=request.batched)
                sent += len(heads)
                self._counters.sent(heads=len(heads))
                # A caller that sets no limit may not look for a cursor, so it gets no short page.
                ends_early = bool(request.limit) and call.too_slow()
                if not cursor or not heads or sent == request.limit or ends_early:
                    return

        return call.streamed(unpaced())
