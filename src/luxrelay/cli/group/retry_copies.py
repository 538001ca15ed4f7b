"""`RetryCopies`: makes the messages with which dead letters run again."""

import json
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.bus.records.envelope import MessageEnvelope, unwrap, wrap
from luxrelay.bus.records.retry import originals_after
from luxrelay.cli.group.retried import PublishedLetter, signer_of
from luxrelay.cli.process.output import printable
from luxrelay.client.calls import Call, GatewayResponse
from luxrelay.client.connection import Connection
from luxrelay.client.wire.directory import is_shared
from luxrelay.errors import BusArgumentError, ClientRefusedError

_PEERS_MAX: Final = 16
"""Peers of the relay that a retry names; the others know their group by its time of creation."""
_UNERASED: Final = "an erasure of the original does not find it"


class _Group(NamedTuple):
    created_ms: int = 0
    knows_envelopes: bool = True


class RetryCopies:
    """For the groups of one topic, as a relay has them when this is made."""

    def __init__(self, relays: Connection, topic: str) -> None:
        self._topic, self._groups, self._warned = topic, dict[str, _Group](), set[str]()
        self._are_listed = False
        with relays.client() as client:
            limits = client.described("/v1/limits")
            self.is_shared = client.call(is_shared(topic))
            """Whether the topic crosses to the partners of a consortium."""
            with suppress(ClientRefusedError):  # a limited token may not list groups
                self._groups = client.call(Call(target="/v1/groups", read=self._read))
                self._are_listed = True
        peers = limits.get("peerId"), *limits.get("replicaRelays", ())[:_PEERS_MAX]
        self._peers = {str(each) for each in peers if each}

    def _read(self, answer: GatewayResponse) -> dict[str, _Group]:
        return {
            str(x["group"]): _Group(int(x["createdAt"]), bool(x["envelopes"]))
            for x in json.loads(answer.body)["groups"]
            if x["topic"] == self._topic
        }

    def lacks_group(self, name: str | None) -> bool:
        """Return whether the topic is known not to have this group, or for None any."""
        return self._are_listed and (name not in self._groups if name else not self._groups)

    def blob(
        self,
        letters: Sequence[PublishedLetter],
        payload: bytes,
        parking: Sequence[PublishedLetter],
        *,
        may_cross: bool,
    ) -> bytes | None:
        """Return the blob with which a job runs again, at once, in the groups that failed it.

        It takes the place of those letters that are ``parking`` their key.
        Returns None, after a warning, if the retry might reach a consortium's partners and may not.
        """
        letter, names = letters[0].letter, sorted({each.letter.group for each in letters})
        groups = {name: self._groups.get(name, _Group()) for name in names}
        old = [name for name, group in groups.items() if not group.knows_envelopes]
        must_stay = self.is_shared and not may_cross
        if old and not letter.envelope:
            if must_stay:
                self._warn_left(letters[0], f"the workers of {old[0]} know no envelopes")
                return None
            self._warn(
                f"the group {old[0]} has workers that know no envelopes. So every group "
                f"of the topic runs such a retry, also a partner's, and {_UNERASED}"
            )
            return payload
        sent = unwrap(letter.envelope)[0] or MessageEnvelope()
        bare = replace(
            sent, delay_ms=0, retry=True, groups=(), cluster=(), originals=(), letters=()
        )
        letter_ids = tuple(each.header.content_id.hex() for each in parking)
        named = replace(bare, groups=tuple(names), letters=letter_ids)
        cluster = self._peers | {signer_of(each.header) for each in letters}
        cluster |= {str(each.created_ms) for each in groups.values() if each.created_ms}
        originals = originals_after(letters[0].signed_header, sent, letter.index)
        whole = replace(named, cluster=tuple(sorted(cluster)), originals=originals)
        for envelope in (whole,) if must_stay else (whole, named):
            with suppress(BusArgumentError):
                if len(blob := wrap(payload, envelope)) <= MAX_BLOB_BYTES:
                    if envelope is named:
                        self._warn_of_size(letters[0], "a partner's group of the same name runs")
                    return blob
        if must_stay:
            self._warn_left(letters[0], "it has too little room left for an envelope")
            return None
        self._warn_of_size(letters[0], "all groups" + ", also partners'," * self.is_shared + " run")
        # A payload that begins with the marker may leave no room for an envelope either.
        return wrap(payload, bare) if letter.envelope else payload

    def _warn_left(self, letter: PublishedLetter, why: str) -> None:
        self._warn(
            f"{letter.id[:12]} stays a dead letter: {why}, so partners would run it again too. "
            "If they may, add --partners-too"
        )

    def _warn_of_size(self, letter: PublishedLetter, who: str) -> None:
        self._warn(f"{letter.id[:12]} has too little room left, so {who} it, and {_UNERASED}")

    def _warn(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            print(f"luxrelay: warning: {printable(text)}", file=sys.stderr)
