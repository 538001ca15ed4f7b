"""`PageFilter`: the messages that one page of history may have, by ``senders`` and ``owners``."""

from collections.abc import Iterable, Sequence
from functools import partial

from luxrelay.bus.model.events import Refused
from luxrelay.bus.model.history import cursor_of
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.event_log import EventLog
from luxrelay.client.core.owners.check import ABSENT_RELAY, OwnerCheck
from luxrelay.client.core.ports import ReadRelay
from luxrelay.client.core.senders import KnownSenders
from luxrelay.client.core.topics import Topics
from luxrelay.client.values import Message


class PageFilter:
    """Filters one call's page of a topic's history by sender and by the owner's policy."""

    def __init__(
        self, core: ClientCore[ReadRelay], topics: Topics, listed: Iterable[bytes]
    ) -> None:
        self._core, self._topics, self._owners = core, topics, OwnerCheck(core, waits=False)
        self._senders = KnownSenders(listed, self._owners)
        self._refused: dict[str, Refused] = {}
        """The refused messages, by cursor."""

    @property
    def is_selective(self) -> bool:
        """Whether many messages may have to be read for a few."""
        return bool(self._senders.listed or self._refused)

    @property
    def doubt(self) -> str:
        """Why a message that was refused may count after all; empty if none may."""
        is_open = any(each.reason.endswith(ABSENT_RELAY) for each in self._refused.values())
        return ABSENT_RELAY if is_open else ""

    async def of(self, verified: Sequence[Message]) -> list[Message]:
        """Return the messages that count, in their order."""
        messages, arrived_at = list(map(self._topics.checked, verified)), self._core.runtime.now()
        found = []
        for each in messages:
            if self._owners.is_unsettled(each, arrived_at):
                await self._core.first(partial(self._owners.settle, [each], arrived_at))
            if self._senders.wants(each):
                found.append(each)
            elif refused := self._senders.refusal(each):
                self._refused[cursor_of(each.header)] = refused
        return found

    def refused(self, cursor: str | None, unopened: Iterable[Refused]) -> list[Refused]:
        """Log and return what was refused, but not what the page before a cursor will have."""
        found = [each for at, each in sorted(self._refused.items()) if at >= (cursor or "")]
        found += unopened
        log = EventLog(self._topics.named[0])
        for each in found:
            log(each)
        log.flush()
        return found
