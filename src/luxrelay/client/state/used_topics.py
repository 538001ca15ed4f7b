"""Remembers from run to run which topics a client has published to while they were shared.

A file has the digests of their names, one on a line. It is only appended to, so processes can share
it, and never synced: a topic that is forgotten merely waits for the client's own relays.
A full file replaces the one before it, and a topic that is still in use is noted again.
"""

import hashlib
import os
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Final

from luxrelay.client.state.known_relays import path_of

TOPICS_MAX: Final = 4096
"""The most topics in each of the two files, and in each of the two sets in memory."""
_DIGEST_BYTES: Final = 16
_LINE_BYTES: Final = 2 * _DIGEST_BYTES + 1


def _digest(topic: str) -> bytes:
    return hashlib.sha256(topic.encode(errors="replace")).digest()[:_DIGEST_BYTES].hex().encode()


class UsedTopics:
    """The newest topics of the clients whose first relay has this address."""

    def __init__(self, address: str) -> None:
        self._address = address

    def __contains__(self, topic: str) -> bool:
        """Return whether a topic has been added, in this run or an earlier one."""
        digest = _digest(topic)
        return digest in self._newer or digest in self._older

    def add(self, topic: str) -> None:
        """Note a topic."""
        if (digest := _digest(topic)) in self._newer:
            return
        if len(self._newer) >= TOPICS_MAX:
            self._older = self._newer
            self._newer = set()
        self._newer.add(digest)
        with suppress(OSError):
            self._append(digest)

    @cached_property
    def _newer(self) -> set[bytes]:
        return self._read("topics")

    @cached_property
    def _older(self) -> set[bytes]:
        return self._read("older-topics")

    def _path(self, suffix: str) -> Path:
        return path_of("relays", self._address, suffix)

    def _read(self, suffix: str) -> set[bytes]:
        try:
            with self._path(suffix).open("rb") as file:
                return set(file.read(TOPICS_MAX * _LINE_BYTES).split())
        except OSError:
            return set()

    def _append(self, digest: bytes) -> None:
        path = self._path("topics")
        try:
            if path.stat().st_size >= TOPICS_MAX * _LINE_BYTES:
                path.replace(self._path("older-topics"))
        except FileNotFoundError:
            path.parent.mkdir(0o700, parents=True, exist_ok=True)
        with open(path, "ab", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(b"\n" + digest)  # the break comes first, since the last line may be torn
