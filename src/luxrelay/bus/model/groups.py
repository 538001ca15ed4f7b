"""What the member of a consumer group asks of a relay."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Final, Literal, NamedTuple

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.records.pack import record_id

GROUP_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
GROUP_NAME_RULE: Final = "1 to 64 of A-Z a-z 0-9 . _ -, the first a letter or digit"
DEAD_LETTERS: Final = "/dead-letters"
"""Follows a topic in the name of its default dead-letter topic."""
MEMBER_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,64}")
REQUEST_LINE: Final = re.compile(rb"REQ1 ([0-9a-f]{32}) ([0-9]{1,16})\n")
"""Begins the payload of a request: its id, and its deadline in Unix milliseconds."""
WINDOW_MAX: Final = 256
"""Most messages that one member works on."""
WIDE_WINDOW_MAX: Final = 512
"""The largest window, with the jobs fetched ahead, unless the relay offers leases."""
LEASE_WINDOW_MAX: Final = 2048
"""The largest window if it does. A group's default limit has room for two."""
REPORTED_MAX: Final = 4096
"""Most messages in each list of one `MemberReport`, and records in its ``ack_records``."""
LEASE_S: Final = 10.0
"""How long a member without a connection keeps its jobs. It covers an outage of some seconds or a
move to another relay, and it delays the jobs of a worker that was killed."""
ACK_WAIT_MS_MIN: Final = 100
WAIT_MS_MAX: Final = 86_400_000
"""Longest acknowledgement timeout, and longest delay before a retry."""
ATTEMPTS_MAX: Final = 1000
ERROR_CHARS_MAX: Final = 200
"""Longest text that says why a message has failed."""
RESET_MS_MIN: Final = 10**11
"""A lower time is probably in seconds, and would run all jobs again."""
KEY_HASH_BYTES: Final = 16

type Ordered = bool | Literal["key"]
"""A group's order as users give it: none, by sender or by key."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinRequest:
    """Which group to join. A setting that is None stays as the group has it."""

    topic: str
    group: str
    latest: bool = False
    """If the group is new, it leaves out the messages that are stored already."""
    start_ms: int = 0
    """With ``latest``, it leaves out only those that are dated before this time."""
    member_since_ms: int = 0
    """When the group that this member first joined was created; 0 for a new member."""
    ordered: bool | None = None
    by_key: bool = False
    """Counts only if ``ordered`` is False."""
    ack_wait_ms: int | None = None
    max_attempts: int | None = None
    dead_letters: str | None = None
    member: str = ""
    """A name that the member gives on each of its connections; empty for none."""
    holding: Sequence[ContentId] = ()
    """The messages of its earlier connections that it is still working on."""
    job_timers: bool = False
    """Each message has its own timeout, since the member works on several at once."""
    ids_per_sender: bool | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberReport:
    """What a member has done with messages, and how many it wants."""

    ack: Sequence[ContentId] = ()
    """Handled. They may have been delivered on an earlier connection."""
    nak: Mapping[ContentId, int] = field(default_factory=dict)
    """Failed, each with the milliseconds before its next attempt."""
    release: Mapping[ContentId, int] = field(default_factory=dict)
    """Returned without an attempt, each with such a delay."""
    window: int | None = None
    """How many unacknowledged messages the member may have from now on; None for no change."""
    progress: Sequence[ContentId] = ()
    """Still being worked on; their timeouts start again."""
    reject: Sequence[ContentId] = ()
    """Failed for good, so they are dead letters without a further attempt."""
    errors: Mapping[ContentId, str] = field(default_factory=dict)
    """Why messages in ``nak`` or ``reject`` have failed."""
    gaps: int | None = None
    """How many `Gap` and `Missed` it has got on this connection; None if it does not count."""
    records: bool = False
    """From now on, this connection takes the records of a pack as jobs of their own."""
    ack_records: Mapping[ContentId, int] = field(default_factory=dict)
    """Acknowledges records: it maps a pack to a number whose bit ``i`` stands for record ``i``."""
    release_records: Mapping[ContentId, int] = field(default_factory=dict)
    """Records that are returned without an attempt or a delay, in the form of ``ack_records``."""
    chained: int | None = None
    """How many records of one delivery may wait behind another of their key; None for no change.
    The member runs those of a key in order, and releases the rest when one does not succeed."""


def id_of_job(content_id: ContentId, record: int | None) -> ContentId:
    """Return the id of a record of a message, or for None the message's own."""
    return content_id if record is None else ContentId(record_id(content_id, record))


def key_hash(key: str, sender: bytes = b"") -> bytes:
    """Return how a group knows a key; with a sender's address if it keeps senders apart."""
    return hashes_of([key], sender)[0]


def hashes_of(texts: Iterable[str], sender: bytes = b"") -> list[bytes]:
    """Return `key_hash` for each of some keys or names of ids."""
    empty, found = blake2b(digest_size=KEY_HASH_BYTES, key=sender), []
    for text in texts:
        digest = empty.copy()  # cheaper than a new one
        digest.update(text.encode())
        found.append(digest.digest())
    return found


def member_name(process: str, unique: str) -> str:
    """Return a name that fits `MEMBER_NAME`; of a long one the end is kept, where hosts differ."""
    return re.sub(r"[^A-Za-z0-9._-]", "-", f"{process}.{unique}")[-64:]


class Blocked(NamedTuple):
    """A group can neither deliver nor finish a message; in an ordered group its sender waits."""

    namespace_id: NamespaceId
    seq: int
    content_id: ContentId
    reason: str
    """``payload`` if the relay lacks it, ``dead_letter`` if none can be stored."""
    detail: str
    """A sentence that says why the job is blocked."""
