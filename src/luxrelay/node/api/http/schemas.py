"""JSON Schemas of the gateway's answers, for the OpenAPI document.

Those of requests come from their declarations in `request_bodies.py`.

Source: LP-6411 §4.2; docs/reference/http.md.
"""

from collections.abc import Mapping
from typing import Any, Final

from luxrelay.bus.model.blocks import STATES
from luxrelay.bus.model.resolution import PERIOD_STATES
from luxrelay.node.store.messages import Fate

Schema = Mapping[str, Any]

_U64: Final = {"type": "integer", "minimum": 0, "maximum": 2**64 - 1}
_COUNT: Final = {"type": "integer", "minimum": 0}
_TEXT: Final = {"type": "string"}
_FLAG: Final = {"type": "boolean"}
_ANY_OBJECT: Final = {"type": "object"}


def bytes_in_hex(length: int | None = None) -> Schema:
    """Return the schema of 0x and hex digits."""
    times = f"{{{2 * length}}}" if length is not None else "*"
    return {"type": "string", "pattern": f"^0x[0-9a-f]{times}$"}


def _object(properties: Mapping[str, Schema], *optional: str) -> Schema:
    return {
        "type": "object",
        "properties": dict(properties),
        "required": [name for name in properties if name not in optional],
        "additionalProperties": False,
    }


def list_of(item: Schema) -> Schema:
    """Return the schema of a list."""
    return {"type": "array", "items": item}


def ref(name: str) -> Schema:
    """Return a reference to a schema of the document."""
    return {"$ref": f"#/components/schemas/{name}"}


_REPLICATED: Final = {"storageReceipts": list_of(ref("StorageReceipt")), "relays": list_of(_TEXT)}
"""The further members of the answer to a request for replicas."""

_TABLE_PAGE: Final = {
    "entries": list_of(_object({"message": _TEXT, "records": _TEXT})),
    "erased": list_of(_object({"keyHash": _TEXT, "order": _TEXT})),
    "repeats": list_of(_object({"key": _TEXT, "order": _TEXT, "firstSender": _TEXT})),
    "cursor": _TEXT,
    "restart": _FLAG,
    "more": _FLAG,
    "incomplete": _TEXT,
    "firm": _TEXT,
}
_TABLE_VALUE: Final = _object(
    {
        "key": _TEXT,
        "payload": _TEXT,
        "attributes": {"type": "object", "additionalProperties": _TEXT},
        "id": {"type": ["string", "null"]},
        "deleted": _FLAG,
        "sender": bytes_in_hex(20),
        "timestamp": _U64,
    }
)

_HEADER: Final = {
    "version": _COUNT,
    "flags": _COUNT,
    "namespaceId": bytes_in_hex(20),
    "seq": _U64,
    "timestamp": _U64,
    "blobCommitment": bytes_in_hex(32),
    "blobLen": _COUNT,
    "policyHash": bytes_in_hex(32),
    "senderPubKey": bytes_in_hex(),
    "signature": bytes_in_hex(),
    "feeProof": bytes_in_hex(),
    "tfheSidecar": {
        "anyOf": [
            {"type": "null"},
            _object({"commitment": bytes_in_hex(32), "epoch": _U64}),
        ]
    },
}

