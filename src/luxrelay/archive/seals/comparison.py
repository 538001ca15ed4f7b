"""Compares the archive's messages of one topic and day with its seals. Pure.

It applies the verifier's rules, but knows why the archive lacks some messages.

Does no I/O.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from hashlib import sha3_256
from typing import Final, Literal, NamedTuple

from luxrelay.archive.seals.kept import KeptSeal, SealContent, exported
from luxrelay.archive.seals.schedule import TopicDay
from luxrelay.bus import MsgHeader, seq_ranges
from luxrelay.bus import constants as c
from luxrelay.bus.seals.seal import SealedRun
from luxrelay.bus.seals.tally import Mismatch, RunTally, share_rivals
from luxrelay.bus.seals.verdict import ExportFault, ExportVerdict
from luxrelay.bus.seq_ranges import SeqRanges

SealState = Literal["differs", "open", "partial", "matches", "none"]
Excuses = Callable[[SealedRun], Iterable[tuple[str, SeqRanges]]]
"""Yields reasons for which the archive may lack sequences of a run, each with those sequences."""
_DOUBTS: Final[dict[str, tuple[SealState, str]]] = {
    "open": ("open", "a signer still expected messages"),
    "unknown": ("partial", "a signer cannot tell for the whole day"),
    "lost": ("partial", "a signer reports a possible loss"),
}


class AuditedMessage(NamedTuple):
    """An archived message."""

    header: MsgHeader
    sender: bytes
    blob_hash: bytes | None
    """SHA3-256 of its payload; None without one."""
    may_be_retry: bool
    ingested_ms: int


@dataclass(slots=True)
class SealFindings:
    """The result for one topic and day."""

    subject: TopicDay
    remarks: set[tuple[SealState, str]] = field(default_factory=set)
    """Why it is no full match, apart from faults."""
    verdict: ExportVerdict = field(default_factory=ExportVerdict)
    """Has the first faults."""
    digests: dict[str, bytes] = field(default_factory=dict)
    """Maps each signer to a digest of the faults that its seals show, so that an acceptance covers
    no later fault."""

    def add(self, fault: ExportFault, first: int, last: int) -> None:
        """Record wrong sequences."""
        self.verdict.add_fault(fault, first, last)
        before = self.digests.get(fault.signer, repr(tuple(self.subject)).encode())
        data = before + repr((*fault[:4], first, last)).encode()
        self.digests[fault.signer] = sha3_256(data).digest()


class _Witness(NamedTuple):
    seal: KeptSeal
    content: SealContent
    tally: RunTally
    certain: SeqRanges


def compare(
    subject: TopicDay,
    kept: Sequence[KeptSeal],
    entries: Iterable[AuditedMessage],
    excuses: Excuses,
    *,
    may_ask: bool,
) -> SealFindings:
    """Return how some messages, in the order of an export, differ from the seals.

    ``may_ask`` says that relays still sign for the day, so a late message can still get a seal.
    """
    found, members = SealFindings(subject), defaultdict[str, list[_Witness]](list)
    for seal in exported(kept):
        if content := seal.content:
            tally = seal.tally(subject.period)
            certain = content.times(without=_DOUBTS)
            members[seal.member].append(_Witness(seal, content, tally, certain))
    for seal in (each for each in kept if not each.content):
        if seal.notes:
            found.add(ExportFault("invalid", seal.signer, b"", b"", seal.reason), 0, 0)
        elif not seal.signer or seal.member not in members:
            who = seal.member or "a relay"
            found.remarks.add(("open" if may_ask else "partial", f"a seal of {who} is absent"))
    for witnesses in members.values():
        share_rivals(([each.seal.signer], each.tally) for each in witnesses)
        found.remarks.update(_doubts(subject, [each.content for each in witnesses]))
    for entry in entries:
        _check(found, [*members.values()], entry, may_ask=may_ask)
    for each in (x for witnesses in members.values() for x in witnesses):
        for mismatch in each.tally.mismatches():
            _explain(found, each.seal.signer, mismatch, excuses)
    return found


def _doubts(subject: TopicDay, seals: list[SealContent]) -> Iterator[tuple[SealState, str]]:
    """Yield the doubts of one member: any of its relays can clear a time, but not a loss."""
    day = [(subject.period.since_ms, subject.period.until_ms - 1)]
    uncovered = seq_ranges.minus(
        day, seq_ranges.union(*(each.times(without={"open", "unknown"}) for each in seals))
    )
    for kind, since_ms, until_ms, _ in {x for each in seals for x in each.doubts}:
        if kind == "lost" or seq_ranges.within(uncovered, since_ms, until_ms - 1):
            yield _DOUBTS[kind]


def _check(
    found: SealFindings, members: list[list[_Witness]], entry: AuditedMessage, *, may_ask: bool
) -> None:
    header, seq = entry.header, entry.header.seq
    is_hashed = header.blob_len and not header.flags & c.FLAG_KZG_COMMITMENT
    is_retry = entry.may_be_retry and entry.blob_hash is not None
    taken = ([x.tally.take(header, is_retry=is_retry) for x in each] for each in members)
    listed = [*map(any, taken)]
    if header.blob_len and entry.blob_hash is None:
        if not any(listed):
            return  # no relay seals a header without its payload
        found.remarks.add(("partial", "the archive lacks payloads"))
    elif is_hashed and entry.blob_hash != header.blob_commitment:
        cause = "its payload does not match its header"
        found.add(ExportFault("invalid", "", entry.sender, header.namespace_id, cause), seq, seq)
    for witnesses in (
        () if all(listed) else (x for x, y in zip(members, listed, strict=True) if not y)
    ):
        certain = [x for x in witnesses if seq_ranges.inside(x.certain, header.timestamp)]
        has_retries = any(each.content.has_retries for each in certain)
        if not certain or (entry.may_be_retry and any(listed) and not has_retries):
            continue
        if may_ask and entry.ingested_ms > max(each.seal.asked_ms for each in certain):
            found.remarks.add(("open", "late messages are not in every seal yet"))
        else:
            fault = ExportFault(
                "unlisted", certain[0].seal.signer, entry.sender, header.namespace_id
            )
            found.add(fault, seq, seq)


def _explain(found: SealFindings, signer: str, mismatch: Mismatch, excuses: Excuses) -> None:
    run, missing, is_contested, stand_ins = mismatch[:4]
    gone = (x for _, x in excuses(run)) if stand_ins else ()
    if is_contested or any(seq_ranges.minus(stand_ins, each) != stand_ins for each in gone):
        found.remarks.add(("partial", "a sender has signed a sequence twice"))
    elif not missing:
        found.add(ExportFault("different", signer, run.sender, run.lane), run.first, run.last)
        return
    for reason, excused in excuses(run):
        if (rest := seq_ranges.minus(missing, excused)) != missing:
            found.remarks.add(("partial", reason))
            missing = rest
    for first, last in missing:
        found.add(ExportFault("missing", signer, run.sender, run.lane), first, last)
