"""The generated traffic of the demonstration: chat, and two senders that ship logs and files."""

import random
from dataclasses import dataclass
from typing import Final

from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.bus.records.pack import pack
from luxrelay.sim.workload import ChatMessage, generate_chat

MIXED_MIN: Final = 1_000
"""A smaller demonstration has only chat."""
_FILE_BYTES: Final = (0, 70_000, *[MAX_BLOB_BYTES] * 4, 100)
"""More than one page of the archive holds."""
_PACK_RECORDS: Final = 500


@dataclass(frozen=True, slots=True)
class Upload:
    """A file, or a pack of log records."""

    channel: str
    sender: str
    blob: bytes

    def payload(self) -> bytes:
        """Return the blob of its message."""
        return self.blob


DemoMessage = ChatMessage | Upload


def generate(count: int, rng: random.Random) -> list[DemoMessage]:
    """Return a number of messages; the uploads come last, so that they delay little of the chat."""
    chat = list(generate_chat(count, rng))
    uploads = [
        Upload(chat[0].channel, sender, blob)
        for sender in (("shipper-1", "shipper-2") if count >= MIXED_MIN else ())
        for blob in (_log_pack(sender), *map(rng.randbytes, _FILE_BYTES))
    ]
    return [*chat[: count - len(uploads)], *uploads]


def _log_pack(sender: str) -> bytes:
    lines = (f"{sender}: request {number} took {number % 90} ms" for number in range(_PACK_RECORDS))
    return pack([(line.encode(), b"") for line in lines])
