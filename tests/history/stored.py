"""What a relay has of some topics, read through its gateway."""

import hashlib
from base64 import b64decode
from typing import NamedTuple

from luxrelay.bus import topic_namespace
from luxrelay.bus.records.pack import record_id, rows_of
from luxrelay.client import Query

from .relays import Relay


class Stored(NamedTuple):
    """One message at one relay."""

    lane: str
    seq: int
    word: str
    """The first of its payload; empty without the payload."""
    hash: str
    displaced: bool = False


def _stored(
    content_id: bytes, lane: str, seq: int, blob: bytes | None, *, displaced: bool = False
) -> dict[str, Stored]:
    """Return a message by its id, or the records of a pack: a client that falls behind packs."""
    payloads = {content_id: blob or b""}
    if rows := rows_of(blob or b""):
        payloads = {record_id(content_id, n): payload for n, (payload, _) in enumerate(rows)}

    def described(payload: bytes) -> Stored:
        word = payload.partition(b" ")[0].decode(errors="replace")
        return Stored(lane, seq, word, hashlib.sha256(payload).hexdigest()[:16], displaced)

    return {name.hex(): described(payload) for name, payload in payloads.items()}


def stored_at(relay: Relay, *topics: str) -> dict[str, Stored]:
    """Return the messages in slots and the displaced ones, by content id."""
    parents, found = set(map(topic_namespace, topics)), {}
    with relay.client() as client:
        for head in (head for parent in parents for head in client.heads(parent)):
            for each in client.messages(Query(namespace_id=head.namespace_id)):
                header = each.header
                lane = header.namespace_id.hex()
                found |= _stored(header.content_id, lane, header.seq, each.payload)
    page = relay.get("/v1/displaced")
    listed = page["displaced"]
    while page["hasMore"]:
        page = relay.get(f"/v1/displaced?after={listed[-1]['digest']}")
        listed += page["displaced"]
    for entry in listed:
        each = relay.get(f"/v1/displaced/{entry['digest']}")
        if bytes.fromhex(each["parentId"][2:]) in parents:
            payload = None if each["blob"] is None else b64decode(each["blob"])
            place = bytes.fromhex(each["contentId"][2:]), entry["namespaceId"][2:]
            found = _stored(*place, int(entry["seq"]), payload, displaced=True) | found
    return found
