"""`Traces`: the byte strings by which a topic or a message can be recognised, and their search."""

from base64 import b64encode
from collections.abc import Iterable, Iterator, Mapping

import numpy as np

from luxrelay.bus import MsgHeader, topic_namespace

_KEY_BYTES = 8
_TABLE = 2**24


def _spellings(value: bytes) -> Iterator[bytes]:
    yield value
    yield value.hex().encode()
    for skipped in range(3):  # base64 of something longer, wherever the value begins in it
        if len(rest := value[skipped:]) >= _KEY_BYTES:
            yield b64encode(rest[: len(rest) // 3 * 3])


class Traces:
    """Each has a kind, such as "name", and is found as it is, in hex and in base64."""

    def __init__(self) -> None:
        self._kinds: dict[bytes, str] = {}

    @property
    def kinds(self) -> set[str]:
        return set(self._kinds.values())

    def add(self, kind: str, value: bytes | str) -> None:
        value = value.encode() if isinstance(value, str) else value
        assert len(value) >= _KEY_BYTES, "so short a trace is found by chance"
        self._kinds |= dict.fromkeys(_spellings(value), kind)

    def add_topic(self, name: str) -> None:
        self.add("name", name)
        self.add("topic id", topic_namespace(name))

    def add_message(self, header: MsgHeader, payload: bytes | None) -> None:
        self.add("header", header.signature)
        self.add("sender", header.sender_pub_key[1:])
        self.add("sender", header.sender_address)
        self.add("lane", header.namespace_id)
        self.add("message id", header.content_id)
        self.add("message id", header.message_id)
        self.add("message id", header.header_hash)
        if payload:
            self.add("commitment", header.blob_commitment)
            self.add("payload", payload[:32])
            self.add("payload", payload[-32:])

    def found_in(self, recording: Mapping[str, Iterable[bytes]]) -> dict[str, set[str]]:
        """Return the kinds that occur, each with the protocols whose streams have it."""
        by_key: dict[int, list[bytes]] = {}
        for each in self._kinds:
            by_key.setdefault(int.from_bytes(each[:_KEY_BYTES], "little"), []).append(each)
        # Thousands of searches through many megabytes would take minutes.
        likely = np.zeros(_TABLE, bool)
        likely[[key % _TABLE for key in by_key]] = True
        found: dict[str, set[str]] = {}
        for protocol, streams in recording.items():
            data, keys = b"".join(streams), set()
            for start in range(min(_KEY_BYTES, len(data))):
                words = np.frombuffer(data, "<u8", (len(data) - start) // _KEY_BYTES, start)
                keys.update(words[likely[words % _TABLE]].tolist())
            for trace in (each for key in keys & by_key.keys() for each in by_key[key]):
                if protocol not in found.get(kind := self._kinds[trace], ()) and trace in data:
                    found.setdefault(kind, set()).add(protocol)
        return found
