"""`Change`: some settings of one topic, pattern or token, signed by an operator. Pure.

A change names the earlier ones whose values it replaces. That alone orders them: its time and its
author are only shown. So the changes of a cluster form a set that only grows, and relays that have
the same set agree, whatever their clocks say and in whatever order they got it.

Source: docs/development/peer-formats.md.
"""

import json
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import cached_property
from hashlib import sha3_256
from itertools import batched
from typing import Any, Final, NamedTuple

from luxrelay.base.parsing.text import is_text, parse_json
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.keys import SigningKey, VerifyKey
from luxrelay.bus.topics.patterns import is_name, looks_like_pattern
from luxrelay.errors import KeyFormatError

OPERATOR_KEY_FILE: Final = "operator.key"
"""Where `luxrelay cluster init` puts the key that signs changes."""
LINE_BYTES_MAX: Final = 512 * 1024
REQUEST_CHANGES_MAX: Final = 64
AUTHOR_CHARS_MAX: Final = 128
CARRIED: Final = "carried"
"""The setting that every change of a topic or a pattern has; false deletes it."""
DELETED: Final = "deleted_ms"
"""When it was last deleted, by a relay's clock. Later changes repeat the value that is in force, so
that a relay which has missed the deletion still drops what is older."""
CUT_OFFS: Final = "cut_offs"
"""A list of `luxrelay.bus.changes.cut_offs.SignedCutOff`; later changes repeat it too."""
ORIGIN: Final = "origin"
"""`Origin`. With it, the subject inherits every value that it lacks; 0.9.0 did not write it."""
SHORTENED: Final = "shortened"
"""True beside a ``ttl_ms`` that deletes messages, so that a longer one must not revive them."""
ADDED: Final = (CUT_OFFS, ORIGIN, SHORTENED)
"""Relays of 0.9.0 refuse a change with a value that they do not know, and would then miss all else
that it sets. They ignore unknown ids in ``replaces``, so these values travel at the end of that."""
POLICY: Final = "policy"
"""The setting with the first documents of a topic's signed policy, in hex."""
RECORD: Final = "record"
"""The one setting of a token."""
TOPIC_SETTINGS: Final = (
    "ttl_ms",
    "quota_bytes",
    "when_full",
    "queue_groups",
    "keep_latest",
    "packs",
    "compress",
)
"""The keys of a ``[[namespace]]`` table that a change may set, or unset with null."""
TIME_MAX_MS: Final = 2**47
_TAG: Final = b"luxrelay/change/1"
_MORE_VALUES: Final = b"luxrelay/change/values".ljust(HASH_BYTES)
"""In ``replaces``, the rest after this entry is JSON, padded with spaces."""


class Origin(StrEnum):
    """Why the relays carry a topic that has changes."""

    OWN = "own"
    PATTERN = "pattern"
    """It was never created, and only has some values of its own. It is deleted with its pattern."""


class SubjectKind(StrEnum):
    """What a change is about."""

    TOPIC = "topic"
    PATTERN = "pattern"
    TOKEN = "token"  # noqa: S105  no secret


class ChangeSubject(NamedTuple):
    """A topic by its name, a pattern by its text, or a token by its id."""

    kind: SubjectKind
    name: str

    @classmethod
    def of_topics(cls, text: str) -> ChangeSubject:
        """Return a pattern if the text has a wildcard, and otherwise a topic."""
        return cls(SubjectKind.PATTERN if looks_like_pattern(text) else SubjectKind.TOPIC, text)


REQUEST_SUBJECT: Final = ChangeSubject(SubjectKind.TOKEN, "request")
"""That of a request to list or revoke tokens, which is signed like a change and is not kept."""


