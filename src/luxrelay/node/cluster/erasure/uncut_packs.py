"""`UncutPacks`: the stored packs that keep a record although an order names it.

A pack without a valid second signature can only be erased whole, and an order for a record must not
take the others along. The command sees that only in its own relay's store. So a relay that has such
a pack does not confirm, and asks its operator.
"""

from typing import Final

from luxrelay.bus import ContentId
from luxrelay.bus.erasure.orders import UNTIL_MAX_MS, Order, OrderScope
from luxrelay.node.core.commit.batch import Commit
from luxrelay.node.store import RelayStore

PACKS_MAX: Final = 10_000
"""The most packs that are listed; a restart finds the others."""


class UncutPacks:
    """Lists the stored packs that still have a record which an erasure order names.

    Any thread may call it.
    """

    def __init__(self, store: RelayStore) -> None:
        self._store = store
        self._packs: dict[ContentId, None] = {}
        self._has_more = False

    def __bool__(self) -> bool:
        return bool(self._packs) or self._has_more

    def add(self, pack_id: ContentId) -> None:
        """Note a pack."""
        if len(self._packs) < PACKS_MAX:
            self._packs[pack_id] = None
        else:
            self._has_more = True

    def clear(self) -> None:
        """Forget all packs, before the erasure orders are applied again."""
        self._packs = {}
        self._has_more = False

    def committed(self, commit: Commit) -> None:
        """Note the packs that arrive after their orders."""
        orders = self._store.erasures
        for batch in (commit.stored, commit.completed, commit.displaced) if orders.count else ():
            for header, topic, blob in zip(batch.headers, batch.parents, batch.blobs, strict=True):
                if orders.cannot_cut(header, topic, blob):
                    self.add(header.content_id)

    def forget_deleted(self) -> None:
        """Forget the first ones, as far as they have left the store; raises `StoreError`."""
        for pack_id in self._packs.copy():
            order = Order(OrderScope.MESSAGE, pack_id, UNTIL_MAX_MS, slot=pack_id)
            if any(self._store.eraser.find([order])):
                return
            self._packs.pop(pack_id, None)

    def obstacles(self) -> list[tuple[str, str]]:
        """Return what is wrong and the remedy, for one pack at a time."""
        if first := next(iter(self._packs.copy()), None):
            text = f"an erased record stays, because the pack {first.hex()} can only go whole"
            command = f"luxrelay node erase --message {first.hex()} --whole-pack"
            return [(text, f"if its other records may go too, run `{command}` at this relay")]
        more = "further packs that can only go whole keep erased records", "restart this relay"
        return [more] if self._has_more else []
