"""Has relays back their heads with signed messages, in the lanes on which they differ."""

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from luxrelay.spark.source.connection import timestamp_of
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.agreement import Proof
from luxrelay.spark.source.relays.asking import Faults, ask_each
from luxrelay.spark.source.relays.headers import HEADERS_ONLY, headers_at, message_near
from luxrelay.spark.source.relays.verifier import Verifier
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.messages import WireMessage
from luxrelay.sync.rpc.client import RelaySyncClient

_RETRY_S: Final = 10.0
"""A head that a relay could not back is asked about again after this time, or when it changes."""

_Claim = tuple[bytes, bytes, int, int]
"""What a head claims: the namespace, its parent, the latest sequence and the newest timestamp."""


class Prover:
    """Remembers the proofs, so that a relay is asked only about the heads that have changed."""

    def __init__(self, options: SourceOptions) -> None:
        self._options = options
        self._proofs: dict[str, dict[_Claim, Proof | None]] = {}
        self._retry_at = 0.0

    def proofs(
        self, heads: Mapping[str, Sequence[PeerHead]], verifier: Verifier, until_ms: int
    ) -> tuple[dict[str, dict[bytes, Proof]], Faults]:
        """Return each relay's proofs by lane.

        Anybody can sign for a namespace that is no lane, so a message there proves nothing if it is
        dated after ``until_ms``.
        """
        if retry := time.monotonic() >= self._retry_at:
            self._retry_at = time.monotonic() + _RETRY_S
        new: dict[str, list[PeerHead]] = {}
        for relay, held in heads.items():
            before, known = self._proofs.get(relay, {}), dict[_Claim, Proof | None]()
            for head in held:
                proof = before.get(claim := _claim(head))
                if proof.first <= head.earliest_seq if proof else claim in before and not retry:
                    known[claim] = proof
                else:
                    new.setdefault(relay, []).append(head)
            self._proofs[relay] = known

        def ask(relay: str, client: RelaySyncClient) -> dict[_Claim, Proof | None]:
            return dict(_proven(client, new[relay], verifier, until_ms))

        answers, faults = ask_each(self._options, new, ask, 2 * sum(map(len, new.values())))
        for relay, proofs in answers.items():
            self._proofs[relay] |= proofs
        return {x: {y[0]: z for y, z in self._proofs[x].items() if z} for x in heads}, faults


def _claim(head: PeerHead) -> _Claim:
    return head.namespace_id, head.parent_id, head.latest_seq, head.newest_ms


def _proven(
    client: RelaySyncClient, heads: Sequence[PeerHead], verifier: Verifier, until_ms: int
) -> Iterator[tuple[_Claim, Proof | None]]:
    def valid(head: PeerHead, messages: Sequence[WireMessage]) -> list[WireMessage]:
        found = verifier.valid(client.address, head.parent_id, messages)
        is_lane = head.parent_id != head.namespace_id
        return [each for each in found if is_lane or timestamp_of(each) <= until_ms]

    def ends(slots: list[tuple[PeerHead, int]], *, last: bool) -> dict[bytes, list[WireMessage]]:
        # The message at the end may have been deleted a moment ago, or erased.
        return {
            x.namespace_id: valid(x, page.messages or message_near(client, x, seq, below=last))
            for (x, seq), page in headers_at(client, slots)
        }

    lasts = ends([(x, x.latest_seq) for x in heads if x.plausible], last=True)
    longer = [x for x in heads if lasts.get(x.namespace_id) and x.earliest_seq < x.latest_seq]
    firsts = ends([(x, x.earliest_seq) for x in longer], last=False)
    for head in heads:
        if not (shown := lasts.get(name := head.namespace_id)):
            yield _claim(head), None
            continue
        last = shown[-1].seq
        last_ms, shown = max(map(timestamp_of, shown)), [*shown, *firsts.get(name, ())]
        if head.newest_timestamp:
            since_ms = head.newest_timestamp
            page = client.sync_page(name, 0, 0, 1, from_time=since_ms, held=True, flow=HEADERS_ONLY)
            shown += valid(head, page.messages)
        first, newest_ms = min(each.seq for each in shown), max(map(timestamp_of, shown))
        yield _claim(head), Proof(first, last, last_ms, newest_ms)
