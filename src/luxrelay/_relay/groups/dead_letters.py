"""`DeadLetters`: publishes what groups have given up on, in the relay's own lane of a topic."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from luxrelay._model.dead_letter import DeadLetter
from luxrelay._relay.groups.dispatch import Job
from luxrelay._relay.groups.values import GroupRecord
from luxrelay._relay.parts import RelayParts
from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.client.lane import LaneSigner
from luxrelay.sync import PublishItem

_BATCH_MAX: Final = 64
_BATCH_BYTES: Final = 4 * 1024 * 1024


class DeadLetters:
    """Shared by all groups of a relay, because they may use one topic and so one lane."""

    def __init__(self, parts: RelayParts) -> None:
        self._parts = parts
        self._lock = threading.Lock()

    def publish(self, group: GroupRecord, jobs: Sequence[Job]) -> list[str]:
        """Publish the first jobs durably; return why each is not stored, or empty text. Blocks."""
        parts, parent = self._parts, topic_namespace(group.settings.dead_letters)
        if parts.ingest.barrier.left_ms():  # its own lane may be longer at its peers
            return ["the relay is catching up"] * len(jobs)
        policy_hash = self._policy_hash(parent)
        payloads: list[bytes] = []
        for job in jobs[:_BATCH_MAX]:
            payloads.append(self._wrap(group, job))
            if sum(map(len, payloads)) >= _BATCH_BYTES:
                break
        network = str(parts.info["network"]) if parts.info.get("signing") == "bound" else ""
        signer = LaneSigner(parts.identity, parent, policy_hash=policy_hash, bound_network=network)
        with self._lock:
            parts.ingest.barrier.before_head(signer.namespace_id)
            head = parts.store.head(signer.namespace_id)
            signer.follow(max(head.latest_seq, head.floor), head.latest_timestamp)
            signed = [signer.sign(each, parts.clock_ms()) for each in payloads]
            items = [PublishItem(header=x.header, blob=x.blob, parent_id=parent) for x in signed]
            # Other tokens must not get the operator's rates through the relay's key.
            receipts = parts.ingest.publish(items, trusted=not group.owner)
        return ["" if each.stored else each.reason or "it was refused" for each in receipts]

    def _policy_hash(self, parent: NamespaceId) -> bytes:
        parts = self._parts
        for record in parts.registry.in_force(parent, None, parts.clock_ms()):
            return record.policy_hash
        return min(parts.ingest.policy_hashes(parent), default=b"")

    def _wrap(self, group: GroupRecord, job: Job) -> bytes:
        header, payload = job.message.header, job.message.blob
        letter = DeadLetter(
            topic=group.topic,
            group=group.name,
            attempts=job.attempts,
            reason=job.reason,
            header=header,
            payload=self._parts.blob(header.blob_commitment) if payload is None else payload,
        )
        whole = letter.encode()
        return whole if len(whole) <= MAX_BLOB_BYTES else replace(letter, payload=None).encode()
