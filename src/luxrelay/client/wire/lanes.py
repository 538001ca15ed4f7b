"""Reads what a relay says of itself, of a lane and of a policy."""

import json
import re
from collections.abc import Mapping
from typing import Any, Final

from luxrelay.base.parsing.text import clean
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Head, SeqRange
from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.encryption.keyring import Keyring
from luxrelay.bus.policies.policy_json import policy_from_json
from luxrelay.bus.policies.policy_pages import DOCUMENTS_MAX, PolicyPage
from luxrelay.bus.policy import default_policy_hash, is_rate
from luxrelay.bus.records.pack import NEWEST_FORMAT
from luxrelay.client import calls
from luxrelay.client.calls import Call, GatewayResponse
from luxrelay.client.core.ports import LaneStatus, Limits, RelayHead, peer_id_of
from luxrelay.client.wire.fitness import impairments_of
from luxrelay.errors import PolicyError

Rules = tuple[bytes, tuple[int, int] | None, str, bool, int, bool, str, bytes]
"""The fields of a `LaneStatus` that are the topic's, from ``policy_hash`` on."""
_CURSOR_BYTES_MAX: Final = 256
_OBSTACLE_CHARS_MAX: Final = 300
_MODE_CHARS_MAX: Final = 32
_TIME: Final = re.compile(r"[0-9]{1,15}")


def limits() -> Call[Limits]:
    """Return the call for a relay's limits and time."""
    document = calls.described("/v1/limits")

    def read(answer: GatewayResponse) -> Limits:
        header = answer.headers.get("luxrelay-time", "")
        found, time_ms = document.read(answer), int(header) if _TIME.fullmatch(header) else None
        return Limits(found, time_ms, impaired=impairments_of(found))

    return Call(target=document.target, read=read)


def relay_head(lane: NamespaceId) -> Call[RelayHead]:
    """Return the call for a head, whether the relay is ready, and which it is."""

    def read(answer: GatewayResponse) -> RelayHead:
        parsed = json.loads(answer.body)
        return RelayHead(Head.of(parsed), bool(parsed["ready"]), peer_id_of(parsed))

    return Call(target=calls.head(lane).target, read=read)


def policy_page(topic: NamespaceId, cursor: bytes) -> Call[PolicyPage]:
    """Return the call for the signed documents of a topic's policy."""

    def read(answer: GatewayResponse) -> PolicyPage:
        parsed = json.loads(answer.body)
        documents, following = parsed["documents"], from_hex(parsed["nextCursor"])
        if len(documents) > DOCUMENTS_MAX or len(following) > _CURSOR_BYTES_MAX:
            raise ValueError("the page is too large")
        return PolicyPage(list(map(from_hex, documents)), following, bool(parsed["hasMore"]))

    query = f"?cursor={cursor.hex()}" if cursor else ""
    return Call(target=f"/v1/namespaces/{topic.hex()}/policy/documents{query}", read=read)


def rules(parent: NamespaceId) -> Call[Rules]:
    """Return the call for a topic's policy."""

    def read(answer: GatewayResponse) -> Rules:
        if answer.status == 404:  # an open relay takes it all the same; another one will say so
            return default_policy_hash(parent), None, "", False, 1, False, "", b""
        return _rules_of(json.loads(answer.body))

    return Call(
        target=f"/v1/namespaces/{parent.hex()}/policy", read=read, taken=frozenset({200, 404})
    )


def _rules_of(parsed: Mapping[str, Any]) -> Rules:
    limits = [each["rateLimit"] for each in parsed["policies"]][:1]
    rates = (x for x in limits if is_rate(int(x["messagesPerSecond"]), int(x["bytesPerSecond"])))
    first, *_ = parsed["policyHashes"]
    rate = next(((int(r["messagesPerSecond"]), int(r["burstMessages"])) for r in rates), None)
    modes = (str(each["encryptionMode"])[:_MODE_CHARS_MAX] for each in parsed["policies"])
    encryption = next((x for x in modes if x != "plaintext"), "")
    packs = parsed.get("packs") is True or parsed.get("packsWithinBurst") is True
    compress = parsed.get("compress") is True
    obstacle = clean(str(parsed.get("packObstacle", "")), _OBSTACLE_CHARS_MAX)
    pack_format = max(1, min(int(parsed.get("packFormat", 1)), NEWEST_FORMAT))
    topic_key = _topic_key(parsed["policies"][0]) if encryption else b""
    packing = packs, pack_format, compress, obstacle
    return from_hex(first, HASH_BYTES), rate, encryption, *packing, topic_key


def _topic_key(policy: object) -> bytes:
    try:
        keyring = Keyring.of(policy_from_json(policy))
    except PolicyError:  # the mode alone keeps clear text away
        return b""
    return b"" if keyring is None else keyring.public_key


def status_of(entry: Mapping[str, Any]) -> LaneStatus:
    """Return an entry of the answer to ``lanes``; raises what a wrong form raises."""
    holes = [SeqRange(int(each["first"]), int(each["last"])) for each in entry["gaps"]]
    return LaneStatus(Head.of(entry["head"]), holes, *_rules_of(entry["policy"]))


def carried_topics() -> Call[list[str]]:
    """Return the call for the patterns, then the topics, that a relay carries."""

    def read(answer: GatewayResponse) -> list[str]:
        parsed = json.loads(answer.body)
        topics = (str(each["contentTopic"] or each["namespaceId"]) for each in parsed["policies"])
        return [*map(str, parsed.get("patterns", ())), *sorted(topics)]

    return Call(target="/v1/policies", read=read)
