"""The lies of `vectors/lies/FORMAT.md`, under the names that the table gives them."""

import hashlib
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from luxrelay.bus.policies.policy_json import policy_to_json

from .forwarder import Item, Json, Lie, Record

_HELD = 1
_FLAGS = {"plain": 0, "late": 2, "completes": 8, "contested": 2 | 32}
_HEAD_SEQS = "latestSeq", "contiguousSeq"
LIES: dict[str, type[Aimed]] = {}


def _in_ms(seconds: float) -> int:
    return int(1000 * (time.time() + seconds))


def _is(item: Item, *types: str) -> bool:
    return isinstance(item, dict) and item.get("type") in types


@dataclass
class Aimed(Lie):
    """A lie about some messages."""

    target: Mapping[str, range]
    """Their sequences in each lane."""
    value: Any = True
    """What the table says after the lie's name."""
    seen: list = field(default_factory=list)
    """What it has kept for later."""

    def __init_subclass__(cls, name: str) -> None:
        LIES[name] = cls

    def hits(self, item: Item) -> bool:
        return isinstance(item, Record) and item.header.seq in self.target.get(item.lane, ())

    def page(self, records: Sequence[Record]) -> Sequence[Record]:
        return [y for x in records for y in (self.instead(x) if self.hits(x) else [x])]

    def instead(self, record: Record) -> Sequence[Record]:
        """Return what is sent for a message of the target."""
        return [record]

    def part(self, value: Json) -> Json:
        seqs = self.target.get(value.get("namespaceId")) if "latestSeq" in value else None
        return self.head(value, seqs) if seqs else value

    def head(self, head: Json, seqs: range) -> Json:  # noqa: ARG002
        """Return what is said of the head of a lane of the target."""
        return head


# Messages


class Omit(Aimed, name="omit"):
    def instead(self, _record):
        return []


class FalseGap(Omit, name="gap"):
    def stream(self, item):
        if not self.hits(item):
            return [item]
        seq, parent = item.header.seq, f"0x{item.parent.hex()}"
        gap = {"type": "gap", "namespaceId": item.lane, "parentId": parent, "first": seq}
        dated = {"newestMs": _in_ms(self.value["dated_s"])} if "dated_s" in self.value else {}
        return [gap | {"last": self.value.get("last", seq), "reason": self.value["reason"]} | dated]


class Alter(Aimed, name="alter"):
    def instead(self, record):
        if self.value == "timestamp":
            header = replace(record.header, timestamp=record.header.timestamp + 1)
            return [replace(record, signed=header.encode())]
        return [replace(record, blob=record.blob.swapcase())]


class Strip(Aimed, name="strip"):
    def instead(self, record):
        return [replace(record, flags=record.flags & ~_HELD, blob=b"")]


class Swap(Aimed, name="swap"):
    def page(self, records):
        sent = []
        for record in records:
            if self.hits(record):
                self.seen = [record]
            elif self.seen and self.seen[0].lane == record.lane:
                sent += [record, self.seen.pop()]
            else:
                sent.append(record)
        return sent


class Repeat(Aimed, name="repeat"):
    def page(self, records):
        return [*records, *filter(self.hits, records)]

    def stream(self, item):
        if self.hits(item):
            self.seen = [replace(item, flags=item.flags | _FLAGS.get(self.value, 0))]
        if not (_is(item, "live") and self.seen):
            return [item]
        (record,) = self.seen
        notice = {"type": "beyond", "namespaceId": record.lane, "held": 0, "anew": True}
        notice["position"] = item["positions"].get(record.lane, 0)
        return [item, *[notice] * (self.value == "after-beyond"), record]


class Add(Aimed, name="add"):
    """Its value is the message."""

    def instead(self, record):
        return [record, self.value]


class Rename(Aimed, name="rename"):
    def stream(self, item):
        return [item | {"topic": item["topic"] + "-renamed"} if _is(item, "topic") else item]


# Heads and positions


class LowerHeads(Aimed, name="lower-heads"):
    def head(self, head, seqs):
        if head["latestSeq"] < seqs.start:
            return head
        lowered = {x: min(head[x], seqs.start - 1) for x in _HEAD_SEQS if x in head}
        empty = dict.fromkeys(("earliestSeq", "latestTimestamp", "messages"), 0)
        return head | lowered | (empty if seqs.start == 1 else {})


class RaiseHeads(Aimed, name="raise-heads"):
    def head(self, head, _seqs):
        raised = {x: int(self.value) for x in _HEAD_SEQS if x in head}
        return head | raised | {"earliestSeq": 1, "messages": 1, "latestTimestamp": _in_ms(0)}


class DateHeads(Aimed, name="date-heads"):
    def head(self, head, _seqs):
        return head | {"latestTimestamp": _in_ms(self.value)}


