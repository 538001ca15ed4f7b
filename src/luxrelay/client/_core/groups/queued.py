"""`QueuedJob`, a delivery that waits for the application, and `KeptPacks`, which has its record.

A relay usually delivers each record of a pack as a job. One that cannot delivers the pack *whole*.
Its records then run in turn under the pack's id, which is acknowledged only with the last one.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from dataclasses import dataclass
from typing import Final

from luxrelay.bus import ContentId
from luxrelay.bus._excerpt import Excerpt
from luxrelay.bus._model.groups import PACKS_KEPT
from luxrelay.client._core.message import MessageSource
from luxrelay.client.values import Message
from luxrelay.errors import ClientRemoteError, ProofError

_KEPT_MAX: Final = 2 * PACKS_KEPT


@dataclass(slots=True, eq=False)
class QueuedJob:
    """A message, or a record of one."""

    message: Message
    attempt: int
    content_id: ContentId
    """The id by which it is reported."""
    record: int | None = None
    """The index that the relay has named."""
    source: MessageSource | None = None
    """None until its payload is here."""
    turn: int = 0
    """How many records of a whole pack are done."""
    progress_at: float = -math.inf
    """When that was last reported, in monotonic seconds."""

    @property
    def whole_records(self) -> int:
        """How many records it has, if it is a whole pack; else 0."""
        source = self.source
        return len(source.indexes) if self.record is None and source and source.is_pack else 0


class KeptPacks:
    """Gives the jobs of one stream their payloads, and keeps the last packs; on the loop."""

    def __init__(self) -> None:
        self._packs: OrderedDict[ContentId, tuple[Message, MessageSource]] = OrderedDict()

    def supply(self, job: QueuedJob, topic: str, bound_network: str) -> None:
        """Set a job's source, unless its payload has to be fetched.

        Raises:
            ClientRemoteError: the message has no such record.
        """
        message = job.message
        if job.record is None:
            if (payload := message.payload) is not None:
                job.source = MessageSource(message.header, payload, topic, bound_network)
            return
        pack_id = message.header.content_id
        kept, source = self._packs.get(pack_id, (None, None))
        if message is not kept and (content := _content_of(message)) is not None:
            source = MessageSource(message.header, content, topic, bound_network)
            self._packs.pop(pack_id, None)
            self._packs[pack_id] = message, source
            if len(self._packs) > _KEPT_MAX:
                self._packs.popitem(last=False)
        if source is not None and not (source.is_pack and job.record in source.indexes):
            where = f"sequence {message.header.seq}"
            raise ClientRemoteError("a job is no record of its message", where=where)
        job.source = source


def _content_of(message: Message) -> bytes | Excerpt | None:
    try:
        return (
            Excerpt.decode(message.header, message.excerpt) if message.excerpt else message.payload
        )
    except ProofError as error:
        raise ClientRemoteError(error.what, where=f"sequence {message.header.seq}") from error
