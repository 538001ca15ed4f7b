"""A forge for messages and relays in memory, shared by the archive tests."""

import gc
from collections.abc import Callable, Iterator, Sequence
from datetime import date
from pathlib import Path
from typing import Any, Self

import archives
import pyarrow as pa
import pytest
from deltalake import write_deltalake

from luxrelay.archive.rows.schema import NAMESPACES, PASSED, REJECTS
from luxrelay.archive.tables.delta import prepare_tables
from luxrelay.archive.tables.folder import ArchiveFolder, Marker
from luxrelay.bus import MsgHeader, NamespaceId, SignatureScheme, SigningKey, sha3_commitment
from luxrelay.bus import constants as c
from luxrelay.errors import SyncRemoteError, SyncUnreachableError
from luxrelay.sync import SyncClientConfig
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.messages import LanePage, LaneRange, SyncPage, SyncStatus, WireMessage

T0 = 1_704_067_200_000
KEY = SigningKey.from_seed(SignatureScheme.ED25519, b"\x07" * 32)


def _forge(
    namespace: bytes = b"n" * 20, seq: int = 1, blob: bytes = b"hello", **fields: Any
) -> WireMessage:
    header = MsgHeader(
        namespace_id=NamespaceId(namespace),
        seq=seq,
        **{
            "timestamp": T0 + seq,
            "blob_commitment": sha3_commitment(blob),
            "blob_len": len(blob),
            "policy_hash": b"p" * 32,
        }
        | fields,
    )
    signed = KEY.sign_header(header)
    return WireMessage(
        header=signed.encode(), blob=blob, received_at=T0 + seq + 40, expires_at=T0 + 600_000
    )


@pytest.fixture
def forge() -> Callable[..., WireMessage]:
    """Make a valid signed message as a relay serves it."""
    return _forge


class MemoryRelays:
    """Relays in memory; stands where `RelaySyncClient` stands."""

    def __init__(self) -> None:
        self.held: dict[str, dict[bytes, list[WireMessage]]] = {}
        self.blobs: dict[str, dict[bytes, bytes] | None] = {}
        self.down: set[str] = set()
        self.fails_after: dict[str, int] = {}
        self.pages: dict[str, int] = {}
        self.page_messages = 1_000
        self.open_clients = 0
        self.looks = 0
        self.parents: dict[bytes, bytes] = {}
        self.from_one: set[bytes] = set()  # lanes of which nothing has expired

    def put(self, relay: str, *messages: WireMessage) -> None:
        """Let a relay hold messages."""
        for message in messages:
            rows = self.held.setdefault(relay, {}).setdefault(message.namespace_id, [])
            rows.append(message)
            rows.sort(key=lambda row: row.seq)

    def forget(self, relay: str, namespace: bytes, up_to: int) -> None:
        """Let a relay forget the sequences up to one."""
        rows = self.held[relay][namespace]
        self.held[relay][namespace] = [row for row in rows if row.seq > up_to]

    def client(self, relay: str, **_settings: object) -> MemoryClient:
        """Open a client."""
        self.open_clients += 1
        return MemoryClient(self, relay)


