"""A small archive as Delta tables, written without Spark."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from datetime import date
from pathlib import Path
from typing import Any

import pyarrow as pa
from deltalake import write_deltalake

from luxrelay.archive.decode import check_batch
from luxrelay.archive.folder import MARKER, ArchiveFolder, Marker
from luxrelay.archive.proofs import day_root
from luxrelay.archive.rules import ArchiveRules
from luxrelay.archive.schema import MESSAGES, RAW, ROOTS
from luxrelay.archive.tables import prepare_tables
from luxrelay.sync import WireMessage

T0 = 1_704_067_200_000


def archive_of(
    path: Path,
    messages: Sequence[WireMessage],
    *,
    roots: bool = True,
    parents: Mapping[bytes, bytes] | None = None,
    rules: ArchiveRules | None = None,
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
    checked = check_batch(batch, rules).to_pylist()
    assert {row["code"] for row in checked} == {0}
    own = {"copies": 1, "relays": ["a:1"], "ingested_at": T0}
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
