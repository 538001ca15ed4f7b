"""Connects to a relay, and reads single fields of the messages that it serves."""

from dataclasses import replace
from typing import Final

from luxrelay.base.gate import is_loopback
from luxrelay.bus import constants as c
from luxrelay.bus.records.pack import excerpt_shape, pack_head, stated_count
from luxrelay.spark.source.client import SourceClient
from luxrelay.spark.source.options import SourceOptions, file_for, value_for
from luxrelay.spark.tokens import token_file, variable_token
from luxrelay.sync.messages import WireMessage
from luxrelay.sync.rpc.client import RelaySyncClient
from luxrelay.sync.rpc.config import MESSAGE_BYTES_MAX, SyncClientConfig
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

_BUSY_CALLS: Final = 6
"""A read waits for its only relay, while that is busy, for this many times a call's timeout."""
_NO_PAYLOAD: Final = bytes(4)

Served = tuple[list[WireMessage], list[int]]
"""Messages of one namespace, and their sequences."""
Copies = dict[tuple[bytes, int], tuple[str, WireMessage]]
"""Messages that the planner has verified, by lane and sequence, each with the relay that had it."""


def connect(relay: str, options: SourceOptions) -> RelaySyncClient:
    """Return a client of a relay, with the token and the TLS files that the options name for it.

    Raises:
        SyncArgumentError: a TLS file cannot be read here.
        ArchiveArgumentError: the token cannot.

    """
    config = SyncClientConfig()
    if options.timeout_ms is not None:
        config = SyncClientConfig.waiting(options.timeout_ms / 1000)
    file, token = None, ""
    if variable := value_for(options.token_variable, relay):
        token = variable_token(variable, "source luxrelay")
    elif path := file_for(options.token_file, relay):
        file = token_file(path, "source luxrelay")
        token = file.read()
    files = [file_for(x, relay) for x in (options.tls_ca, options.tls_certificate, options.tls_key)]
    in_clear = not token or options.token_in_clear or is_loopback(relay.rpartition(":")[0])
    config = replace(
        config,
        # A gateway keeps what waits for an archive from all tokens but an administrator's.
        held=not token,
        # The tasks of a read compete for one budget, and a relay that is busy is not down.
        busy_wait_s=config.call_s * (_BUSY_CALLS if len(options.relays) == 1 else 1),
        # A relay delays a page for half of its deadline at most, and then names the limit. With a
        # later deadline this client would give up first, without the cause.
        transfer_s=config.page_s,
    )
    return SourceClient(
        relay,
        options=options,
        config=config,
        tls=None if in_clear and not any(files) else ClientTls.from_files(*files),
        token=token,
        token_file=file,
        token_in_clear=options.token_in_clear,
    )


def is_whole(message: WireMessage) -> bool:
    """Return whether a message came with its payload, or has none."""
    return bool(message.blob) or message.header.startswith(_NO_PAYLOAD, c.OFFSET_BLOB_LEN)


def has_arrived(message: WireMessage) -> bool:
    """Return whether a message is whole, or came as an excerpt of the records that are left."""
    return is_whole(message) or bool(message.excerpt)


def timestamp_of(message: WireMessage) -> int:
    """Return the timestamp in a message's header."""
    return int.from_bytes(message.header[c.OFFSET_TIMESTAMP :][:8], "big")


def records_of(message: WireMessage) -> int:
    """Return how many records a message has at most, given its payload or the mark of that."""
    if message.excerpt:
        return excerpt_shape(message.excerpt)[0]
    return stated_count(message.blob, _payload_bytes(message)) if len(message.blob) > 1 else 1


def _payload_bytes(message: WireMessage) -> int:
    return int.from_bytes(message.header[c.OFFSET_BLOB_LEN : c.OFFSET_BLOB_LEN + 4], "big")


def size_of(message: WireMessage) -> int:
    """Return the bytes of a whole message; a compressed pack counts as expanded, by its mark."""
    payload = _payload_bytes(message)
    if len(message.blob) > 1 and (head := pack_head(message.blob, payload)) and head.body:
        payload = max(payload, head.body.size)
    # Nothing here is verified, and a false length must not fill a micro-batch by itself.
    return min(len(message.header) + payload + message.sidecar_len, 2 * MESSAGE_BYTES_MAX)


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
