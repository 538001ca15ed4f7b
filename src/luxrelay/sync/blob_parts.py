"""`BlobParts`: the received parts of one blob, and which peer sent each.

Theory of operation
===================

One peer resumes where another stopped, so a broken connection loses no received bytes. The blob is
verified only when it is complete. If parts from several peers do not match the commitment, the
culprit is unknown and the blob is *doubted*. From then on each peer's parts are kept separately,
and a peer must supply all the rest itself, so that a complete blob has one sender. The hashes of
the doubted parts are kept: once the real blob is known, they identify the peers that sent wrong
bytes. So a lying peer costs at most one more fetch.

*Bounds*: the blob's length; twice that while it is doubted.

Source: LP-6421 §5.2; decision P28.
"""

from dataclasses import dataclass, field
from hashlib import sha3_256


@dataclass(slots=True)
class _Piece:
    peer: str
    start: int
    data: bytearray = field(default_factory=bytearray)

    @property
    def end(self) -> int:
        return self.start + len(self.data)


class BlobParts:
    """The parts of one blob; see the module docstring.

    Args:
        length: The blob's size in bytes.
        exact: False if ``length`` is only an upper bound, as for a sidecar.

    """

    __slots__ = ("_doubts", "_most", "_own", "_shared", "_total", "doubted", "exact", "unchecked")

    def __init__(self, length: int, *, exact: bool = True) -> None:
        self.exact = exact
        self.doubted = False
        """Parts from several peers did not match the commitment."""
        self.unchecked: dict[str, None] = {}
        """Peers whose parts are dropped without blame if the blob does not match: they sent them
        unasked, or while still receiving the blob, and stopped before verifying it."""
        self._most = length
        self._total: int | None = length if exact else None
        self._shared: list[_Piece] = []
        self._own: dict[str, list[_Piece]] = {}
        self._doubts: list[tuple[str, int, int, bytes]] = []

    @property
    def length(self) -> int:
        """The blob's size if it is known, otherwise its upper bound."""
        return self._most if self._total is None else self._total

    @property
    def most(self) -> int:
        """The upper bound of the blob's size."""
        return self._most

    @property
    def held(self) -> int:
        """Bytes that are in memory."""
        return sum(len(each.data) for pieces in self._lists() for each in pieces)

    @property
    def bound(self) -> int:
        """The most bytes that may be in memory."""
        return self.length * (2 if self.doubted else 1)

    def gap(self, peer: str) -> tuple[int, int]:
        """Return the offset and size to request from ``peer`` next; the size is 0 if complete."""
        at = 0
        for piece in self._of(peer):
            if piece.start > at:
                return at, piece.start - at
            at = piece.end
        return at, self.length - at

    def told(self, peer: str, total: int) -> str:
        """Record the size that a peer reports; return why it is wrong, or an empty string."""
        if not 0 < total <= self._most or (self.exact and total != self._most):
            return f"{total} bytes instead of {self._most}"
        if not self.exact and total != self._total:
            if self._of(peer):
                self.doubt()
            self._total = total
        return ""

    def begin(self, peer: str, offset: int) -> None:
        """Record that a peer starts sending at ``offset``."""
        pieces = self._of(peer)
        # Remove empty pieces, because another peer's piece may grow over their offsets.
        pieces[:] = [piece for piece in pieces if piece.data]
        if not any(piece.peer == peer and piece.end == offset for piece in pieces):
            pieces.append(_Piece(peer, offset))
            pieces.sort(key=lambda piece: piece.start)

    def add(self, peer: str, offset: int, data: bytes) -> None:
        """Append bytes from a peer to the piece of its last `begin`."""
        for piece in self._of(peer):
            if piece.peer == peer and piece.end == offset:
                piece.data += data
                break
        while self.held > self.bound and len(self._own) > 1:
            others = [each for each in self._own if each != peer]
            largest = max(others, key=lambda each: sum(len(p.data) for p in self._own[each]))
            del self._own[largest]

    def take_prefix(self, peer: str, total: int, data: bytes) -> bool:
        """Begin with bytes that a peer has sent unasked; return False if they are no prefix."""
        if not 0 < len(data) < total or self.told(peer, total):
            return False
        self._shared = [_Piece(peer, 0, bytearray(data))]
        self.unchecked[peer] = None
        return True

    def whole(self, peer: str) -> bytes:
        """Return the assembled blob; call it only when `gap` finds nothing missing."""
        return b"".join(bytes(piece.data) for piece in self._of(peer))

    def senders(self, peer: str) -> list[str]:
        """Return the distinct peers whose parts make up `whole`."""
        return list(dict.fromkeys(piece.peer for piece in self._of(peer) if piece.data))

    def doubt(self) -> None:
        """Keep each peer's parts separate from now on, and remember their hashes."""
        self.doubted = True
        pieces, self._shared = self._shared, []
        for piece in pieces:
            if piece.data:
                digest = sha3_256(piece.data).digest()
                self._doubts.append((piece.peer, piece.start, len(piece.data), digest))
                self._own.setdefault(piece.peer, []).append(piece)

    def forget(self, peer: str) -> None:
        """Drop the parts of a peer that lied or had not verified them."""
        self.unchecked.pop(peer, None)
        self._shared = [piece for piece in self._shared if piece.peer != peer]
        self._own.pop(peer, None)
        self._doubts = [each for each in self._doubts if each[0] != peer]
        if not (self.exact or self._shared or self.doubted):
            self._total = None

    def liars(self, blob: bytes) -> list[str]:
        """Return the distinct peers whose doubted parts differ from the verified blob."""
        return list(
            dict.fromkeys(
                peer
                for peer, start, size, digest in self._doubts
                if sha3_256(blob[start : start + size]).digest() != digest
            )
        )

    def _of(self, peer: str) -> list[_Piece]:
        return self._own.setdefault(peer, []) if self.doubted else self._shared

    def _lists(self) -> list[list[_Piece]]:
        return [self._shared, *self._own.values()]
