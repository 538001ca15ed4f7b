"""The actions that `CatchUp` returns to its driver, and the kinds of failed request.

Source: LP-6421 §2.3; decisions P24, P25, J6.
"""

from dataclasses import dataclass
from enum import IntEnum

from luxrelay.bus.header import NamespaceId


class Fault(IntEnum):
    """Why a request failed."""

    UNREACHABLE = 0
    """The relay timed out or is busy; it may be asked again."""
    UNUSABLE = 1
    """The answer violates the protocol; that relay is not asked for the same range again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AskHeads:
    """List the heads of ``parent`` and its lanes, or of every namespace, at ``peer``."""

    request: int
    """The request's id, which the answer must repeat."""
    peer: str
    """The peer to ask."""
    parent: NamespaceId | None
    """None for every namespace."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AskPage:
    """Fetch one page at ``peer`` and hand its messages to the sink."""

    request: int
    """The request's id, which the answer must repeat."""
    peer: str
    """The peer to ask."""
    namespace_id: NamespaceId
    parent: NamespaceId
    """The parent this peer reports; the sink checks that the namespace is a lane of it."""
    from_seq: int
    """Exclusive."""
    to_seq: int
    """Inclusive."""
    cursor: bytes
    """The cursor of the previous page; empty at the start of a range."""
    max_messages: int
    """Messages at most."""
    max_bytes: int
    """Bytes at most."""
    call: int = 0
    """Pages with the same number are sent in one call and share its limits."""
    max_frame_bytes: int = 0
    """The size limit of a frame of several messages, so that a slow link shows progress; 0 leaves
    it to the relay."""
    max_blob_bytes: int = 0
    """Larger blobs are omitted and then fetched by byte ranges; 0 for no limit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SkipTo:
    """Tell the sink that no peer that answered has the missing sequences up to ``seq``."""

    namespace_id: NamespaceId
    parent: NamespaceId
    """Its parent."""
    seq: int
    """The highest sequence to skip."""


@dataclass(frozen=True, slots=True)
class Finished:
    """Nothing more will be asked; `CatchUp.report` is final."""


Action = AskHeads | AskPage | SkipTo | Finished
