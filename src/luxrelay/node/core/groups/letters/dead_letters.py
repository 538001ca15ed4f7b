"""`DeadLetters`: publishes what groups have given up on, in the relay's own lane of a topic."""

import threading
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import accumulate, chain, islice
from typing import Final, NamedTuple

from luxrelay.bus import Code, ContentId, MsgHeader, lane, sha3_commitment, topic_namespace
from luxrelay.bus.crypto.bound import sign_header_bound
from luxrelay.bus.header import header_with_id
from luxrelay.bus.hlc import HybridClock, pack_stamp
from luxrelay.bus.model.groups import DEAD_LETTERS
from luxrelay.bus.policy import NamespacePolicy, WritersMode, default_policy_hash
from luxrelay.bus.records.dead_letter import DeadLetter, messages_of
from luxrelay.bus.records.envelope import unwrap, wrap
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.fields import Row, decode_fields
from luxrelay.bus.records.pack import record_id, rows_of
from luxrelay.errors import BusArgumentError
from luxrelay.node.core.groups.jobs.records import GroupJob
from luxrelay.node.core.groups.letters.retried import RetriedLetters
from luxrelay.node.core.groups.values import GroupRecord
from luxrelay.node.core.parts import RelayParts
from luxrelay.node.store import StoredMessage
from luxrelay.sync import PublishItem

SHARED: Final = "the topic is shared with other firms, and dead letters stay within this one"
_BATCH_MAX: Final = 64
_BATCH_BYTES: Final = 4 * 1024 * 1024
_FULL_MS: Final = 1000
"""How long no letters are made for a topic that was full; each costs a proof and a signature."""


class Outcome(NamedTuple):
    """What has become of one job's dead letter."""

    fault: str
    """Why it is not stored; empty if it is."""
    letter_id: ContentId = ContentId(b"")
    """The content id of the dead letter's last message."""


class DeadLetters:
    """Publishes the dead letters of all groups of a relay, which may share a topic and a lane."""

    def __init__(self, parts: RelayParts, retried: RetriedLetters) -> None:
        self._parts = parts
        self.retried = retried
        self._full: dict[str, tuple[int, str]] = {}
        """The topics that were full within `_FULL_MS`: when, and why."""
        self._lock = threading.Lock()

    def publish(self, group: GroupRecord, jobs: Sequence[GroupJob]) -> list[Outcome]:
        """Publish the first jobs durably, and return the outcome of each; blocks."""
        parts, name = self._parts, group.settings.dead_letters
        parent = topic_namespace(name)
        if parts.ingest.barrier.left_ms():  # its own lane may be longer at its peers
            return [Outcome("the relay is catching up")] * len(jobs)
        if parts.is_shared(name):  # the roster may have shared it after the join
            return [Outcome(SHARED)] * len(jobs)
        if why := self._why_full(name):
            return [Outcome(why)] * len(jobs)
        policies = parts.ingest.policies(parent)
        # The relay's key pays no fees, may take reserved lanes, and may be a policy's writer. A
        # restricted token profits from that only in a topic that is named for dead letters.
        privileged = not group.owner or name == group.topic + DEAD_LETTERS
        if not privileged and any(map(_limits_writers, policies.values())):
            why = "its policy limits the writers, and the group is not the operator's"
            return [Outcome(why)] * len(jobs)
        policy_hash, *_ = policies or [default_policy_hash(parent)]
        letters: list[list[bytes]] = []
        packs = _FailedPacks(jobs[:_BATCH_MAX])
        for job in jobs[:_BATCH_MAX]:
            letters.append(self._wrap(group, job, packs))
            if sum(map(len, chain(*letters))) >= _BATCH_BYTES:
                break
        own, now_ms = lane(parent, parts.identity.public_field), parts.clock_ms()
        with self._lock:
            parts.ingest.barrier.before_head(own)
            head, items = parts.store.head(own), []
            clock = HybridClock(pack_stamp(head.latest_timestamp, 0))
            for seq, payload in enumerate(chain(*letters), max(head.latest_seq, head.floor) + 1):
                header = MsgHeader(
                    namespace_id=own,
                    seq=seq,
                    timestamp=clock.for_message(now_ms),
                    blob_commitment=sha3_commitment(payload),
                    blob_len=len(payload),
                    policy_hash=policy_hash,
                )
                signed = self._sign(header)
                items.append(PublishItem(header=signed, blob=payload, parent_id=parent, topic=name))
            # Other tokens must not get the operator's rates or room through the relay's key.
            receipts = parts.ingest.publish(
                items, trusted=not group.owner, own=privileged, user=group.owner
            )
        faults = ("" if each.stored else each.reason or "it was refused" for each in receipts)
        ends = accumulate(map(len, letters))
        found = [
            Outcome(
                max(islice(faults, len(each))), MsgHeader.decode(items[end - 1].header).content_id
            )
            for each, end in zip(letters, ends, strict=True)
        ]
        if receipts[-1].code == Code.STORE_FULL:
            why = found[-1].fault + self.retried.obstacle(parent)
            with self._lock:
                self._full[name] = now_ms, why
            found = [Outcome(why) if each.fault else each for each in found]
            found += found[-1:] * (len(jobs) - len(found))
        return found

    def _why_full(self, topic: str) -> str:
        now_ms = self._parts.clock_ms()
        with self._lock:
            self._full = {k: v for k, v in self._full.items() if 0 <= now_ms - v[0] < _FULL_MS}
            return self._full.get(topic, (0, ""))[1]

    def _sign(self, header: MsgHeader) -> bytes:
        key, info = self._parts.identity, self._parts.info
        if info.get("signing") == "bound":
            return sign_header_bound(key, header, info["network"]).encode()
        return key.sign_header(header).encode()

    def _wrap(self, group: GroupRecord, job: GroupJob, packs: _FailedPacks) -> list[bytes]:
        header, payload = job.message.header, job.message.blob
        letter = DeadLetter(
            topic=group.topic,
            group=group.name,
            attempts=job.attempts,
            reason=job.reason,
            error=job.error,
            header=header,
            payload=None,
        )
        if job.record is not None:
            return messages_of(packs.of_record(letter, job.message, job.record))
        if payload is None:
            payload = self._parts.blob(header.blob_commitment)
        return messages_of(replace(letter, payload=payload))


