"""A small archive as Delta tables, written without Spark."""

import json
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from datetime import date
from pathlib import Path
from typing import Any

import pyarrow as pa
from deltalake import DeltaTable, write_deltalake

from luxrelay.archive.rows.schema import MESSAGES, ROOTS
from luxrelay.archive.tables.delta import prepare_tables
from luxrelay.archive.tables.folder import MARKER, ArchiveFolder, Marker
from luxrelay.bus.inclusion import join, leaf, seal
from luxrelay.bus.records.pack import rows_of
from luxrelay.spark.rows.decode import check_batch
from luxrelay.spark.rows.remainders import with_expanded
from luxrelay.spark.rows.rules import ArchiveRules
from luxrelay.spark.rows.schema import EXCERPT, RAW
from luxrelay.sync.messages import WireMessage

T0 = 1_704_067_200_000


def day_root(namespace: bytes, day: int, messages: Sequence[tuple[int, bytes]]) -> bytes:
    """Return the root of a day by the recursive definition of RFC 9162."""

    def top(nodes: Sequence[bytes]) -> bytes:
        if len(nodes) == 1:
            return nodes[0]
        left = 1 << (len(nodes) - 1).bit_length() - 1
        return join(top(nodes[:left]), top(nodes[left:]))

    return seal(namespace, day, len(messages), top([leaf(*each) for each in sorted(messages)]))


def archive_of(
    path: Path,
    messages: Sequence[WireMessage],
    *,
    roots: bool = True,
    parents: Mapping[bytes, bytes] | None = None,
    rules: ArchiveRules | None = None,
    ingested_at: int = T0,
) -> Path:
    """Write an archive of these messages without Spark: each as one relay served it."""
    folder = ArchiveFolder(path, Marker(checkpoint="made", checkpoints=1))
    path.mkdir(parents=True, exist_ok=True)
    (path / MARKER).write_text(json.dumps(asdict(folder.marker)))
    prepare_tables(folder)
    rows = [
        {
            "relay": "a:1",
            "namespace": message.namespace_id,
            "seq": message.seq,
            "header": message.header,
            "blob": message.blob,
            "received_at": message.received_at,
            "expires_at": message.expires_at,
            "finality": message.finality,
            "parent": (parents or {}).get(message.namespace_id),
        }
        for message in messages
    ]
    batch = pa.RecordBatch.from_pylist(rows, schema=RAW.arrow())
    excerpts = pa.array([message.excerpt or None for message in messages], pa.binary())
    good = check_batch(batch.append_column(EXCERPT, excerpts), rules)
    place = good.schema.get_field_index("remainder")
    checked = good.set_column(place, "remainder", with_expanded(good)).to_pylist()
    assert {row["code"] for row in checked} == {0}
    own = {"copies": 1, "relays": ["a:1"], "ingested_at": ingested_at}
    kept = [
        {name: row.get(name) for name in MESSAGES.names}
        | own
        | {"latency_ms": row["received_at"] - row["timestamp"]}
        for row in checked
    ]
    write_deltalake(
        str(folder.table(MESSAGES)),
        pa.Table.from_pylist(kept, schema=MESSAGES.arrow()),
        mode="append",
    )
    if roots:
        days: dict[Any, list[tuple[int, bytes]]] = defaultdict(list)
        for row in kept:
            days[row["date"], row["namespace_id"]].append((row["seq"], row["content_id"]))
        made = [
            {
                "date": day,
                "namespace_id": name,
                "messages": len(leaves),
                "root": day_root(name, (day - date(1970, 1, 1)).days, leaves),
            }
            for (day, name), leaves in days.items()
        ]
        write_deltalake(
            str(folder.table(ROOTS)),
            pa.Table.from_pylist(made, schema=ROOTS.arrow()),
            mode="append",
        )
    return path


def _records_in(row: Mapping[str, Any]) -> int:
    """Count by the payload, not by the column ``records``."""
    if row["remainder"] is not None:
        return len(rows_of(row["remainder"])) - len(row["omitted"])
    return 0 if row["blob"] is None else len(rows_of(row["blob"][: row["blob_len"]]) or [row])


def derived_differences(path: Path) -> list[str]:
    """Return the derived tables that are not what plain Python makes of all messages."""

    def rows(table: str, *names: str) -> list[tuple[Any, ...]]:
        found = pa.table(DeltaTable(path / table).scan(list(names))).to_pylist()
        return sorted(tuple(row[name] for name in names) for row in found)

    columns = ("date", "namespace_id", "sender_pub_key", "seq", "content_id", "timestamp")
    messages = rows("messages", *columns, "blob_len", "copies", "received_at")
    contents = pa.table(DeltaTable(path / "messages").scan()).to_pylist()
    records = {row["content_id"]: _records_in(row) for row in contents}
    messages = [(*row, records[row[4]]) for row in messages]
    days, keys, slots = (defaultdict[Any, list[Any]](list) for _ in range(3))
    for row in messages:
        days[row[:2]].append(row)
        keys[row[0], row[2]].append(row)
        slots[row[1], row[3]].append(row[4])

    def of(some: list[Any], place: int) -> list[Any]:
        return [row[place] for row in some]

    wanted: dict[str, list[tuple[Any, ...]]] = {
        "namespaces date namespace_id messages slots senders first_seq last_seq blob_bytes"
        " copies records": [
            (*key, len(x), len({*of(x, 3)}), len({*of(x, 2)}), min(of(x, 3)), max(of(x, 3)),
             sum(of(x, 6)), sum(of(x, 7)), sum(of(x, 9)))
            for key, x in days.items()
        ],
        "senders date sender_pub_key messages namespaces blob_bytes first_at last_at records": [
            (*key, len(x), len({*of(x, 1)}), sum(of(x, 6)), min(of(x, 5)), max(of(x, 5)),
             sum(of(x, 9)))
            for key, x in keys.items()
        ],
        "roots date namespace_id root": [
            (day, name, day_root(name, (day - date(1970, 1, 1)).days, [row[3:5] for row in x]))
            for (day, name), x in days.items()
        ],
        "contention namespace_id seq content_id": [
            (*slot, each) for slot, ids in slots.items() if len(ids) > 1 for each in ids
        ],
    }  # fmt: skip
    good = Counter(row[8] - row[8] % 60_000 for row in messages)
    bad = Counter(at - at % 60_000 for (at,) in rows("rejects", "received_at"))
    held = Counter(row[8] - row[8] % 60_000 for row in messages for _ in range(row[9]))
    wanted["minutes minute messages rejected records"] = [
        (at, good[at], bad[at], held[at]) for at in good + bad
    ]
    return [name for name, made in wanted.items() if rows(*name.split()) != sorted(made)]
