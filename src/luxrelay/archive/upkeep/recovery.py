"""`restore`: from the tables into an empty relay store, with the root that relays would have.

Nothing in the archive is trusted: each message goes through `decode` again, with its signature,
before the store is handed it. A relay keeps only some candidates of a contested slot, so the
expected root covers only those. When a lane has begun again, its newer message has the slot.

Of two messages with one sequence number, ``archive restore`` takes the newer.

Source: decisions J4, J11; LP-6440.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final, Protocol

from luxrelay.archive.policies import current_rules
from luxrelay.archive.query.answers import ArchivedMessage
from luxrelay.archive.query.reader import ArchiveReader
from luxrelay.archive.tables.account import restarts_of
from luxrelay.archive.tables.scan import BATCH_BYTES
from luxrelay.archive.upkeep.verification import valid_messages
from luxrelay.base.settings.units import YEAR_MS
from luxrelay.bus import MsgHeader
from luxrelay.bus.proofs.merkle import MerkleTree
from luxrelay.node.store.messages import IncomingMessage, PutOutcome
from luxrelay.spark.rows.rules import ArchiveRules

PAGE: Final = 1_000
"""Messages that are read and stored at a time."""


class RestoreTarget(Protocol):
    """What is restored into; `luxrelay.node.store.RelayStore` fits."""

    def put_many(self, messages: Sequence[IncomingMessage], now_ms: int) -> Sequence[PutOutcome]:
        """Store messages, and say what became of each."""

    def tree_root(self) -> bytes:
        """Return the root over the content ids of every message."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreReport:
    """What `restore` did."""

    read: int
    """Messages that the archive had."""
    stored: int
    """Messages that the store took, or had."""
    surplus: int
    """Contents of contested slots that a relay does not keep, and messages whose sequence was used
    again after their lane had begun again."""
    refused: int
    """Rows that are not valid messages, which means that the archive was altered."""
    expired: int
    """Messages past the time of the store."""
    full: int
    """Messages for which the store had no room."""
    root: bytes
    """The store's root afterwards."""
    wanted_root: bytes
    """The root over everything that a relay keeps of what was read."""

    @property
    def whole(self) -> bool:
        """True when the store holds exactly what a relay would hold of the archive."""
        return self.root == self.wanted_root


def restore(
    reader: ArchiveReader,
    target: RestoreTarget,
    *,
    now_ms: int,
    namespaces: Iterable[bytes] | None = None,
    rules: ArchiveRules | None = None,
    progress: Callable[[int], None] | None = None,
    stay_ms: int = 0,
) -> RestoreReport:
    """Put the archive's messages into an empty store and return whether the roots are equal.

    Args:
        reader: The archive.
        target: An empty store whose times and limits suit the archive.
        now_ms: The time, Unix milliseconds.
        namespaces: Only these, 20 bytes each; all when not given.
        rules: Signing mode and policies, as in `ingest`.
        progress: Called with the number of messages read.
        stay_ms: If given, each message stays for this long after its timestamp, or as long as its
            relay kept it if that is longer; otherwise the store's time to live applies.

    Raises:
        ArchiveError: a table cannot be read.
        StoreError: the store cannot be written to.
    """
    counts = dict.fromkeys(PutOutcome, 0)
    tree, reader = MerkleTree(), reader._of_packs()  # noqa: SLF001
    rules = current_rules(rules, reader._folder)  # noqa: SLF001
    restarted = restarts_of(reader._folder)  # noqa: SLF001
    read = refused = 0
    for name in reader.namespaces() if namespaces is None else namespaces:
        losers, erased = reader.contended_losers(name), set[bytes]()
        for page in _pages(reader, name):
            read += len(page)
            good = _incoming(page, rules)
            refused += len(page) - len(good)
            if name in restarted:  # the store would choose by content id, also an earlier message
                kept = [x for x in good if x.header.content_id not in losers]
                counts[PutOutcome.LOST_SLOT] += len(good) - len(kept)
                good = kept
            if stay_ms:
                good = _lasting(good, page, stay_ms)
            for message, outcome in zip(good, target.put_many(good, now_ms), strict=True):
                counts[outcome] += 1
                if outcome is PutOutcome.ERASED:
                    erased.add(message.header.content_id)
            # As a peer's copy, an erased message leaves a record instead of a hole.
            if gone := [replace(x, replicated=True) for x in good if x.header.content_id in erased]:
                target.put_many(gone, now_ms)
            if progress is not None:
                progress(read)
        tree.xor_batch([x for x in reader.content_ids(name) if x not in losers and x not in erased])
    return RestoreReport(
        read=read,
        stored=counts[PutOutcome.STORED] + counts[PutOutcome.DUPLICATE],
        surplus=counts[PutOutcome.LOST_SLOT],
        refused=refused,
        expired=counts[PutOutcome.EXPIRED],
        full=counts[PutOutcome.FULL],
        root=target.tree_root(),
        wanted_root=tree.root(),
    )


def _lasting(
    messages: Iterable[IncomingMessage], page: Sequence[ArchivedMessage], stay_ms: int
) -> list[IncomingMessage]:
    # No signature covers an expiry, and no relay keeps a message for more than a year.
    had = {x.header: min(x.expires_at, x.place.timestamp + YEAR_MS) for x in page}
    return [
        replace(x, expires_at=max(had[x.header.encode()], x.header.timestamp + stay_ms))
        for x in messages
    ]


def _pages(reader: ArchiveReader, namespace: bytes) -> Iterator[Sequence[ArchivedMessage]]:
    cursor = b""
    while True:
        page = reader.by_namespace(namespace, limit=PAGE, cursor=cursor, max_bytes=BATCH_BYTES)
        if page.messages:
            yield page.messages
        cursor = page.next_cursor
        if not cursor:
            return


def _incoming(page: Sequence[ArchivedMessage], rules: ArchiveRules) -> list[IncomingMessage]:
    """Return those of some archived messages that pass every check again, as a store takes them."""
    return [
        IncomingMessage(
            header=MsgHeader.decode(message.header),
            blob=message.blob,
            parent=parent,
            received_at=message.received_at,
            sidecar=message.sidecar,
            excerpt=message.excerpt or b"",
        )
        for message, parent in valid_messages(page, rules)
    ]
