"""What a relay has of some topics, read through its gateway."""

import hashlib
from base64 import b64decode
from typing import NamedTuple

from luxrelay.bus import topic_namespace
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


def _stored(lane: str, seq: int, payload: bytes | None, *, displaced: bool = False) -> Stored:
    word = (payload or b"").partition(b" ")[0].decode(errors="replace")
    return Stored(lane, seq, word, hashlib.sha256(payload or b"").hexdigest()[:16], displaced)


def stored_at(relay: Relay, *topics: str) -> dict[str, Stored]:
    """Return the messages in slots and the displaced ones, by content id."""
    parents, found = set(map(topic_namespace, topics)), {}
    with relay.client() as client:
        for head in (head for parent in parents for head in client.heads(parent)):
            for each in client.messages(Query(namespace_id=head.namespace_id)):
                header = each.header
                found[header.content_id.hex()] = _stored(
                    header.namespace_id.hex(), header.seq, each.payload
                )
    page = relay.get("/v1/displaced")
    listed = page["displaced"]
    while page["hasMore"]:
        page = relay.get(f"/v1/displaced?after={listed[-1]['digest']}")
        listed += page["displaced"]
    for entry in listed:
        each = relay.get(f"/v1/displaced/{entry['digest']}")
        if bytes.fromhex(each["parentId"][2:]) in parents:
            payload = None if each["blob"] is None else b64decode(each["blob"])
            loser = _stored(entry["namespaceId"][2:], int(entry["seq"]), payload, displaced=True)
            found.setdefault(each["contentId"][2:], loser)
    return found
