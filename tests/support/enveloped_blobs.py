"""Blobs with and without well-formed envelopes, for everything that reads one without Python."""

import json
from pathlib import Path

from luxrelay.bus.records.envelope import MARKER, MessageEnvelope, unwrap, wrap
from luxrelay.client.core.message import MessageSource

_VECTORS = Path(__file__).parents[2] / "vectors" / "attributes"


def blobs() -> list[bytes]:
    """Return the blobs of the vectors, and some more."""
    files = (json.loads(path.read_text()) for path in sorted(_VECTORS.glob("*.json")))
    cases = [case["given"] | case["expect"] for each in files for case in each["cases"]]
    many = MessageEnvelope({f"n{x}": "é" * x * 3 for x in range(64)}, "ü", 2**38)
    own = [b"plain", wrap(b"text", many), wrap(MARKER), wrap(b"\xff", MessageEnvelope({"a": ""}))]
    return [bytes.fromhex(case["blob"][2:]) for case in cases] + own


def pack_blobs() -> list[bytes]:
    """Return the blobs of the vectors of packs, between plain messages."""
    patterns = "../pack/*.json", "../records/*-packs.json", "../records/*-cells.json"
    paths = [path for pattern in patterns for path in sorted(_VECTORS.glob(pattern))]
    cases = (case["given"] for path in paths for case in json.loads(path.read_text())["cases"])
    found = [bytes.fromhex(given["blob"][2:]) for given in cases]
    return [b"plain", *found, wrap(b"text", MessageEnvelope({"a": "1"})), *_keyed_blobs()]


def _keyed_blobs() -> list[bytes]:
    """Return keys alone and among attributes, and attributes that are no keys."""
    blobs = [
        wrap(b"", MessageEnvelope(attributes, key="é", deleted=deleted))
        for attributes in ({}, {"a": "1", "b": ""})
        for deleted in (False, True)
    ]
    blobs.append(wrap(b"again", MessageEnvelope(key="k", retry=True)))
    stand_ins = {"Luxrelay.key": "k", "a": "1"}, {"a": "1", "Luxrelay.deleted": "", "b": "2"}
    wrong = ({"Luxrelay.deleted": "", "Luxrelay.key": key} for key in ("", "é" * 513))
    others = (wrap(b"", MessageEnvelope(attributes)) for attributes in (*stand_ins, *wrong))
    return blobs + [each.replace(b"Luxrelay", b"luxrelay") for each in others]


def record_rows(given: list[bytes]) -> list[tuple]:
    """Return the index, payload, attributes, id, key and deletion of their records."""
    rows = []
    for blob in given:
        is_retry = (unwrap(blob)[0] or MessageEnvelope()).retry
        for x in MessageSource(None, blob, "", "").messages():
            keyed = (None, False) if is_retry else (x.key, x.deleted)
            rows.append((x.index, x.payload, dict(x.attributes) or None, x.id, *keyed))
    return rows


def columns(blob: bytes) -> tuple[bytes, dict[str, str] | None, str | None, float | None]:
    """Return the payload, attributes, id and delay_s that a row must have."""
    envelope, payload = unwrap(blob)
    envelope = envelope or MessageEnvelope()
    return payload, dict(envelope.attributes) or None, envelope.id, envelope.delay_ms / 1000 or None


def chat_row(blob: bytes) -> dict[str, object]:
    """Return those columns as the view ``chat`` has them."""
    payload, *rest = columns(blob)
    text = payload.decode(errors="replace")
    values = text if text.encode() == payload else None, *rest
    return dict(zip(("text", "attributes", "id", "delay_s"), values, strict=True))
