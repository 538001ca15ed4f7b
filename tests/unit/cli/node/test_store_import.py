"""A store written out by export and read in again by import is the same store."""

import io
import json
import time
from pathlib import Path
from typing import Any

import pytest

from luxrelay.bus import MsgHeader, SigningKey, lane, topic_namespace
from luxrelay.bus import constants as c
from luxrelay.cli.main import main
from luxrelay.cli.node import store_import
from luxrelay.client import LaneSigner
from luxrelay.node.finality_rows import SavedNumbers
from luxrelay.node.store import IncomingMessage, RelayStore, RelayStoreConfig

PARENT = topic_namespace("/chat/1/room")


@pytest.fixture
def now() -> int:
    """The real clock: the command has no other."""
    return time.time_ns() // 1_000_000


@pytest.fixture
def data(tmp_path: Path, now: int) -> Path:
    """A data folder whose store has four messages of two lanes, one of them without its blob."""
    folder = tmp_path / "data"
    messages = []
    for _ in range(2):
        signer = LaneSigner(SigningKey.generate(), PARENT)
        for text in (b"", b"hello"):
            message = signer.sign(text, now)
            header = MsgHeader.decode(message.header)
            messages.append(
                IncomingMessage(header=header, blob=text, parent=PARENT, received_at=now)
            )
    last = messages.pop()
    bare = IncomingMessage(header=last.header, blob=None, parent=PARENT, received_at=now)
    with RelayStore.open(folder / "store", RelayStoreConfig(), now_ms=now) as store:
        store.put_many([*messages, bare], now)
    return folder


def exported(data: Path) -> list[dict[str, Any]]:
    """Return what export writes."""
    out = data.parent / "messages.jsonl"
    assert main(["store", "export", str(data), "--out", str(out)]) == 0
    return [json.loads(line) for line in out.read_text().splitlines()]


def imported(folder: Path, lines: list[Any], *more: str) -> int:
    """Import lines and return the exit code."""
    file = folder.parent / "some.jsonl"
    texts = [each if isinstance(each, str) else json.dumps(each) for each in lines]
    file.write_text("\n".join(texts) + "\n")
    return main(["store", "import", str(folder), str(file), *more])


def test_there_and_back(data: Path, tmp_path: Path, now: int, capsys: Any) -> None:
    """The same messages, the same tree, the same lanes; a second import changes nothing."""
    lines = exported(data)
    other = tmp_path / "other"

    assert imported(other, lines) == 0
    assert "4 messages stored" in capsys.readouterr().out
    assert imported(other, lines) == 0
    assert "0 messages stored, 4 already present" in capsys.readouterr().out

    with (
        RelayStore.open_read_only(data / "store", now_ms=now) as old,
        RelayStore.open_read_only(other / "store", now_ms=now) as new,
    ):
        assert new.tree_root() == old.tree_root()
        assert new.head(PARENT) == old.head(PARENT)
        lanes = {head.namespace_id: head.parent for head in old.heads(PARENT, b"", 0)[0]}
        assert lanes == {head.namespace_id: head.parent for head in new.heads(PARENT, b"", 0)[0]}
    same = [{**line, "expiresAt": 0} for line in lines]  # the other store keeps longer
    assert [{**line, "expiresAt": 0} for line in exported(other)] == same


@pytest.mark.parametrize(
    ("change", "what"),
    [
        ({"header": None}, "header"),
        ({"header": "0xzz"}, "header"),
        ({"header": "0x00"}, "header"),
        ({"blob": "0x68656c6c6f68656c6c6f"}, "blob"),
        ({"blob": "0x68656c6c00"}, "commitment"),
        ({"blob": 7}, "blob"),
        ({"parentId": "0x" + "11" * 20}, "lane"),
        ({"parentId": "0x11"}, "parentId"),
        ({"receivedAt": None}, "receivedAt"),
        ({"receivedAt": True}, "receivedAt"),
        ({"receivedAt": -1}, "received_at"),
        ({"receivedAt": 2**64 - 1}, "future"),
        ({"receivedAt": 2**80}, "future"),
    ],
)
def test_a_line_that_proves_nothing_is_named(
    data: Path, tmp_path: Path, capsys: Any, change: dict[str, Any], what: str
) -> None:
    """It is refused with its place and what is wrong; the lines around it are stored."""
    lines = exported(data)
    spoken = next(index for index, line in enumerate(lines) if line["blob"] not in {None, "0x"})
    lines[spoken] = {**lines[spoken], **change}

    assert imported(tmp_path / "other", lines) == 1

    said = capsys.readouterr()
    assert f"some.jsonl:{spoken + 1}: " in said.err
    assert what in said.err
    assert "3 messages stored" in said.out
    assert "1 refused" in said.out