class MemoryClient:
    """What the archive uses of a client."""

    def __init__(self, relays: MemoryRelays, relay: str) -> None:
        self._relays = relays
        self._relay = self.address = relay
        self._closed, self.config = False, SyncClientConfig()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _pass_channel(self, _other: object) -> None:
        """Do nothing, since it has no channel."""

    def close(self) -> None:
        """Close once, however often it is called."""
        self._relays.open_clients -= not self._closed
        self._closed = True

    def get_blob(self, commitment: bytes) -> bytes | None:
        """Return a blob or sidecar; a relay that has None for them goes away instead."""
        held = self._relays.blobs[self._relay]
        if held is None:
            self._relays.down.add(self._relay)
            self._check()
            return None
        return held.get(commitment)

    def _check(self) -> None:
        if self._relay in self._relays.down:
            raise SyncUnreachableError("the relay does not answer", where=self._relay)

    def _list_displaced(self, *_: object, **__: object) -> None:
        raise SyncRemoteError("the base protocol has no such list", where=self._relay)

    def _changed_heads(self, *_: object, **__: object) -> None:
        self._check()
        error = SyncRemoteError("the base protocol has no such call", where=self._relay)
        error.unimplemented = True
        raise error

    list_topics = resolved = _unary = _changed_heads

    def get_head(self, namespace: bytes) -> PeerHead:
        """Return one head."""
        self._check()
        rows = self._relays.held.get(self._relay, {}).get(namespace, [])
        seqs = [row.seq for row in rows]
        contiguous = 0 if namespace in self._relays.from_one else min(seqs, default=0)
        while contiguous + 1 in seqs:
            contiguous += 1
        return PeerHead(
            namespace_id=NamespaceId(namespace),
            parent_id=NamespaceId(self._relays.parents.get(namespace, namespace)),
            earliest_seq=min(seqs, default=0),
            contiguous_seq=contiguous,
            latest_seq=max(seqs, default=0),
            messages=len(seqs),
        )

    def list_heads(self, parent: bytes | None = None) -> Iterator[PeerHead]:
        """Yield every head."""
        self._check()
        for namespace in sorted(self._relays.held.get(self._relay, {})):
            if parent in {None, namespace, self._relays.parents.get(namespace)}:
                yield self.get_head(namespace)

    def iter_lanes(
        self, lanes: Sequence[LaneRange], *, max_bytes: int, held: bool, flow: object = None
    ) -> Iterator[LanePage]:
        """Yield pages of several ranges, with blobs whatever the flow asks."""
        del flow
        for lane in lanes:
            for page in self.iter_pages(
                lane.namespace_id, lane.from_seq, lane.to_seq, max_bytes=max_bytes, held=held
            ):
                yield LanePage(
                    namespace_id=lane.namespace_id, messages=page.messages, status=page.status
                )

    def sync_lanes(self, lanes: Sequence[LaneRange], *_: int, **more: Any) -> list[SyncPage]:
        """Return all messages of several ranges."""
        return [self.sync_page(x.namespace_id, x.from_seq, x.to_seq, 1_000, **more) for x in lanes]

    def sync_page(
        self, namespace: bytes, from_seq: int, to_seq: int, count: int, **more: Any
    ) -> SyncPage:
        """Return the first messages of a range."""
        self._check()
        self._relays.looks += 1
        rows = self._relays.held.get(self._relay, {}).get(namespace, [])
        wanted = [row for row in rows if from_seq < row.seq <= to_seq]
        if since := more.get("from_time"):
            wanted = [row for row in wanted if MsgHeader.decode(row.header).timestamp >= since]
        return SyncPage(messages=wanted[:count], status=SyncStatus(complete=True))

    def iter_pages(
        self, namespace: bytes, from_seq: int, to_seq: int, *, max_bytes: int, held: bool
    ) -> Iterator[SyncPage]:
        """Yield pages of a range."""
        assert max_bytes > 0
        assert held
        rows = self._relays.held.get(self._relay, {}).get(namespace, [])
        wanted = [row for row in rows if from_seq < row.seq <= to_seq]
        size = self._relays.page_messages
        for start in range(0, max(1, len(wanted)), size):
            self._check()
            count = self._relays.pages.get(self._relay, 0)
            if count >= self._relays.fails_after.get(self._relay, 10**9):
                raise SyncUnreachableError("the relay went away", where=self._relay)
            self._relays.pages[self._relay] = count + 1
            part = wanted[start : start + size]
            more = start + size < len(wanted)
            yield SyncPage(
                messages=part,
                status=SyncStatus(
                    complete=not more,
                    last_seq=part[-1].seq if part else 0,
                    has_more=more,
                    earliest_seq=rows[0].seq if rows else 0,
                ),
            )


@pytest.fixture
def memory_relays(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryRelays]:
    """Relays in memory in place of the gRPC client; every client must be closed in the end."""
    relays = MemoryRelays()
    monkeypatch.setattr("luxrelay.spark.source.connection.SourceClient", relays.client)
    yield relays
    if relays.open_clients:
        gc.collect()  # a stream's reader keeps its connections for as long as it exists
    assert relays.open_clients == 0


@pytest.fixture
def archive_of() -> Callable[..., Path]:
    """Write an archive of messages without Spark."""
    return archives.archive_of


Absent = Callable[..., ArchiveFolder]


@pytest.fixture
def absent_of(tmp_path: Path) -> Absent:
    """Write an archive of rows that were rejected, ranges passed over, and last sequences."""

    def make(
        *,
        rejected: Sequence[tuple[bytes, int | None, int]] = (),
        passed: Sequence[tuple[bytes, int, int]] = (),
        lasts: Sequence[tuple[bytes, int]] = (),
    ) -> ArchiveFolder:
        folder = ArchiveFolder(tmp_path / "absent", Marker(checkpoint="made", checkpoints=1))
        prepare_tables(folder)
        day = date(2024, 1, 1)
        rows = [
            {
                "relay": "a:1",
                "namespace": name,
                "code": code,
                "reason": "",
                "digest": b"d" * 32,
                "header": b"h" * c.OFFSET_SEQ + (b"" if seq is None else seq.to_bytes(8, "big")),
                "ingested_at": T0,
            }
            for name, seq, code in rejected
        ]
        spans = [
            {"namespace_id": name, "first": first, "last": last, "ingested_at": T0 + first}
            for name, first, last in passed
        ]
        counts = ("messages", "slots", "senders", "first_seq", "blob_bytes", "copies")
        days = [
            {"date": day, "namespace_id": name, "last_seq": last} | dict.fromkeys(counts, 1)
            for name, last in lasts
        ]
        for table, values in ((REJECTS, rows), (PASSED, spans), (NAMESPACES, days)):
            if values:
                frame = pa.Table.from_pylist(values, schema=table.arrow())
                write_deltalake(str(folder.table(table)), frame, mode="append")
        return folder

    return make
