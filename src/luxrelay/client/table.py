"""`Table` and `AsyncTable`: the newest record of each key of a topic, as a mapping.

Source: docs/how-to/keep-the-latest.md.
"""

from collections.abc import (
    AsyncIterator,
    Callable,
    ItemsView,
    Iterable,
    Iterator,
    KeysView,
    Mapping,
    ValuesView,
)
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from luxrelay.bus.tables.view import Version
from luxrelay.client.blocking.form import BlockingForm
from luxrelay.client.blocking.loop_thread import LoopThread
from luxrelay.client.core.activity import Receiving
from luxrelay.client.core.message import TopicMessage
from luxrelay.client.core.tables.faults import require_not_overwritten, value_of
from luxrelay.client.core.tables.follower import TableFollower
from luxrelay.client.part import ClientPart, PartOwner
from luxrelay.client.running import Stage
from luxrelay.client.table_loops import ListedValues, call_site
from luxrelay.errors import ClientArgumentError


class Change(NamedTuple):
    """A key whose value has changed."""

    key: str
    message: TopicMessage | None
    """Its newest record; None if it has no value any more."""
    erased: bool = False
    """Whether an operator has erased it, whereas a sender deletes."""


class _Keys(KeysView[str]):
    def __init__(self, table: _Values, loop: Callable[[], Iterator[str]]) -> None:
        super().__init__(table)
        self._loop = loop

    def __iter__(self) -> Iterator[str]:
        return self._loop()


class _Values(Mapping[str, TopicMessage]):
    """A table's records as a mapping; it changes in the background, so loops get a copy."""

    _follower: TableFollower
    _listed: ListedValues[Version[TopicMessage]]
    # Its client finds it by identity, which a mapping's equality would not allow.
    __eq__ = object.__eq__
    __hash__ = object.__hash__

    def _current(self) -> TableFollower:
        if self._follower.merge.changed is None:
            hint = "open it with `async with`, or await it"
            raise ClientArgumentError("it is not open", where=self._follower.topic, hint=hint)
        return self._follower.readable()

    def __getitem__(self, key: object) -> TopicMessage:
        """Return a key's newest record; raises `KeyError`, or its subclass `KeyErasedError`."""
        follower = self._current()
        if isinstance(key, str):
            listed = self._listed.get(key, call_site())
            if version := follower.merge.values.get(key, listed):
                return version[3]
            if (found := value_of(follower.merge, follower.topic, key)) is not None:
                return found
        raise KeyError(key)

    def get(self, key: object, default: Any = None) -> Any:
        """Return a key's newest record, or ``default`` if it has none."""
        follower = self._current()
        if isinstance(key, str):
            if version := follower.merge.values.get(key):
                return version[3]
            require_not_overwritten(follower.merge, follower.topic, key)
        return default

    def __contains__(self, key: object) -> bool:
        return self.get(key) is not None

    def __iter__(self) -> Iterator[str]:
        return self._listed.keys(self._current().merge.values)

    def keys(self) -> KeysView[str]:
        """Return a view of the keys."""
        return _Keys(self, partial(self._listed.keys, self._current().merge.values, call_site()))

    def __len__(self) -> int:
        return len(self._current().merge.values)

    def _copy(self) -> dict[str, TopicMessage]:
        return {key: each[3] for key, each in self._current().merge.values.copy().items()}

    def items(self) -> ItemsView[str, TopicMessage]:
        """Return the keys with their records, as they are now."""
        return self._copy().items()

    def values(self) -> ValuesView[TopicMessage]:
        """Return the records as they are now."""
        return self._copy().values()

    def is_erased(self, key: str) -> bool:
        """Return whether an operator has erased a key's newest record."""
        return self._current().merge.is_erased(key)

    @property
    def incomplete(self) -> str:
        """Why it may be stale or lack keys at the moment; empty otherwise."""
        return self._follower.incomplete

    def _next_change(self, _receiving: Receiving | None = None) -> Change | None:
        merge = self._follower.merge
        with suppress(KeyError):
            if merge.changed:
                key = merge.changed.popitem(last=False)[0]
                version = merge.values.get(key)
                require_not_overwritten(merge, self._follower.topic, key)
                return (
                    Change(key, version[3]) if version else Change(key, None, merge.is_erased(key))
                )
        return None


class AsyncTable(ClientPart, _Values):
    """A read-only mapping from keys to `TopicMessage`; `AsyncClient.table` returns one.

    It follows the topic until it is closed, and has no deleted key. All of it is in memory.
    """

    def __init__(self, owner: PartOwner, topic: str, senders: Iterable[bytes]) -> None:
        super().__init__(owner, topic)
        self._follower = TableFollower(self._core, topic, senders)
        self._listed = ListedValues()

    async def changes(self, timeout_s: float | None = None) -> AsyncIterator[Change]:
        """Yield the keys that have changed since it was opened, and then those that do.

        A key that changes several times before it is yielded comes once, with its newest record.
        It ends when the table is closed, or after ``timeout_s`` seconds without a change.

        Raises:
            ClientRefusedError: all relays now refuse the topic or the token.
            KeyOverwrittenError: a sender that the reader does not admit has written a key. The
                next call goes on with the other changes.
        """
        while change := await self._receive(self._take, timeout_s, lambda: None):
            yield change

    async def _take(self, timeout_s: float | None, _receiving: Receiving) -> Change | None:
        with self._core.runtime.timeout(timeout_s):
            while not self._closed:
                if (change := self._next_change()) is not None:
                    return change
                self._follower.require_alive()
                await self._follower.news.wait()
        return None

    async def _open(self) -> None:
        await super()._open()
        self._stack.push_async_callback(self._follower.stop)
        await self._follower.open()

    async def _close(self, error: BaseException | None) -> None:
        del error
        self._advance(Stage.CLOSED)
        self._follower.news.notify()


class Table(BlockingForm[AsyncTable], _Values):
    """The blocking form of `AsyncTable`; `Client.table` returns one that is current.

    Any thread may read it.
    """

    def __init__(self, inner: AsyncTable, thread: LoopThread) -> None:
        self._follower = inner._follower  # noqa: SLF001
        self._listed = ListedValues()
        super().__init__(inner, thread)

    def _current(self) -> TableFollower:
        # The inner table is asked, because after a fork nothing would keep it current.
        return self._inner._follower.readable()  # noqa: SLF001

    def changes(self, timeout_s: float | None = None) -> Iterator[Change]:
        """Yield the keys that change; see `AsyncTable.changes`."""
        take = self._inner._take  # noqa: SLF001
        while change := self._receive(take, timeout_s, lambda: None, self._next_change):
            yield change