def test_what_a_wrong_clock_has_dated_ahead_is_restored(tmp_path, now):
    ahead = now + 365 * 86_400_000
    message = LaneSigner(SigningKey.generate(), PARENT).sign(b"new", ahead)
    line = {"header": "0x" + message.header.hex(), "blob": "0x6e6577", "receivedAt": ahead}

    assert imported(tmp_path / "other", [line | {"parentId": "0x" + PARENT.hex()}]) == 0

    (restored,) = exported(tmp_path / "other")
    assert restored["header"] == line["header"]
    assert restored["expiresAt"] < ahead


def test_what_is_past_its_time_stays_out(data: Path, tmp_path: Path, capsys: Any, now: int) -> None:
    """The time to live is the node's, not the longest there is."""
    signer = LaneSigner(SigningKey.generate(), PARENT)
    message = signer.sign(b"old", now - 2 * 3_600_000)
    line = {**exported(data)[0], "header": "0x" + message.header.hex(), "blob": "0x6f6c64"}
    line["receivedAt"] = now - 2 * 3_600_000
    for hours, what in ((1, "1 too old"), (3, "1 messages stored")):
        assert imported(tmp_path / f"{hours}", [line], "--ttl-hours", str(hours)) == 0
        assert what in capsys.readouterr().out


def test_bound_signatures_are_checked_as_such(data: Path, tmp_path: Path, now: int) -> None:
    """Messages of a network with bound signatures come in where the network is named."""
    signer = LaneSigner(SigningKey.generate(), PARENT, bound_network="main")
    message = signer.sign(b"hello", now)
    line = {**exported(data)[0], "header": "0x" + message.header.hex(), "blob": "0x68656c6c6f"}

    assert imported(tmp_path / "literal", [line]) == 1
    assert imported(tmp_path / "other", [line], "--bound", "test") == 1
    assert imported(tmp_path / "bound", [line], "--bound", "main") == 0


def test_a_blob_that_cannot_be_checked_stays_outside(data: Path, tmp_path: Path, now: int) -> None:
    """Of a header with a KZG commitment a wrong blob is refused, or not stored, never served."""
    key = SigningKey.generate()
    header = key.sign_header(
        MsgHeader(
            namespace_id=lane(PARENT, key.public_field), seq=1, timestamp=now,
            blob_commitment=bytes(32), blob_len=6, policy_hash=bytes(32),
            flags=c.FLAG_KZG_COMMITMENT,
        )
    )  # fmt: skip
    line = {**exported(data)[0], "header": "0x" + header.encode().hex(), "blob": "0x" + "41" * 6}

    imported(tmp_path / "other", [line])

    with RelayStore.open_read_only(tmp_path / "other" / "store", now_ms=now) as store:
        assert store.get_blob(bytes(32)) is None


def test_a_forged_signature_is_refused(data: Path, tmp_path: Path, capsys: Any) -> None:
    """A header that nobody signed does not come in by this door either."""
    lines = exported(data)
    header = lines[0]["header"]
    place = len(header) - 20  # inside the signature
    lines[0]["header"] = (
        header[:place] + ("1" if header[place] == "0" else "0") + header[place + 1 :]
    )

    assert imported(tmp_path / "other", lines) == 1
    assert "signature" in capsys.readouterr().err


def test_lines_that_are_none(data: Path, tmp_path: Path, capsys: Any) -> None:
    """Text, lists and deep nests are refused, empty lines passed over; ten are named at most."""
    lines = ["", "hello", "[]", "[" * 100_000, *["{}"] * 20, *exported(data)]

    assert imported(tmp_path / "other", lines) == 1

    said = capsys.readouterr()
    assert "4 messages stored" in said.out
    assert "23 refused" in said.out
    assert said.err.count("some.jsonl:") == 10
    assert "and 13 more lines" in said.err


