"""`KeptPacks`: the packs that a member has got lately, which the relay does not send again."""

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Sequence
from typing import Final

from luxrelay.bus import ContentId
from luxrelay.bus.model.groups import WINDOW_MAX
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.recent_packs import PACKS_KEPT_BYTES, RecentPacks
from luxrelay.client.core.message import MessageSource
from luxrelay.client.values import Message
from luxrelay.errors import ClientRemoteError, ProofError

_KEPT_BYTES_MAX: Final = PACKS_KEPT_BYTES * 4 // 3
"""More than a relay counts on, since excerpts and fetched blobs take room here too."""
_UNPACKED_MIN: Final = 16


class KeptPacks:
    """Gives the jobs of one stream their payloads, and keeps the last packs; on the loop."""

    def __init__(self) -> None:
        self._packs = RecentPacks[Message](_KEPT_BYTES_MAX)
        self._unpacked: OrderedDict[ContentId, MessageSource] = OrderedDict()
        self._unpacked_max = _UNPACKED_MIN
        """Rows take several times the memory of a blob, so this grows only with the need."""

    def source_for(
        self, message: Message, records: Sequence[int] | None, topic: str, bound_network: str
    ) -> MessageSource | None:
        """Return the source of the jobs of one delivery; None if its payload has to be fetched.

        Raises:
            ClientRemoteError: the message has no such record.
        """
        if records is None:
            if (payload := message.payload) is None:
                return None
            return MessageSource(message.header, payload, topic, bound_network)
        source = self._source_of(message, topic, bound_network)
        if source is not None and not (source.is_pack and _has(source.indexes, records)):
            where = f"sequence {message.header.seq}"
            raise ClientRemoteError("a job is no record of its message", where=where)
        return source

    def _source_of(self, message: Message, topic: str, bound_network: str) -> MessageSource | None:
        header = message.header
        kept = self._packs.get(header)
        source = self._unpacked.pop(header.content_id, None)
        if message is not kept and (content := _content_of(message)) is not None:
            source = MessageSource(header, content, topic, bound_network)
            self._packs.put(header, message)
        elif source is None:
            if kept is None or (content := _content_of(kept)) is None:
                return None
            source = MessageSource(header, content, topic, bound_network)
            self._unpacked_max = min(self._unpacked_max + 1, WINDOW_MAX)
        self._unpacked[header.content_id] = source
        if len(self._unpacked) > self._unpacked_max:
            self._unpacked.popitem(last=False)
        return source


def _has(indexes: Sequence[int], wanted: Sequence[int]) -> bool:
    if isinstance(indexes, range):
        return max(wanted) in indexes
    places = ((bisect_left(indexes, index), index) for index in wanted)
    return all(at < len(indexes) and indexes[at] == index for at, index in places)


def _content_of(message: Message) -> bytes | Excerpt | None:
    try:
        return (
            Excerpt.decode(message.header, message.excerpt) if message.excerpt else message.payload
        )
    except ProofError as error:
        raise ClientRemoteError(error.what, where=f"sequence {message.header.seq}") from error