class _FailedPacks:
    """Unpacks, hashes and verifies each pack once for all its records among some jobs."""

    def __init__(self, jobs: Sequence[GroupJob]) -> None:
        self._jobs = jobs
        self._opened: dict[tuple[ContentId, bytes], Excerpt | list[Row] | None] = {}

    def of_record(self, letter: DeadLetter, pack: StoredMessage, index: int) -> DeadLetter:
        """Return a letter with one record of a pack, and nothing of the others."""
        header, blob = pack.header, (pack.blob or b"")[: pack.header.blob_len]
        shown = header_with_id(header, record_id(header.content_id, index))
        letter = replace(letter, header=shown, index=index)
        form = header.content_id, pack.excerpt  # each retry of a record has an excerpt of its own
        if form not in self._opened:
            self._opened[form] = self._open(header, blob, pack.excerpt)
        if isinstance(held := self._opened[form], Excerpt):
            return replace(letter, excerpt=held.only([index]).encode())
        if held is None or (envelope := unwrap(blob)[0]) is None:
            return letter
        payload, cell = held[index]
        fields = decode_fields(cell)
        # If the pack is a retry, its envelope names the originals whose erasure covers this letter.
        own = replace(envelope, **fields._asdict(), pack=False)
        with suppress(BusArgumentError):
            return replace(letter, payload=wrap(payload, own))
        return replace(letter, payload=wrap(payload, fields.envelope()))

    def _open(self, header: MsgHeader, blob: bytes, excerpt: bytes) -> Excerpt | list[Row] | None:
        """Return an excerpt of the failed records; without a second signature, all rows."""
        held = Excerpt.decode(header, excerpt) if excerpt else Excerpt.of_pack(header, blob)
        if held is None:
            return rows_of(blob)
        own = (x for x in self._jobs if x.message.header.content_id == header.content_id)
        return held.only([job.record for job in own if job.record is not None])


def _limits_writers(policy: NamespacePolicy | None) -> bool:
    return policy is not None and policy.writers_mode is not WritersMode.OPEN