def test_a_line_is_bounded(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A line beyond `LINE_BYTES_MAX` is passed over whole, and what follows is read."""
    monkeypatch.setattr(store_import, "LINE_BYTES_MAX", 2_000)
    good = json.dumps(exported(data)[0]).encode() + b"\n"
    refused = store_import.Refusals()

    lines = io.BytesIO(b"x" * 10_000 + b"\n" + good)
    found = list(store_import.proven(lines, "f", refused, time.time_ns() // 1_000_000))

    assert len(found) == 1
    assert refused.named == ["f:1: a line of more than 2,000 bytes"]


def test_a_file_that_is_not_there_is_named(tmp_path: Path, capsys: Any) -> None:
    """The error names it, and no store is made."""
    assert main(["store", "import", str(tmp_path / "other"), str(tmp_path / "none")]) == 1
    assert "none" in capsys.readouterr().err
    assert not (tmp_path / "other").exists()


HEAD = {
    "state": "head",
    "namespaceId": "0x" + "11" * 20,
    "parentId": "0x" + "22" * 20,
    "floorSeq": 7,
    "latestSeq": 7,
    "finalizedSeq": 0,
    "latestHeaderHash": "0x" + "33" * 32,
    "latestTimestamp": 1_700_000_000_000,
    "watermark": 5,
}


def test_a_head_is_believed_when_asked_and_never_lowered(tmp_path: Path, capsys: Any) -> None:
    """Nobody has signed it."""
    other, export = tmp_path / "other", ["store", "export", str(tmp_path / "other"), "--with-state"]
    assert imported(other, [HEAD | {"latestSeq": 99}]) == 0
    assert "no heads or accounts restored (1 skipped)" in capsys.readouterr().err
    lower = HEAD | {"floorSeq": 2, "latestSeq": 2, "watermark": None}
    assert imported(other, [HEAD, lower], "--with-state") == 0
    assert "2 heads and accounts restored" in capsys.readouterr().err
    assert main(export) == 0
    assert json.loads(capsys.readouterr().out).items() >= (HEAD | {"formatVersion": 1}).items()


@pytest.mark.parametrize(
    "wrong",
    [
        {"state": []},
        {"latestSeq": 2**64},
        {"floorSeq": True},
        {"watermark": -1},
        {"parentId": "0x11"},
        {"latestHeaderHash": "0x"},
        {"state": "document", "key": "0x" + b"fee/a".hex(), "value": "0x00"},
    ],
)
def test_a_broken_line_of_state_is_named(tmp_path: Path, capsys: Any, wrong: Any) -> None:
    """The next one is taken."""
    assert imported(tmp_path / "other", [HEAD | wrong, HEAD], "--with-state") == 1
    said = capsys.readouterr().err
    assert "some.jsonl:1: " in said
    assert "1 heads and accounts restored" in said


def test_messages_expire_when_they_would_have(data: Path, tmp_path: Path) -> None:
    """A restore extends no life (P14)."""
    lines = exported(data)
    assert imported(tmp_path / "other", lines) == 0
    assert [each["expiresAt"] for each in exported(tmp_path / "other")] == [
        each["expiresAt"] for each in lines
    ]


def test_the_name_of_a_topic_comes_back_and_a_wrong_one_names_nothing(data, tmp_path, now):
    """Without its name, no pattern would match a restored topic."""
    with RelayStore.open(data / "store", now_ms=now) as store:
        store.topic_rows.write({PARENT: "/chat/1/room"})
    lines = exported(data)
    for folder, wrong, name in (
        ("a", None, "/chat/1/room"),
        ("b", "/other", None),
        ("c", [], None),
    ):
        given = lines if wrong is None else [each | {"topic": wrong} for each in lines]
        assert imported(tmp_path / folder, given) == 0
        with RelayStore.open_read_only(tmp_path / folder / "store", now_ms=now) as store:
            assert store.topic_rows.read().get(PARENT) == name


DAY_MS = 86_400_000


def aged(folder: Path, now: int, *topics: tuple[str, int, int]) -> None:
    """Store one message for each name, age and time to live; both are in days."""
    ttls = {topic_namespace(name): ttl * DAY_MS for name, _, ttl in topics}
    config = RelayStoreConfig(namespace_ttls=ttls, retention_window_ms=365 * DAY_MS)
    with RelayStore.open(folder / "store", config, now_ms=now) as store:
        for name, age, _ in topics:
            parent, then = topic_namespace(name), now - age * DAY_MS
            header = MsgHeader.decode(
                LaneSigner(SigningKey.generate(), parent).sign(b"", then).header
            )
            message = IncomingMessage(header=header, blob=b"", parent=parent, received_at=then)
            store.topic_rows.write({parent: name})
            store.put_many([message], then)


def test_each_message_keeps_its_own_life_through_import_and_gc(tmp_path, now, capsys):
    aged(tmp_path / "data", now, ("/chat", 0, 1), ("/jobs", 3, 7), ("/audit", 50, 90))
    lines = sorted(exported(tmp_path / "data"), key=lambda each: each["expiresAt"])
    assert imported(tmp_path / "other", lines) == 0
    assert main(["store", "gc", str(tmp_path / "other")]) == 0
    assert sorted(exported(tmp_path / "other"), key=lambda each: each["expiresAt"]) == lines
    assert "left out" not in capsys.readouterr().err


def test_what_has_expired_since_the_export_is_reported_also_beside_json(tmp_path, now, capsys):
    aged(tmp_path / "data", now, ("/jobs", 3, 7))
    lines = [each | {"expiresAt": now - DAY_MS} for each in exported(tmp_path / "data")]
    assert imported(tmp_path / "other", lines, "--json") == 0
    assert "1 messages have expired and were left out" in capsys.readouterr().err


def test_a_backup_keeps_what_waits_for_the_archive_and_the_names_of_empty_lanes(tmp_path, now):
    aged(tmp_path / "data", now, ("/unread", 3, 1), ("/gone", 3, 1))
    unread, file = topic_namespace("/unread"), str(tmp_path / "backup.jsonl")
    with RelayStore.open(tmp_path / "data" / "store", now_ms=now) as store:
        store.set_watermark(unread, unread, 0)
        store.expire(now)
    assert main(["store", "export", str(tmp_path / "data"), "--with-state", "--out", file]) == 0
    assert main(["store", "import", str(tmp_path / "other"), file, "--with-state"]) == 0
    with RelayStore.open(tmp_path / "other" / "store", now_ms=now) as store:
        store.expire(now + 3_600_000)
        assert (store.stats().messages, store.stats().held) == (1, 1)
        assert set(store.topic_rows.read().values()) == {"/unread", "/gone"}


def test_a_restored_head_still_says_what_was_evicted(tmp_path, now):
    signer, file = LaneSigner(SigningKey.generate(), PARENT), str(tmp_path / "backup.jsonl")
    config = RelayStoreConfig(namespace_quota_bytes=3_000)
    with RelayStore.open(tmp_path / "data" / "store", config, now_ms=now) as store:
        for at in range(now - 10, now):
            header = MsgHeader.decode(signer.sign(b"", at).header)
            store.put_many(
                [IncomingMessage(header=header, blob=b"", parent=PARENT, received_at=at)], at
            )
        before = store.head(header.namespace_id)
    assert main(["store", "export", str(tmp_path / "data"), "--with-state", "--out", file]) == 0
    assert main(["store", "import", str(tmp_path / "other"), file, "--with-state"]) == 0
    with RelayStore.open_read_only(tmp_path / "other" / "store", now_ms=now) as store:
        gaps = store.head(header.namespace_id).deleted(0, before.floor)
    assert [(x.reason, x.newest_ms) for x in gaps] == [("evicted", before.floor_ms)]


def test_a_store_that_has_read_finality_statements_is_imported(data: Path, now: int) -> None:
    with RelayStore.open(data / "store", RelayStoreConfig(), now_ms=now) as store:
        SavedNumbers(store, ()).save({b"signer": 7})

    assert imported(data.parent / "copy", exported(data)) == 0