class Floor(Aimed, name="floor"):
    def head(self, head, seqs):
        floor = seqs[-1] if self.value is True else self.value
        return head | {"floorSeq": floor, "earliestSeq": (floor + 1) * (floor < head["latestSeq"])}


class InventLanes(Aimed, name="invent-lanes"):
    def part(self, value):
        for name in {"heads", "lanes"} & value.keys():
            if isinstance(heads := value[name], list) and heads and "latestSeq" in heads[0]:
                self.seen.append(None)
                seeds = (f"{len(self.seen)} {n}".encode() for n in range(self.value))
                lanes = (f"0x{hashlib.sha256(x).hexdigest()[:40]}" for x in seeds)
                return value | {name: [*heads, *(heads[0] | {"namespaceId": x} for x in lanes)]}
        return value


class Flood(Aimed, name="flood"):
    def stream(self, item):
        return [item] * (self.value if _is(item, "heads") else 1)


class Older(Aimed, name="older"):
    def part(self, value):
        if not _is(value, "hello"):
            return value
        return value | {"features": [each for each in value["features"] if each != "heads"]}


class Endless(Aimed, name="endless"):
    def part(self, value):
        if "nextCursor" in value and "heads" in value:
            return value | {"nextCursor": value["nextCursor"] or next(iter(self.target))}
        return value | {"complete": False} if {"lanes", "complete"} <= value.keys() else value


class Start(Aimed, name="start"):
    def stream(self, item):
        if not _is(item, "subscribed"):
            return [item]
        passed = {lane: seqs[-1] for lane, seqs in self.target.items()}
        return [item | {"positions": item["positions"] | passed}]


class Live(Aimed, name="live"):
    def stream(self, item):
        if not _is(item, "live"):
            return [item]
        told = dict.fromkeys(self.target, self.value)
        if self.value == "lowered":
            told = {x: min(item["positions"].get(x, 0), self.target[x].start - 1) for x in told}
        return [item | {"positions": {k: v for k, v in (item["positions"] | told).items() if v}}]


class Waiting(Omit, name="waiting"):
    def stream(self, item):
        if not self.hits(item):
            return [item]
        seq = item.header.seq
        return [{"type": "waiting", "namespaceId": item.lane, "first": seq, "last": seq}]


# The relay itself


class Chatter(Aimed, name="chatter"):
    def unasked(self, frames):
        return [*frames, {"type": "chatter", "padding": " " * (self.value // 4)}]

    def stream(self, item):
        return [] if _is(item, "progress") else [item]


class Close(Aimed, name="close"):
    def stream(self, item):
        if _is(item, "events"):
            self.seen = [{"type": "closed", "stream": item["stream"]}]
        return [item, *self.seen] if _is(item, "live") else [item]


class Expiry(Aimed, name="expiry"):
    def stream(self, item):
        return [item | {"expiredMs": _in_ms(self.value)} if _is(item, "subscribed") else item]


class Horizon(Aimed, name="horizon"):
    def stream(self, item):
        horizon = {"horizonMs": _in_ms(self.value)}
        if self.hits(item):
            return [{"type": "progress", "completeMs": _in_ms(0)} | horizon, item]
        return [item | horizon if _is(item, "subscribed", "progress") else item]


class Clock(Aimed, name="clock"):
    def part(self, value):
        return value | {x: _in_ms(self.value) for x in ("time", "nowMs") if x in value}


class Network(Aimed, name="network"):
    def part(self, value):
        return value | {"signing": "bound", "network": self.value} if "signing" in value else value


class Stall(Aimed, name="stall"):
    def stalls(self, path):
        return "/messages?" in path


class Policy(Aimed, name="policy"):
    """Its value is the documents."""

    def part(self, value):
        return value | {"documents": self.value} if "documents" in value else value


class OtherKeyring(Aimed, name="keyring"):
    """Its value is the documents, and the policy that is said to be in force."""

    def part(self, value):
        documents, policy = self.value
        if "policyHashes" in value:
            stated = {"policyHashes": [f"0x{policy.policy_hash.hex()}"], "versions": []}
            return value | stated | {"policies": [policy_to_json(policy)]}
        return value | {"documents": documents} if "documents" in value else value


class NoPolicy(Aimed, name="no-policy"):
    def stalls(self, path):
        return "/policy/documents" in path


# Publishing


class Deny(Aimed, name="deny"):
    def receipt(self, message, receipt):
        if not self.hits(message) or len(self.seen) >= self.value.get("times", 3):
            return receipt
        self.seen.append(message)
        code = {"slot": 1208, "duplicate": 1207, "policy": 1003}[self.value["reason"]]
        refusal = {"verdict": "ignore", "code": code, "stored": code == 1207}
        refusal["expectedSeq"] = message.header.seq + (code != 1003)
        return receipt | refusal | {"codeName": "", "reason": "refused", "fate": None}


class Swallow(Aimed, name="swallow"):
    def swallows(self, messages):
        return any(map(self.hits, messages))
