"""`KeyMessages`: what relays have of one key in one topic."""

from collections.abc import Iterator, Mapping
from heapq import merge
from itertools import groupby
from operator import attrgetter

from luxrelay.bus import MsgHeader, NamespaceId, lane
from luxrelay.bus.proofs.id_list import entry_of
from luxrelay.cli.policy.close import displaced, table_headers
from luxrelay.client import Query, RelayClient


class KeyMessages:
    """Finds the key's lane by its messages, because an address does not show the lane."""

    def __init__(
        self, relays: Mapping[str, RelayClient], topic: NamespaceId, address: bytes
    ) -> None:
        self._clients, self._topic, self.address = list(relays.values()), topic, address
        self._others: set[NamespaceId] = set()
        """The lanes of other keys."""
        self._last_in_tables = 0
        """Relays forget a lane whose messages have expired, whereas a table keeps some."""
        self.key_field = b""
        """Empty until a message of the key has been seen."""

    def last_seqs(self) -> list[int]:
        """Return the key's highest sequences at each relay; they change when it publishes."""
        found = []
        for client in self._clients:
            newest = next(self._own(client, self._topic, descending=True), None)
            found.append(newest.seq if newest else 0)
            if not self.key_field:
                self._find_lane(client)
        if self.key_field:
            name = lane(self._topic, self.key_field)
            found += [each.head(name).latest_seq for each in self._clients]
        return [*found, self._last_in_tables]

    def _find_lane(self, client: RelayClient) -> None:
        for name in (each.namespace_id for each in client.heads(self._topic)):
            if name == self._topic or name in self._others:
                continue
            for message in client.page(Query(namespace_id=name, limit=1, descending=True)).messages:
                if message.header.sender_address == self.address:
                    self.key_field = message.header.sender_pub_key
                    return
                self._others.add(name)

    def _own(
        self, client: RelayClient, name: NamespaceId, *, descending: bool = False
    ) -> Iterator[MsgHeader]:
        for message in client.messages(Query(namespace_id=name, descending=descending)):
            if message.header.sender_address == self.address:
                self.key_field = message.header.sender_pub_key
                yield message.header

    def entries(self) -> Iterator[bytes]:
        """Yield the entries of the key's list, ascending; call `last_seqs` first."""
        in_tables = self._in_tables()
        if not self.key_field:
            return
        own = lane(self._topic, self.key_field)
        stored = (self._stored(x, name) for x in self._clients for name in (own, self._topic))
        yield from (entry for entry, _ in groupby(merge(self._losers(own), in_tables, *stored)))

    def _in_tables(self) -> list[bytes]:
        found = []
        for client in self._clients:
            for header in table_headers(client, self._topic):
                if header.sender_address == self.address:
                    self.key_field = header.sender_pub_key
                    self._last_in_tables = max(self._last_in_tables, header.seq)
                    found.append(entry_of(header.seq, header.content_id))
        return sorted(found)

    def _losers(self, name: NamespaceId) -> list[bytes]:
        return sorted(entry_of(*each) for x in self._clients for each in displaced(x, {name}))

    def _stored(self, client: RelayClient, name: NamespaceId) -> Iterator[bytes]:
        for _, slot in groupby(self._own(client, name), attrgetter("seq")):
            yield from sorted(entry_of(each.seq, each.content_id) for each in slot)
