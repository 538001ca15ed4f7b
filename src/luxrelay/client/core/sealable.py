"""`SealableList`: a list that application threads append to until the event loop seals it.

It has no lock. Ctrl-C can end a thread at any line, and a signal handler can call the client from
any line, so a lock could stay held or deadlock. Each change is one `dict.setdefault`, which is
atomic.
"""

from typing import cast


class SealableList[Item]:
    """An append-only list that refuses further items once it is sealed.

    Items must be distinct objects, and never None.
    """

    def __init__(self) -> None:
        self._items: dict[int, Item | None] = {}
        """Maps each index to its item; None is the seal, and the last entry."""

    def end(self) -> int | None:
        """Return the next free index; None once the list is sealed."""
        index = len(self._items)
        return None if index and self._items[index - 1] is None else index

    def put(self, index: int, item: Item) -> bool:
        """Append at an index that `end` returned; False if another item or the seal came first."""
        return self._items.setdefault(index, item) is item

    def get(self, index: int) -> Item | None:
        """Return the item at an index; None beyond the end."""
        return self._items.get(index)

    def since(self, index: int) -> list[Item]:
        """Return the items from an index on."""
        items = list(map(self._items.__getitem__, range(index, len(self._items))))
        return cast("list[Item]", items[:-1] if items and items[-1] is None else items)

    def seal(self) -> int:
        """Refuse all further items; return how many there are."""
        while (index := self.end()) is not None:
            self._items.setdefault(index, None)
        return len(self._items) - 1
