"""Takes the original of a job out of its dead letter, and checks that it may run again; blocks.

Whoever may publish to a topic of dead letters can put anything there, and a letter outlives its
original. So nothing is taken on trust: the sender has signed what runs, and no deletion covers it.
"""

from collections.abc import Container
from dataclasses import replace
from typing import NamedTuple

from luxrelay.bus import ContentId, MsgHeader, NamespaceId, lane, topic_namespace
from luxrelay.bus.erasure.copies import originals
from luxrelay.bus.proofs.storage_receipt import peer_text
from luxrelay.bus.records.dead_letter import DeadLetter, letter_of_line
from luxrelay.bus.records.order import message_order
from luxrelay.errors import ClientRemoteError
from luxrelay.node.core.groups.jobs.open_packs import records_in
from luxrelay.node.core.groups.keys.message_keys import keys_of
from luxrelay.node.core.groups.lanes.reading import messages_in
from luxrelay.node.core.groups.values import GroupRecord, Retry
from luxrelay.node.core.parts import RelayParts
from luxrelay.node.store import StoredMessage


class Original(NamedTuple):
    """A job as its sender has signed it, with the row that asks for its retry."""

    message: StoredMessage
    retry: Retry


class Refusal(NamedTuple):
    """Why a dead letter's job cannot run."""

    reason: str
    is_missing: bool = False
    """The letter is not stored here, but may yet come from a peer."""


def original_in(
    parts: RelayParts,
    group: GroupRecord,
    letters: NamespaceId,
    letter_id: ContentId,
    signers: Container[str] | None = None,
) -> Original | Refusal:
    """Return the job of a group's dead letter.

    Args:
        parts: The relay's parts.
        group: The group that is to run it.
        letters: The topic of the letter.
        letter_id: The content id of the letter's last message.
        signers: The ids of the relays whose letters count. It is None for a letter that has been
            accepted before, which may also have expired since.
    """
    stored = _messages_of(parts, letter_id, 0 if signers is None else parts.clock_ms())
    if not stored or parts.store.head(stored[0].header.namespace_id).parent != letters:
        return Refusal("the relay does not have this dead letter", is_missing=True)
    first, last = stored[0].header, stored[-1].header
    if signers is not None and peer_text(last.sender_pub_key[1:]) not in signers:
        return Refusal("no relay of this cluster has signed the dead letter")
    blobs = [each.blob or b"" for each in stored]
    try:
        letter = _verified(parts, blobs)
    except ClientRemoteError as error:
        return Refusal(error.what)
    header = MsgHeader.decode(letter.header.encode())  # with the id of the message, not a record's
    if not _is_of(group, letter):
        return Refusal("the dead letter is of another topic or group")
    if _is_deleted(parts, stored, letters):
        return Refusal("the job has been deleted or erased")
    content = b"".join(each.partition(b"\n")[2] for each in blobs)
    if (message := _message_of(parts, letter, header, content)) is None:
        return Refusal(
            "the dead letter has no proof of the job's payload, and the original is gone; "
            "publish the job again, and skip the letter"
        )
    if parts.store.erasures.covers(header, topic_namespace(group.topic), message.blob):
        return Refusal("the job has been deleted or erased")
    found = keys_of(message, lambda _: None, per_sender=group.settings.ids_per_sender)
    retry = Retry(
        letter_id=letter_id,
        letters=letters,
        lane=last.namespace_id,
        first=first.seq,
        last=last.seq,
        letter_ms=last.timestamp,
        place=message_order(header),
        record=letter.index,
        key=found.keys.get(letter.index or 0, b"") if found else b"",
    )
    return Original(message, retry)


def _messages_of(parts: RelayParts, letter_id: ContentId, now_ms: int) -> list[StoredMessage]:
    """Return the one or two messages of a letter; none if one is missing or has no payload."""
    found = parts.store.get_contents([letter_id], now_ms)[0][:1]
    line = letter_of_line(found[0].blob or b"") if found else None
    if line is not None and line.part == 2:
        last = found[0].header
        before = [(last.seq - 1, last.seq - 1)]
        halves = messages_in(parts.store, last.namespace_id, before, now_ms or 1)
        own = [each for each in halves if each.header.sender_pub_key == last.sender_pub_key]
        found = own[:1] + found if own else []
    return found if all(each.blob is not None for each in found) else []


def _verified(parts: RelayParts, blobs: list[bytes]) -> DeadLetter:
    network = parts.info["network"] if parts.info.get("signing") == "bound" else ""
    if len(blobs) == 1:
        return DeadLetter.decode(blobs[0], network)
    return DeadLetter.join(blobs[0], blobs[1], network)


def _is_of(group: GroupRecord, letter: DeadLetter) -> bool:
    topic = topic_namespace(group.topic)
    lanes = topic, lane(topic, letter.header.sender_pub_key)
    return (letter.topic, letter.group) == group.key and letter.header.namespace_id in lanes


def _is_deleted(parts: RelayParts, stored: list[StoredMessage], letters: NamespaceId) -> bool:
    """Return whether a letter or its job is covered, although the store may still have it."""
    store = parts.store
    if any(store.erasures.covers(each.header, letters, each.blob) for each in stored):
        return True
    subjects = [(stored[0].header, letters), *originals(stored[0].blob or b"", letters)]
    # A shorter retention moves only the log's cut-off, and what it takes has merely expired.
    cut_off_of = store.config.cut_offs.of
    return any(x.timestamp <= cut_off_of(NamespaceId(topic)).table_ms for x, topic in subjects)


def _message_of(
    parts: RelayParts, letter: DeadLetter, header: MsgHeader, content: bytes
) -> StoredMessage | None:
    """Return the original, without an expiry; from the store if the letter proves too little."""
    if letter.payload is not None or letter.encrypted:
        blob = None if letter.excerpt else content
        return StoredMessage(header.encode(), blob, parts.clock_ms(), 0, excerpt=letter.excerpt)
    for message in parts.store.get_contents([header.content_id], parts.clock_ms())[0]:
        is_whole = letter.index is None and message.blob is not None
        if is_whole or (letter.index is not None and records_in(message) >> letter.index & 1):
            return replace(message, expires_at=0)
    return None
