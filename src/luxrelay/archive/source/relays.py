"""Connects to a relay, and reads single fields of the messages that it serves."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from luxrelay.archive.source.options import SourceOptions
from luxrelay.bus import constants as c
from luxrelay.sync.messages import WireMessage
from luxrelay.sync.rpc.client import RelaySyncClient
from luxrelay.sync.rpc.config import SyncClientConfig
from luxrelay.sync.rpc.tls import ClientTls

CHUNK_ALONE: Final = 1_000
"""Sequences asked of a relay that is the only one: as many as a page has."""
PAGE_BYTES: Final = 8 * 1024 * 1024
"""Bytes of one page: what a task holds of a relay's answer."""
CONTENTS_MAX: Final = 64
"""Most messages accepted per requested sequence, on average, so that a response must end.

A relay keeps four candidates per slot, and an archive served as a relay a few more.
"""
SURVEY_THREADS: Final = 8
"""Relays asked for their heads at once."""

_NO_PAYLOAD: Final = bytes(4)

Served = tuple[list[WireMessage], list[int]]
"""Messages of one namespace, and their sequences."""
Copies = dict[tuple[bytes, int], tuple[str, WireMessage]]
"""Messages that the planner has verified, by lane and sequence, each with the relay that had it."""


def connect(relay: str, options: SourceOptions) -> RelaySyncClient:
    """Return a client of a relay, by TLS when the options name files for it.

    Raises:
        SyncArgumentError: a file cannot be read here.

    """
    config = SyncClientConfig()
    if options.timeout_ms is not None:
        config = SyncClientConfig.waiting(options.timeout_ms / 1000)
    settings: dict[str, Any] = {"config": replace(config, held=True)}
    named = [path or None for path in (options.tls_ca, options.tls_certificate, options.tls_key)]
    if any(named):
        ca, certificate, key = (None if path is None else Path(path) for path in named)
        settings["tls"] = ClientTls.from_files(ca, certificate, key)
    return RelaySyncClient(relay, **settings)


def is_whole(message: WireMessage) -> bool:
    """Return whether a message came with its payload, or has none."""
    return bool(message.blob) or message.header.startswith(_NO_PAYLOAD, c.OFFSET_BLOB_LEN)


def timestamp_of(message: WireMessage) -> int:
    """Return the timestamp in a message's header."""
    return int.from_bytes(message.header[c.OFFSET_TIMESTAMP :][:8], "big")


def due_ms(message: WireMessage, patience_ms: int) -> int:
    """Return when the wait for a message's payload, or for a hole before it, ends.

    Half of its time at the relay is the longest wait, so that waiting never lets it expire.
    """
    at, end = message.received_at, message.expires_at
    return min(at + patience_ms, (at + end) // 2) if end > at else at + patience_ms


def sidecar_of(client: RelaySyncClient, header: bytes) -> bytes:
    """Return what the relay gives as the sidecar of a header; empty when it has none."""
    if len(header) < c.FIXED_BYTES + c.SIDECAR_BYTES or not (
        header[c.OFFSET_FLAGS] & c.FLAG_TFHE_SIDECAR
    ):
        return b""
    return client.get_blob(header[-c.SIDECAR_BYTES :][: c.HASH_BYTES]) or b""
