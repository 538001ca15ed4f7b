"""`verify`: a sample of archived messages against their hashes and the relays. No JVM.

It makes three checks:

1. Each message of a random sample passes all checks again, including payload and signature.
2. The table ``roots`` has the root of the message's day, and that root proves the message.
3. Each relay's Merkle root equals the archive's over the same ranges; `comparison` finds any
   difference.

Source: LP-6440, LP-6411 §2.4; decisions J4, J11, P26.
"""

import random
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import pyarrow as pa

from luxrelay.archive.policies import current_rules
from luxrelay.archive.query.answers import ArchivedMessage, NamespaceReach
from luxrelay.archive.query.reader import ArchiveReader
from luxrelay.archive.tables.delta import erasures
from luxrelay.archive.upkeep.comparison import Archived, RelayComparison, compare
from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.decode import check_batch
from luxrelay.spark.rows.rules import ArchiveRules
from luxrelay.spark.rows.schema import EXCERPT, RAW
from luxrelay.spark.source.connection import connect
from luxrelay.spark.source.offsets import Span
from luxrelay.spark.source.options import raw_options

SAMPLE_MAX: Final = 100_000
FINDINGS_MAX: Final = 100
"""Findings listed; further ones are counted."""


@dataclass(slots=True, kw_only=True)
class VerifyReport:
    """The messages that were checked, and the faults that were found."""

    messages: int = 0
    """Messages that were checked again."""
    proofs: int = 0
    """Checked messages that a root proves; the days of the others have no root yet."""
    relays: list[RelayComparison] = field(default_factory=list)
    """The result of the comparison with each relay."""
    wrong: int = 0
    """Findings, the listed ones and the others."""
    findings: list[str] = field(default_factory=list)
    """What was wrong and where, 100 at most."""

    def missing_here(self) -> list[Span]:
        """Return the sequences that some relay serves and the archive lacks."""
        spans = {span for relay in self.relays for span in relay.missing_here()}
        return sorted(spans, key=lambda span: (span.namespace, span.first, span.last))

    def note(self, finding: str) -> None:
        """Count a finding and list it while there is room."""
        self.wrong += 1
        self.say(finding)

    def say(self, finding: str) -> None:
        """List a finding that is counted elsewhere, while there is room."""
        if len(self.findings) < FINDINGS_MAX:
            self.findings.append(finding)


def verify(
    reader: ArchiveReader,
    *,
    rng: random.Random,
    relays: Sequence[str] = (),
    sample: int = 200,
    rules: ArchiveRules | None = None,
    tls: Mapping[str, str] | None = None,
    now_ms: int | None = None,
) -> VerifyReport:
    """Check a sample of the archive against itself and against relays.

    Args:
        reader: The archive.
        rng: Where the sample comes from.
        relays: Relays to compare with, 64 at most; none to look at the archive alone.
        sample: Messages to look at, 1 to 100,000.
        rules: Signing mode and policies, as in `ingest`.
        tls: As in `ingest`.
        now_ms: The time, Unix milliseconds; the clock's when not given.

    Raises:
        ArchiveError: a table cannot be read.
        ArchiveArgumentError: an address is invalid.

    """
    report, reader = VerifyReport(), reader._of_packs()  # noqa: SLF001
    rules = current_rules(rules, reader._folder)  # noqa: SLF001
    reaches = reader.reaches()
    for message in _sampled(reader, reaches, min(sample, SAMPLE_MAX), rng):
        _check(reader, message, rules, report)
    if not relays:
        return report
    options = raw_options(relays, tls)
    archived = Archived(
        reader=reader,
        reaches={reach.namespace_id: reach for reach in reaches},
        retired=reader.retired(),
        rules=replace(rules, erased=reader.erased_senders(), _erasures=erasures(reader._folder)),  # noqa: SLF001
        now_ms=int(time.time() * 1000) if now_ms is None else now_ms,
    )
    for relay in options.relays:
        with connect(relay, options) as client:
            _judge(compare(archived, client), report)
    return report


def _judge(found: RelayComparison, report: VerifyReport) -> None:
    """Add the comparison with one relay to the report."""
    report.relays.append(found)
    report.wrong += found.wrong
    if found.failed:
        report.say(f"relay {found.relay} could not be compared: {found.failed}")
    for difference in found.differences:
        report.say(f"relay {found.relay}: {difference}")
    for count, what in (
        (found.further, "differences"),
        (found.further_blocks, "blocks differ and were not read"),
    ):
        if count:
            report.say(f"relay {found.relay}: {count:,} further {what}")


def _sampled(
    reader: ArchiveReader, reaches: Sequence[NamespaceReach], count: int, rng: random.Random
) -> Iterator[ArchivedMessage]:
    """Yield messages at random: namespaces by their size, then a place in each."""
    if not reaches:
        return
    weights = [reach.messages for reach in reaches]
    for reach in rng.choices(reaches, weights, k=count):
        seq = rng.randint(reach.first_seq, reach.last_seq)
        page = reader.by_namespace(reach.namespace_id, from_seq=seq, limit=1)
        yield from page.messages


def _check(
    reader: ArchiveReader, message: ArchivedMessage, rules: ArchiveRules, report: VerifyReport
) -> None:
    place = message.place
    where = f"namespace {place.namespace_id.hex()} seq {place.seq}"
    report.messages += 1
    if not valid_messages([message], rules):
        report.note(f"an invalid message: {where}")
    elif MsgHeader.decode(message.header).content_id != place.content_id:
        report.note(f"a message under another content id: {where}")
    try:
        report.proofs += reader.prove(message) is not None
    except ArchiveError as error:
        report.note(f"{error.what}: {where}")


def valid_messages(
    page: Sequence[ArchivedMessage], rules: ArchiveRules
) -> list[tuple[ArchivedMessage, NamespaceId]]:
    """Return the archived messages that pass every check again, each with its topic."""
    rows = [
        {
            "relay": "archive",
            "namespace": message.place.namespace_id,
            "seq": message.place.seq,
            "header": message.header,
            "blob": message.blob,
            "received_at": message.received_at,
            "expires_at": message.expires_at,
            "parent": message.parent_id,
            "sidecar": message.sidecar,
        }
        for message in page
    ]
    batch = pa.RecordBatch.from_pylist(rows, schema=RAW.arrow())
    excerpts = pa.array([message.excerpt for message in page], pa.binary())
    checked = check_batch(batch.append_column(EXCERPT, excerpts), rules)
    codes = checked.column("code").to_pylist()
    parents = checked.column("parent_id").to_pylist()
    return [
        (message, NamespaceId(parent or message.place.namespace_id))
        for message, code, parent in zip(page, codes, parents, strict=True)
        if code == 0
    ]
