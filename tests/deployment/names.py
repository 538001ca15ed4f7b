"""The DNS server of the sandbox: A records, without recursion."""

import socket
import struct
import threading
import time
from collections.abc import Mapping, Sequence

from .container import HOST_ADDRESS

_A, _NO_SUCH_NAME, _AUTHORITATIVE_ANSWER = 1, 3, 0x8580


class NameServer:
    """Repeats each answer for ``cache_s``, also that a name does not exist, as CoreDNS may."""

    def __init__(self, cache_s: int) -> None:
        self.records: Mapping[str, Sequence[str]] = {}
        self._cache_s = cache_s
        self._cache: dict[str, tuple[float, Sequence[str]]] = {}
        self._socket = socket.socket(type=socket.SOCK_DGRAM)
        self._socket.bind((HOST_ADDRESS, 53))
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        while True:
            query, sender = self._socket.recvfrom(4096)
            self._socket.sendto(self._answer(query), sender)

    def _answer(self, query: bytes) -> bytes:
        labels, at = [], 12
        while length := query[at]:
            labels.append(query[at + 1 : at + 1 + length].decode().lower())
            at += 1 + length
        found = self._addresses(".".join(labels))
        addresses = found if int.from_bytes(query[at + 1 : at + 3]) == _A else ()
        flags = _AUTHORITATIVE_ANSWER | (0 if found else _NO_SUCH_NAME)
        head = query[:2] + struct.pack("!5H", flags, 1, len(addresses), 0, 0)
        record = struct.pack("!3HIH", 0xC00C, _A, 1, 0, 4)  # points at the question's name
        return head + query[12 : at + 5] + b"".join(record + socket.inet_aton(x) for x in addresses)

    def _addresses(self, name: str) -> Sequence[str]:
        now = time.monotonic()
        if self._cache.get(name, (0, ()))[0] <= now:
            self._cache[name] = now + self._cache_s, self.records.get(name, ())
        return self._cache[name][1]