SCHEMAS: Final[Mapping[str, Schema]] = {
    "Header": _object(_HEADER),
    "Message": _object(
        {
            "header": ref("Header"),
            "parentId": bytes_in_hex(20),
            "messageId": bytes_in_hex(32),
            "contentId": bytes_in_hex(32),
            "sender": bytes_in_hex(20),
            "epoch": _U64,
            "blob": {"type": ["string", "null"], "contentEncoding": "base64"},
            "excerpt": {"type": "string", "contentEncoding": "base64"},
            "receivedAt": _U64,
            "expiresAt": _U64,
            "finality": {"enum": ["pending", "preconfirmed", "finalized", "rejected", "reorged"]},
            "regressed": _FLAG,
            "late": _FLAG,
            "completes": _FLAG,
            "contested": _FLAG,
            "sidecarHeld": _FLAG,
        },
        "excerpt",
        "sidecarHeld",
        "regressed",
        "late",
        "completes",
        "contested",
    ),
    "Gap": _object({"first": _U64, "last": _U64}),
    "Event": {
        "type": "object",
        "description": "One of type message has the members of Message, a gap those of Gap.",
        "properties": {
            "type": {
                "enum": [
                    "subscribed",
                    "message",
                    "gap",
                    "live",
                    "beyond",
                    "refused",
                    "waiting",
                    "displaced",
                    "dropped",
                    "missed",
                    "inexact",
                    "ping",
                    "end",
                ]
            },
            "id": _TEXT,
        },
        "required": ["type"],
    },
    "Page": _object(
        {
            "messages": list_of(ref("Message")),
            "complete": _FLAG,
            "hasMore": _FLAG,
            "nextCursor": _TEXT,
            "earliestSeq": _U64,
            "lastSeq": _U64,
            "gaps": list_of(ref("Gap")),
            "unanswered": _FLAG,
            "impaired": ref("Impaired"),
            "contested": _FLAG,
            "dropped": list_of(
                _object({"namespaceId": bytes_in_hex(20), "first": _U64, "last": _U64})
            ),
        },
        "contested",
        "dropped",
        "impaired",
        "unanswered",
        "earliestSeq",
        "lastSeq",
        "gaps",
    ),
    "Displacement": _object(
        {
            "digest": bytes_in_hex(32),
            "contentId": bytes_in_hex(32),
            "namespaceId": bytes_in_hex(20),
            "seq": _U64,
            "supersededBy": bytes_in_hex(32),
            "displacedAt": _U64,
            "expiresAt": _U64,
        }
    ),
    "Displacements": _object(
        {"displaced": list_of(ref("Displacement")), "hasMore": {"type": "boolean"}}
    ),
    "Found": _object({"messages": list_of(ref("Message")), "missing": list_of(bytes_in_hex(32))}),
    "Head": _object(
        {
            "namespaceId": bytes_in_hex(20),
            "parentId": bytes_in_hex(20),
            "earliestSeq": _U64,
            "contiguousSeq": _U64,
            "latestSeq": _U64,
            "finalizedSeq": _U64,
            "latestHeaderHash": bytes_in_hex(32),
            "latestTimestamp": _U64,
            "messages": _COUNT,
            "sizeBytes": _COUNT,
            "windowStartMs": _U64,
            "watermark": {"anyOf": [{"type": "null"}, _U64]},
            "floorSeq": _U64,
            "floorTimestamp": _U64,
            "newestTimestamp": _U64,
            "erased": {"type": "array", "items": {"type": "array", "items": _U64}},
            "partlyErased": {"type": "array", "items": {"type": "array", "items": _U64}},
            "ready": _FLAG,
            "impaired": ref("Impaired"),
            "peerId": _TEXT,
        },
        "peerId",
        "erased",
        "partlyErased",
        "impaired",
        "floorTimestamp",
        "newestTimestamp",
        "ready",
    ),
    "Topic": _object(
        {
            "topic": _TEXT,
            "namespaceId": bytes_in_hex(20),
            "messages": _COUNT,
            "sizeBytes": _COUNT,
            "lanes": _COUNT,
            "lastTimestamp": _U64,
            "ttlMs": _U64,
            "quotaBytes": _COUNT,
            "usedBytes": _COUNT,
        },
        "ttlMs",
        "quotaBytes",
        "usedBytes",
    ),
    "TopicSettings": _object(
        {
            "relay": _TEXT,
            "network": _TEXT,
            "timeMs": _U64,
            "operatorKeys": list_of(_TEXT),
            "eraseKeys": list_of(_TEXT),
            "topics": list_of(ref("DescribedTopic")),
        }
    ),
    "DescribedTopic": _object(
        {
            "name": _TEXT,
            "kind": {"type": "string", "enum": ["topic", "pattern"]},
            "carriedBy": _TEXT,
            "settings": {
                "type": "object",
                "additionalProperties": _object({"value": {}, "source": _TEXT, "fileValue": {}}),
            },
            "usedBytes": _COUNT,
            "latest": list_of(_TEXT),
            "set": {"type": "object"},
            "hasUnlistedKey": _FLAG,
            "origin": {"type": "string", "enum": ["", "own", "pattern"]},
            "isShortened": _FLAG,
            "cutOffs": list_of({"type": "object"}),
            "newestMs": _U64,
            "deletedMs": _U64,
            "followedPolicy": list_of(_TEXT),
            "conflicts": list_of(ref("TopicChange")),
            "changes": list_of(ref("TopicChange")),
        }
    ),
    "TopicChange": _object(
        {
            "id": _TEXT,
            "author": _TEXT,
            "timeMs": _U64,
            "key": _TEXT,
            "values": {"type": "object"},
            "waits": _FLAG,
            "setting": _TEXT,
        },
        "setting",
    ),
    "ChangeStandings": _object(
        {
            "relays": list_of(_object({"id": _TEXT, "name": _TEXT, "state": _TEXT, "why": _TEXT})),
            "reductions": list_of(
                _object(
                    {
                        "topic": _TEXT,
                        "how": _TEXT,
                        "messages": _COUNT,
                        "atOnce": _COUNT,
                        "isExact": _FLAG,
                        "mayBeMore": _FLAG,
                    }
                )
            ),
            "cutOffs": list_of({"type": ["array", "null"], "items": {"type": "object"}}),
            "twins": list_of(_TEXT),
        },
        "relays",
        "reductions",
        "cutOffs",
        "twins",
    ),
    "Directory": _object({"topics": list_of(ref("Topic")), "nextCursor": _TEXT, "unnamed": _COUNT}),
    "Resolution": _object(
        {
            "state": {"type": "string", "enum": list(PERIOD_STATES)},
            "resolvedMs": {**_U64, "type": ["integer", "null"]},
            "holders": list_of(_object({"source": _TEXT, "resolvedMs": _U64})),
            "losses": list_of(ref("PossibleLoss")),
            "expired": _FLAG,
            "knownSinceMs": _U64,
            "reason": _TEXT,
            "sinceMs": _U64,
            "untilMs": _U64,
            "relay": _TEXT,
            "firm": _TEXT,
            "cluster": list_of(_TEXT),
            "topics": list_of(_TEXT),
            "addedMs": {"type": "object", "additionalProperties": _U64},
            "members": list_of(
                _object({"name": _TEXT, "topics": list_of(_TEXT), "excluded": list_of(_TEXT)})
            ),
        }
    ),
    "TokenOutcome": _object(
        {
            "relay": _TEXT,
            "tokens": list_of(_ANY_OBJECT),
            "revoked": _ANY_OBJECT,
            "kinds": list_of(_TEXT),
            "unconfirmed": list_of(_TEXT),
        },
        "tokens",
        "revoked",
        "kinds",
        "unconfirmed",
    ),
    "ErasureStanding": _object(
        dict.fromkeys(("keys", "refused", "unsureOfKeys", "notAsked"), list_of(_TEXT))
        | dict.fromkeys(("relays", "addresses", "members"), _ANY_OBJECT)
        | dict.fromkeys(("orders", "timeMs"), _COUNT)
        | {"network": _TEXT, "file": list_of(_COUNT), "behindMs": {"type": "integer"}}
    ),
    "ErasureFindings": _object(
        dict.fromkeys(("messages", "deadLetters", "retries", "packedRecords", "records"), _COUNT)
        | dict.fromkeys(("staying", "ahead", "unlisted"), _COUNT)
        | dict.fromkeys(("orders", "samples", "namedPacks", "inseparable"), list_of(_TEXT))
        | dict.fromkeys(("unmatched", "unknown", "lookalikes", "originals"), list_of(_TEXT))
        | {"rows": list_of({"type": "array"})}
    ),
    "ErasureOrders": _object({"orders": list_of(_TEXT)}),
    "SealPart": _object(
        {
            "note": _TEXT,
            "signers": {"type": "object", "additionalProperties": _TEXT},
            "erased": list_of(
                _object(
                    {
                        "namespaceId": bytes_in_hex(20),
                        "first": _U64,
                        "last": _U64,
                        "oldestMs": _U64,
                        "newestMs": _U64,
                    }
                )
            ),
            "lacksErased": _FLAG,
        }
    ),
    "TablePage": _object(_TABLE_PAGE),
    "TableKey": _object({**_TABLE_PAGE, "value": {"oneOf": [_TABLE_VALUE, {"type": "null"}]}}),
    "PossibleLoss": _object(
        {"source": _TEXT, "topic": _TEXT, "sinceMs": _U64, "untilMs": _U64, "reason": _TEXT}
    ),
    "Changes": _object(
        {
            "lanes": list_of(
                _object(
                    {"namespaceId": bytes_in_hex(20), "latestSeq": _U64, "latestTimestamp": _U64}
                )
            ),
            "nextCursor": _TEXT,
            "complete": _FLAG,
        }
    ),
    "Heads": _object(
        {
            "heads": list_of(ref("Head")),
            "nextCursor": _TEXT,
            "ready": _FLAG,
            "impaired": ref("Impaired"),
        },
        "ready",
        "impaired",
    ),
    "Impaired": {
        "type": "object",
        "additionalProperties": _object({"trouble": _TEXT, "reason": _TEXT, "refused": _FLAG}),
    },
    "Gaps": _object({"gaps": list_of(ref("Gap")), "contiguousSeq": _U64, "latestSeq": _U64}),
    "HeaderIn": {
        "type": "object",
        "description": "As Header; integers may also be decimal strings.",
        "required": [name for name in _HEADER if name != "tfheSidecar"],
    },
    "Receipt": _object(
        {
            "verdict": {"enum": ["accept", "ignore", "reject"]},
            "code": _COUNT,
            "codeName": _TEXT,
            "reason": _TEXT,
            "stored": _FLAG,
            "peersSent": _COUNT,
            "messageId": {"anyOf": [{"type": "null"}, bytes_in_hex(32)]},
            "expectedSeq": _U64,
            "digest": {"anyOf": [{"type": "null"}, bytes_in_hex(32)]},
            "seenBack": _COUNT,
            "fate": {"enum": [*(each.value for each in Fate), None]},
            "supersededBy": {"anyOf": [{"type": "null"}, bytes_in_hex(32)]},
            "retryAfterMs": _COUNT,
            "budget": _object(
                {
                    "unit": {"enum": ["bytes", "lanes"]},
                    "limit": _U64,
                    "excess": _U64,
                    "freesInMs": {"anyOf": [{"type": "null"}, _U64]},
                }
            ),
        },
        "budget",
    ),
    "Quota": _object(
        {
            "account": bytes_in_hex(32),
            "charged": _FLAG,
            "messagesLimit": _U64,
            "bytesLimit": _U64,
            "messagesUsed": _U64,
            "bytesUsed": _U64,
            "expiresMs": _U64,
        }
    ),
    "StorageReceipt": _object(
        {"relay": _TEXT, "messages": list_of(_COUNT), "signature": bytes_in_hex(64)}
    ),
    "Receipts": _object(
        {"receipts": list_of(ref("Receipt")), "impaired": ref("Impaired"), **_REPLICATED},
        "impaired",
        *_REPLICATED,
    ),
    "Problem": {
        "type": "object",
        "properties": {
            "type": _TEXT,
            "title": _TEXT,
            "status": _COUNT,
            "detail": _TEXT,
            "code": _TEXT,
            "where": _TEXT,
            "hint": _TEXT,
            "exceeded": _TEXT,
            "retryAfterMs": _COUNT,
            "receipts": list_of(ref("Receipt")),
            "impaired": ref("Impaired"),
            **_REPLICATED,
        },
        "required": ["type", "title", "status", "detail", "code", "where", "hint"],
    },
    "Peer": {
        "type": "object",
        "properties": {"peerId": _TEXT},
        "required": ["peerId"],
        "additionalProperties": True,
    },
    "Peers": _object(
        {
            "peers": list_of(ref("Peer")),
            "mesh": {"type": "object"},
            "clashes": list_of(
                _object(
                    {
                        "kind": _TEXT,
                        "peer": _TEXT,
                        "addresses": list_of(_TEXT),
                        "text": _TEXT,
                        "remedy": _TEXT,
                    }
                )
            ),
            "clock": _object(
                {
                    "known": {"type": "boolean"},
                    "offsetMs": {"type": "integer"},
                    "spreadMs": _U64,
                    "peers": _U64,
                }
            ),
        }
    ),
    "Policy": _object(
        {
            "namespaceId": bytes_in_hex(20),
            "contentTopic": _TEXT,
            "policyHashes": list_of(bytes_in_hex(32)),
            "policies": list_of({"type": "object"}),
            "versions": list_of(
                _object(
                    {
                        "version": _COUNT,
                        "policyHash": bytes_in_hex(32),
                        "activationMs": _U64,
                        "origin": {"type": "string", "enum": ["configured", "received"]},
                    }
                )
            ),
            "rivals": list_of(
                _object(
                    {
                        "version": _COUNT,
                        "policyHash": bytes_in_hex(32),
                        "activationMs": _U64,
                        "document": _TEXT,
                    }
                )
            ),
            "closures": list_of(_object({"policyHash": bytes_in_hex(32), "messages": _COUNT})),
            "packs": {"type": "boolean"},
            "packsWithinBurst": {"type": "boolean"},
            "packObstacle": _TEXT,
            "packFormat": {"type": "integer"},
            "compress": {"type": "boolean"},
            "retirements": list_of(_object({"address": bytes_in_hex(20), "messages": _COUNT})),
            "firstDocument": _TEXT,
        },
        "firstDocument",
    ),
    "PolicyDocuments": _object(
        {"documents": list_of(_TEXT), "nextCursor": _TEXT, "hasMore": {"type": "boolean"}}
    ),
    "Policies": _object(
        {"policies": list_of(ref("Policy")), "patterns": list_of({"type": "string"})}
    ),
    "Namespace": _object(
        {"namespaceId": bytes_in_hex(20), "contentTopic": _TEXT, "shared": _FLAG}, "shared"
    ),
    "Status": {"type": "object"},
    "Limits": {
        "type": "object",
        "properties": {"impaired": ref("Impaired")},
        "additionalProperties": {"type": ["integer", "boolean", "string", "array"]},
    },
    "Token": _object(
        {
            "id": _TEXT,
            "name": _TEXT,
            "scopes": list_of({"enum": ["read", "publish", "admin"]}),
            "createdMs": _U64,
            "expiresMs": _U64,
            "requestsPerS": _U64,
            "publishBytesPerS": _U64,
            "topics": list_of(_TEXT),
            "topicPrefixes": list_of(_TEXT),
            "readTopics": list_of(_TEXT),
            "readTopicPrefixes": list_of(_TEXT),
            "token": _TEXT,
        },
        "token",
    ),
    "Bans": _object(
        {"bans": list_of(_object({"peerId": _TEXT, "untilMs": _U64, "reason": _TEXT}))}
    ),
    "Groups": _object({"groups": list_of(ref("Group"))}),
    "Group": _object(
        {
            "topic": _TEXT,
            "group": _TEXT,
            "members": _COUNT,
            "createdAt": _U64,
            "envelopes": _FLAG,
            "lag": _COUNT,
            "due": _COUNT,
            "delayed": _COUNT,
            "running": _COUNT,
            "unacknowledged": _COUNT,
            "redelivered": _COUNT,
            "deadLettered": _COUNT,
            "expired": _COUNT,
            "ordered": {"enum": [False, True, "key"]},
            "ackWaitMs": _COUNT,
            "maxAttempts": _COUNT,
            "idsPerSender": _FLAG,
            "duplicates": _COUNT,
            "deadLetters": _TEXT,
            "peerMembers": _COUNT,
            "coordinator": {"type": ["string", "null"]},
            "blocked": _COUNT,
            "blockedBy": list_of(ref("BlockedMessage")),
            "parkedKeys": _COUNT,
            "parked": list_of(ref("ParkedKey")),
            "oldest": {"oneOf": [ref("UnfinishedJob"), {"type": "null"}]},
            "overdue": {"oneOf": [ref("UnfinishedJob"), {"type": "null"}]},
            "owner": _TEXT,
        },
        "owner",
    ),
    "ParkedKey": _object(
        {
            "key": {"type": ["string", "null"]},
            "letterId": bytes_in_hex(32),
            "letterCursor": _TEXT,
            "parkedAt": _U64,
            "jobs": _COUNT,
            "hasUnreadJobs": _FLAG,
        }
    ),
    "Retries": _object(
        {
            "retried": list_of(ref("RetriedLetters")),
            "retrying": list_of(bytes_in_hex(32)),
            "parked": list_of(ref("ParkingLetter")),
        }
    ),
    "RetryReceipt": _object(
        {
            "refused": list_of(_object({"letterId": bytes_in_hex(32), "reason": _TEXT})),
            "relays": _COUNT,
            "relaysNeeded": _COUNT,
            "obstacle": _TEXT,
        }
    ),
    "ParkingLetter": _object(
        {
            "topic": _TEXT,
            "group": _TEXT,
            "letterId": bytes_in_hex(32),
            "keyHash": bytes_in_hex(16),
            "lostSince": _FLAG,
        }
    ),
    "RetriedLetters": _object(
        {"namespaceId": bytes_in_hex(20), "first": _U64, "last": _U64, "newestMs": _U64}
    ),
    "UnfinishedJob": _object(
        {
            "namespaceId": bytes_in_hex(20),
            "seq": _U64,
            "index": {"type": ["integer", "null"], "minimum": 0},
            "contentId": bytes_in_hex(32),
            "cursor": _TEXT,
            "ageMs": _COUNT,
            "attempts": _COUNT,
            "holder": {"type": ["string", "null"]},
            "heldMs": _COUNT,
            "isParked": _FLAG,
        }
    ),
    "BlockedMessage": _object(
        {
            "namespaceId": bytes_in_hex(20),
            "seq": _U64,
            "contentId": bytes_in_hex(32),
            "reason": {"enum": ["payload", "dead_letter"]},
            "detail": _TEXT,
            "key": {"type": ["string", "null"]},
        }
    ),
    "Block": _object(
        {
            "type": {"const": "block"},
            "state": {"enum": list(STATES)},
            "height": _U64,
            "hash": bytes_in_hex(32),
            "proposer": _TEXT,
            "network": _TEXT,
            "timestamp": _U64,
            "signature": bytes_in_hex(64),
        }
    ),
    "AnnouncedBlock": _object({"block": ref("Block"), "peersSent": _COUNT}),
    "FollowedNamespaces": _object(
        {
            "carry": {"enum": ["listed", "open"]},
            "followedMax": _U64,
            "inCluster": _FLAG,
            "namespaces": list_of(ref("FollowedNamespace")),
        }
    ),
    "FollowedNamespace": _object(
        {
            "namespaceId": bytes_in_hex(20),
            "contentTopic": _TEXT,
            "origin": {"enum": ["file", "cluster", "call", "demand"]},
            "documents": _U64,
        }
    ),
    "Tokens": _object({"tokens": list_of(ref("Token"))}),
}
"""Maps the names that routes refer to, to their schemas."""
