"""`KnownSenders`: the keys whose messages a reader wants. There is no I/O here.

The client filters, not the relay: a relay's filter could not be told from an omission. An address
does not give its lane, so the owner of a lane is learnt from a verified header.
"""

from collections import OrderedDict
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import NamespaceId, lane
from luxrelay.bus.constants import ADDRESS_BYTES
from luxrelay.bus.model.events import Refused
from luxrelay.client.values import Event, Message
from luxrelay.errors import ClientArgumentError

if TYPE_CHECKING:
    from luxrelay.client.core.owners.check import OwnerCheck

_LANES_MAX: Final = 65_536
"""Lanes whose owner is remembered; that of any other is looked up when a gap needs it."""


def addresses(given: Any, where: str) -> list[bytes]:
    """Return the addresses of an argument; an empty list is refused, not taken for anyone."""
    if given is None:
        return []
    try:
        listed = [given] if isinstance(given, bytes | str) else list(given)
        found = [from_hex(each) if isinstance(each, str) else each for each in listed]
    except TypeError, ValueError:
        found = []
    if not found or not all(isinstance(x, bytes) and len(x) == ADDRESS_BYTES for x in found):
        raise ClientArgumentError(
            f"one or more addresses of {ADDRESS_BYTES} bytes are expected",
            where=where,
            hint="`luxrelay keys show FILE` prints the address of a signing key",
        )
    return found


class KnownSenders:
    """Decides which senders' messages a reader wants.

    Without ``listed`` addresses, every sender is wanted whom the ``owners`` admit.
    """

    def __init__(self, listed: Iterable[bytes] = (), owners: OwnerCheck | None = None) -> None:
        self.listed, self.owners = frozenset(listed), owners
        self._lanes: OrderedDict[NamespaceId | None, bool] = OrderedDict()

    def wants(self, message: Message) -> bool:
        """Return whether a verified message is wanted, and remember its lane."""
        return self._is_listed(message) and (self.owners is None or self.owners.counts(message))

    def refusal(self, message: Message) -> Refused | None:
        """Return the event for a message that is not wanted, if that is for its topic's owner."""
        return self.owners.refusal(message) if self.owners and self._is_listed(message) else None

    def reports(self, event: Event) -> bool:
        """Return whether an event may concern messages that are wanted."""
        is_hidden = self.owners is not None and self.owners.hides(event)
        return not is_hidden and self.wants_lane(getattr(event, "namespace_id", None)) is not False

    def _is_listed(self, message: Message) -> bool:
        if not self.listed:
            return True
        header = message.header
        wanted, name = header.sender_address in self.listed, header.namespace_id
        if name not in self._lanes:
            # Several keys may write to a topic's own namespace.
            self._lanes[name] = wanted or name != lane(message.parent, header.sender_pub_key)
            if len(self._lanes) > _LANES_MAX:
                self._lanes.popitem(last=False)
        return wanted

    def wants_lane(self, name: NamespaceId | None) -> bool | None:
        """Return whether a listed sender may write to a lane; None if its owner is not known."""
        return self._lanes.get(name) if self.listed else True