@dataclass(frozen=True, kw_only=True)
class Change:
    """One line of a cluster's log."""

    subject: ChangeSubject
    values: Mapping[str, Any]
    replaces: tuple[bytes, ...] = ()
    """The digests of earlier changes; of their settings, it replaces those that it has too."""
    author: str = ""
    time_ms: int = 0
    network: str = ""
    key: bytes = b""
    signature: bytes = b""

    @cached_property
    def digest(self) -> bytes:
        """What is signed; it identifies the change."""
        return sha3_256(_TAG + _canonical(self._signed_fields())).digest()

    def _signed_fields(self) -> dict[str, Any]:
        values, replaces = _packed(self.values, self.replaces)
        return {
            "kind": self.subject.kind,
            "name": self.subject.name,
            "values": values,
            "replaces": [each.hex() for each in replaces],
            "author": self.author,
            "timeMs": self.time_ms,
            "network": self.network,
            "key": self.key.hex(),
        }

    def signed(self, key: SigningKey) -> Change:
        """Return it with a key and that key's signature."""
        unsigned = replace(self, key=key.public_field)
        return replace(unsigned, signature=key.sign(unsigned.digest))

    def is_genuine(self) -> bool:
        """Return whether the key that it names has signed it."""
        with suppress(KeyFormatError):
            return VerifyKey(self.key).verify(self.digest, self.signature)
        return False

    @cached_property
    def line(self) -> str:
        """It as JSON in ASCII, without a line feed."""
        return _canonical(self._signed_fields() | {"signature": self.signature.hex()}).decode()

    @classmethod
    def parse(cls, line: str) -> Change:
        """Read a line, without checking its signature or its values; raises `ValueError`."""
        match parse_json(line.encode()) if len(line) <= LINE_BYTES_MAX else None:
            case {
                "kind": str(kind),
                "name": str(name),
                "values": dict(values),
                "replaces": list(replaces),
                "author": str(author),
                "timeMs": int(time_ms),
                "network": str(network),
                "key": str(key),
                "signature": str(signature),
            } if is_name(name) and _is_author(author) and 0 <= time_ms < TIME_MAX_MS:
                ids = tuple(from_hex(str(each), HASH_BYTES) for each in replaces)
                added, ids = _unpacked(ids)
                change = cls(
                    subject=ChangeSubject(SubjectKind(kind), name),
                    values=values | added,
                    replaces=ids,
                    author=author,
                    time_ms=time_ms,
                    network=network,
                    key=from_hex(key),
                    signature=from_hex(signature),
                )
                if len(change.line) <= LINE_BYTES_MAX:
                    return change
        raise ValueError("it is no change of a cluster")


def _packed(
    values: Mapping[str, Any], ids: tuple[bytes, ...]
) -> tuple[Mapping[str, Any], tuple[bytes, ...]]:
    """Move the `ADDED` values behind the ids."""
    if not (added := {name: values[name] for name in ADDED if name in values}):
        return values, ids
    pieces = (
        bytes(x).ljust(HASH_BYTES) for x in batched(_canonical(added), HASH_BYTES, strict=False)
    )
    others = {name: value for name, value in values.items() if name not in added}
    return others, (*ids, _MORE_VALUES, *pieces)


def _unpacked(ids: tuple[bytes, ...]) -> tuple[dict[str, Any], tuple[bytes, ...]]:
    """Undo `_packed`; raises `ValueError`."""
    if _MORE_VALUES not in ids:
        return {}, ids
    at = ids.index(_MORE_VALUES)
    added = parse_json(b"".join(ids[at + 1 :]))
    if not isinstance(added, dict):
        raise ValueError("its further values are no object")  # noqa: TRY004  as any bad line
    return added, ids[:at]


def _is_author(text: str) -> bool:
    return is_text(text) and len(text) <= AUTHOR_CHARS_MAX


def _canonical(fields: Mapping[str, Any]) -> bytes:
    return json.dumps(fields, sort_keys=True, separators=(",", ":")).encode()


def by_subject(changes: Iterable[Change]) -> dict[ChangeSubject, list[Change]]:
    """Return the changes of each subject, in their order."""
    grouped: dict[ChangeSubject, list[Change]] = {}
    for each in changes:
        grouped.setdefault(each.subject, []).append(each)
    return grouped


def latest(changes: Collection[Change]) -> dict[str, list[Change]]:
    """Return for each setting of one subject the changes that nothing replaces, by digest."""
    replaced = {(name, x) for each in changes for name in each.values for x in each.replaces}
    found: dict[str, list[Change]] = {}
    for each in sorted(changes, key=lambda each: each.digest):
        for name in each.values:
            if (name, each.digest) not in replaced:
                found.setdefault(name, []).append(each)
    return found
