"""`TableMerge`: a reader's table, made of what each of its relays says. No I/O.

Theory of operation
-------------------
*Each relay has a view*, in which the newest record of a key wins. The table has the newest over all
views. Records are signed, so a relay can only withhold them, and one honest relay makes up for it.
*An erasure is a relay's word*, so it clears only that relay's view. It also hides the copies of
relays that cannot take back their own: one that does not answer, and a partner, which obeys other
orders. A partner's word hides nothing else. Where relays of the reader's firm disagree, one
may be hiding a key or replaying an erased one: the key is *disputed*, and counts as erased only if
more say so than show a record.
*A relay may withdraw its pages*, when a record has turned out to be refused or a repeat. Its former
view counts until the new one is whole, so that no key falls back meanwhile.
*A key is overwritten* if its newest record is of an unwanted sender. Relays keep no older one, so
its value is not known. But a lying relay can sign such a record itself. So while other relays show
a wanted record or an erasure, the key is disputed too, and overwritten only if they are fewer.
*Does not know*: signatures, senders, policies and clocks. The caller leaves out what fails those.

Source: docs/reference/http.md.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from luxrelay.bus.records.pack import INDEX_BYTES
from luxrelay.bus.tables.keyed import key_hash

UNSIGNED_MAX: Final = 4_194_304
"""Erased keys of one view, and its keys of unwanted senders: a lying relay can make up both."""

type Version[Source] = tuple[bytes, int, bool, Source]
"""The order of a message without an index, the record's index, whether it is a deletion, and what
the caller makes its value from."""


@dataclass(slots=True, eq=False)
class _View[Source]:
    relay: int
    records: dict[str, Version[Source]] = field(default_factory=dict)
    floors: dict[bytes, bytes] = field(default_factory=dict)
    """Maps the hash of a key to the order up to which it is erased."""
    unwanted: dict[str, bytes] = field(default_factory=dict)
    """Maps each key to the order of the newest record of an unwanted sender."""


def _order(version: Version[object]) -> bytes:
    return version[0] + version[1].to_bytes(INDEX_BYTES)


def _erasers(floors: Iterable[tuple[int, bytes]], version: Version[object]) -> set[int]:
    """Return the relays whose floors cover a record."""
    return {relay for relay, floor in floors if _order(version) <= floor}


class TableMerge[Source]:
    """A relay is its place in the reader's list.

    Args:
        topic: The topic's id.
        relays: How many are listed.
    """

    def __init__(self, topic: bytes, relays: int) -> None:
        self._topic = topic
        self._views = [_View[Source](relay) for relay in range(relays)]
        self._former: dict[int, _View[Source]] = {}
        self._firms: dict[int, str] = {}
        self._silent: set[int] = set()
        self._keys: dict[bytes, str] | None = None
        """Maps hashes to record keys; it is built at the first erasure, since most tables have
        none."""
        self.values: dict[str, Version[Source]] = {}
        """The newest record of each key, unless that is a deletion."""
        self._deletions: dict[str, Version[Source]] = {}
        self._disputed: set[str] = set()
        self._contested: set[str] = set()
        """The keys of which some view has an unwanted record."""
        self.overwritten: set[str] = set()
        """The keys whose values are not known, because unwanted senders have replaced them."""
        self.changed: OrderedDict[str, None] | None = None
        """Once the caller has set it, this collects the keys whose values have changed, which it
        takes out."""

    def add(self, relay: int, records: Mapping[str, Version[Source]]) -> bool:
        """Take records that a relay has shown; return whether they add a key to its view."""
        own = self._views[relay].records
        known = len(own)
        for key, version in records.items():
            held = own.setdefault(key, version)
            if held is not version and held[:2] < version[:2]:
                own[key] = version
        if self._keys is not None:
            self._keys.update((key_hash(self._topic, key), key) for key in records)
            self._settle(records)
            return len(own) > known
        for key, version in records.items():
            shown = self.values.get(key) or self._deletions.get(key)
            if key in self._contested:
                self._settle([key])
            elif shown is None or (shown is not version and shown[:2] < version[:2]):
                self._set(key, version)
        return len(own) > known

    def add_unwanted(self, relay: int, records: Mapping[str, Version[Source]]) -> None:
        """Note records that a relay has shown of a sender whom the reader does not admit."""
        self.add_unknown(relay, {key: _order(version) for key, version in records.items()})

    def add_unknown(self, relay: int, orders: Mapping[str, bytes]) -> None:
        """Note by key the orders of records that leave a relay without a value for this reader."""
        own = self._views[relay].unwanted
        for key, order in orders.items():
            if key in own or len(own) < UNSIGNED_MAX:
                own[key] = max(order, own.get(key, b""))
                self._contested.add(key)
                if self._keys is not None:
                    self._keys[key_hash(self._topic, key)] = key
        self._settle(orders)

    def remove(self, is_refused: Callable[[Source], bool]) -> None:
        """Count records as unwanted, because the reader no longer admits their senders."""
        for view in self._all_views():
            keys = [key for key, version in view.records.items() if is_refused(version[3])]
            for key in keys:
                view.unwanted[key] = max(_order(view.records.pop(key)), view.unwanted.get(key, b""))
            self._contested.update(keys)
            self._settle(keys)

    def erase(self, relay: int, name: bytes, order: bytes) -> None:
        """Take a relay's word that the key with a hash is erased up to an order."""
        if self._keys is None:
            known = self._contested.union(*(view.records for view in self._all_views()))
            self._keys = {key_hash(self._topic, key): key for key in known}
        floors = self._views[relay].floors
        if name in floors or len(floors) < UNSIGNED_MAX:
            floors[name] = max(order, floors.get(name, b""))
        if (key := self._keys.get(name)) is not None:
            self._settle([key])

    def restart(self, relay: int) -> None:
        """Begin a relay's view again."""
        unfinished = self._views[relay]
        self._views[relay] = _View(relay)
        if self._former.setdefault(relay, unfinished) is not unfinished:
            former = self._former[relay]
            former.records |= unfinished.records
            former.floors |= unfinished.floors
            former.unwanted |= unfinished.unwanted
            self._settle({*unfinished.records, *unfinished.unwanted})

    def complete(self, relay: int) -> None:
        """Note that a relay's view is whole."""
        if (former := self._former.pop(relay, None)) is not None:
            own = self._views[relay].records
            self._settle([key for key, held in former.records.items() if own.get(key) is not held])
            self._settle_doubtful(former.floors)

    def answered(self, relay: int, firm: str) -> None:
        """Note that a relay has answered, and its member of a consortium."""
        if relay in self._silent or self._firms.get(relay) != firm:
            self._silent.discard(relay)
            self._firms[relay] = firm
            self._settle_doubtful()

    def failed(self, relay: int) -> None:
        """Note that a relay does not answer."""
        if relay not in self._silent:
            self._silent.add(relay)
            self._settle_doubtful()

    def is_erased(self, key: str) -> bool:
        """Return whether a key has been erased, and has had no record since."""
        if self._keys is None or key in self.values or key in self._deletions:
            return False
        name = key_hash(self._topic, key)
        return key not in self.overwritten and any(name in x.floors for x in self._all_views())

    def first_disputed(self) -> str | None:
        """Return a key that one relay calls erased or overwritten, and another still shows."""
        return min(self._disputed.copy(), default=None)

    def _all_views(self) -> list[_View[Source]]:
        return [*self._views, *self._former.values()]

    def _is_partner(self, relay: int) -> bool:
        firm = self._firms.get(relay)
        return bool(firm) and firm != self._firms[min(self._firms)]

    def _hides(self, eraser: int, holder: int) -> bool:
        if eraser == holder:
            return True
        cannot_take_back = holder in self._silent or self._is_partner(holder)
        return cannot_take_back and not self._is_partner(eraser)

    def _settle_doubtful(self, further: Iterable[bytes] = ()) -> None:
        """Settle the keys that depend on which relays answer, and those with further hashes."""
        self._settle(sorted(self._contested))
        if keys := self._keys:
            names = set(further).union(*(view.floors for view in self._all_views()))
            self._settle([keys[name] for name in sorted(names) if name in keys])

    def _settle(self, keys: Collection[str]) -> None:
        """Find the values of some keys again."""
        views = self._all_views()
        for key in keys:
            name = b"" if self._keys is None else key_hash(self._topic, key)
            floors = [(view.relay, view.floors[name]) for view in views if name in view.floors]
            shown = [
                (view.relay, version)
                for view in views
                if (version := view.records.get(key))
                and not any(self._hides(x, view.relay) for x in _erasers(floors, version))
            ]
            newest = max((version for _, version in shown), key=_order, default=None)
            erasers = _erasers(floors, newest) if newest else set()
            erasers = {x for x in erasers if not self._is_partner(x)}
            if len(erasers) > len({x for x, _ in shown}):
                newest = None
            overwriters = self._overwriters(key, name, newest) if key in self._contested else set()
            holders = {x for x, _ in (*shown, *floors)} - overwriters - self._silent
            is_overwritten = len(overwriters) > len(holders)
            is_disputed = erasers or (overwriters and not is_overwritten)
            (self._disputed.add if is_disputed else self._disputed.discard)(key)
            if not is_overwritten:
                self._set(key, newest)
                self.overwritten.discard(key)
            elif key not in self.overwritten:
                self.overwritten.add(key)  # first, or another thread would find the key absent
                self._set(key, None)
                if self.changed is not None:
                    self.changed[key] = None

    def _overwriters(self, key: str, name: bytes, newest: Version[Source] | None) -> set[int]:
        """Return the relays that show an unwanted record above a key's newest wanted one."""
        views = [view for view in self._all_views() if key in view.unwanted]
        if not views:
            self._contested.discard(key)
        lowest = b"" if newest is None else _order(newest)
        return {x.relay for x in views if x.unwanted[key] > max(lowest, x.floors.get(name, b""))}

    def _set(self, key: str, version: Version[Source] | None) -> None:
        before = self.values.get(key)
        if version is None or version[2]:
            self.values.pop(key, None)
        else:
            self.values[key] = version
        if version is not None and version[2]:
            self._deletions[key] = version
        elif self._deletions:
            self._deletions.pop(key, None)
        if self.changed is not None:
            after = self.values.get(key)
            if (before and before[:2]) != (after and after[:2]):
                self.changed[key] = None
