"""archive query and prove: answers from Delta without Java, as tables or JSON."""

import argparse
import json
import sys
from dataclasses import replace
from datetime import date, datetime
from decimal import Decimal
from functools import partial
from math import isfinite
from typing import TYPE_CHECKING, Any

from luxrelay.base.times import time_text
from luxrelay.bus import MsgHeader, topic_namespace
from luxrelay.bus.records.envelope import wrap
from luxrelay.bus.records.fields import Fields
from luxrelay.bus.seals.verifier import ExportQuestion
from luxrelay.cli.archive.arguments import add_out
from luxrelay.cli.options.arguments import (
    SubParsers,
    add_command,
    chosen_namespace,
    hex_bytes,
    whole_number,
)
from luxrelay.cli.options.dates import add_period, moment_ms
from luxrelay.cli.options.envelope import envelope_json, labelled
from luxrelay.cli.process.output import print_json, printable, table
from luxrelay.cli.proofs.export import add_export_options, report_export, write_export
from luxrelay.cli.proofs.verify_period import period_of
from luxrelay.errors import UsageError

if TYPE_CHECKING:
    import pyarrow as pa

    from luxrelay.archive.query.answers import ArchivedMessage, ArchivePage
    from luxrelay.archive.query.reader import ArchiveReader

_QUESTION = (
    "topic",
    "namespace",
    "sender",
    "blob",
    "from_seq",
    "to_seq",
    "from_ms",
    "to_ms",
    "descending",
)
_ALL_SEQS = (1, 2**63 - 1)
_TEXT_SHOWN = 60
_YEAR_10000_MS = 253_402_300_799_999


def register_query(actions: SubParsers) -> None:
    """Add both commands."""
    query = add_command(
        actions,
        "query",
        "query by SQL, or by topic, namespace, time, sender or blob; needs no Java",
        "luxrelay archive query --out archive "
        "--sql 'SELECT date, sum(records) FROM namespaces GROUP BY date'",
        run_query,
    )
    add_out(query)
    query.add_argument(
        "--sql", metavar="TEXT", help="a SELECT over the tables and the views chat and records"
    )
    query.add_argument(
        "--namespace", metavar="HEX", help="id of one namespace or lane, 40 hex digits"
    )
    query.add_argument("--topic", metavar="TEXT", help="a content topic, with all its lanes")
    query.add_argument(
        "--sender",
        "--key",
        metavar="WHO",
        help="an address, a key field, or a name from the table people",
    )
    query.add_argument("--blob", metavar="HEX", help="a commitment, 64 hex digits")
    sequence = whole_number(0, 2**63 - 1)
    query.add_argument(
        "--from-seq", type=sequence, default=1, metavar="N", help="first sequence number"
    )
    query.add_argument(
        "--to-seq", type=sequence, default=2**63 - 1, metavar="N", help="last sequence number"
    )
    begin, end = query.add_mutually_exclusive_group(), query.add_mutually_exclusive_group()
    begin.add_argument(
        "--from-ms", type=sequence, metavar="MS", help="earliest time, Unix milliseconds"
    )
    begin.add_argument(
        "--since",
        type=moment_ms,
        dest="from_ms",
        metavar="TIME",
        help=(
            "earliest time, as 2026-12-24, 2026-12-24T18:00+01:00, yesterday or today; UTC by "
            "default"
        ),
    )
    end.add_argument("--to-ms", type=sequence, metavar="MS", help="latest time, Unix milliseconds")
    end.add_argument(
        "--until",
        type=lambda text: moment_ms(text) - 1,
        dest="to_ms",
        metavar="TIME",
        help="before this time, in the format of --since",
    )
    query.add_argument(
        "--limit",
        type=whole_number(1, 10_000),
        default=100,
        metavar="N",
        help="records per page (default %(default)s)",
    )
    query.add_argument("--descending", action="store_true", help="newest first")
    query.add_argument(
        "--cursor",
        default="",
        metavar="HEX",
        help="continue at the nextCursor of the previous page",
    )
    query.add_argument("--proof", action="store_true", help="include a proof for each message")
    query.add_argument("--json", action="store_true", help="print JSON")
    _register_prove(actions)


def _register_prove(actions: SubParsers) -> None:
    prove = add_command(
        actions,
        "prove",
        "export a sealed period, or prove one message, for `luxrelay verify`; needs no Java",
        "luxrelay archive prove --out archive --topic /freight/1/charges --since 2027-03-01 "
        "--until 2027-04-01 > march.proof",
        _prove,
    )
    prove.add_argument(
        "content_id",
        nargs="?",
        metavar="CONTENT_ID",
        help="in place of a period: one message's contentId, from `archive query --json`",
    )
    add_out(prove)
    prove.add_argument("--topic", metavar="TEXT", help="the content topic of the period")
    add_period(prove, required=False)
    add_export_options(prove)
    prove.add_argument(
        "--without-payload",
        action="store_true",
        help="omit payloads and show only their commitments",
    )
    prove.add_argument(
        "--whole-pack",
        action="store_true",
        help="prove a record's whole pack, which discloses its other records",
    )
    prove.add_argument("--network", metavar="NAME", help="the network's name, for --bound")
    prove.add_argument("--bound", action="store_true", help="the network uses bound signatures")


def _prove(arguments: argparse.Namespace) -> int:
    from luxrelay.archive.query.reader import ArchiveReader  # noqa: PLC0415  with the extra only

    if arguments.content_id is None:
        return _prove_period(arguments)
    period = arguments.topic, arguments.since, arguments.until, arguments.seals_only or None
    if any(each is not None for each in period):
        raise UsageError("give a content id or a topic with a period, not both", where="CONTENT_ID")
    content_id = hex_bytes(arguments.content_id, 32, "CONTENT_ID")
    if arguments.bound and not arguments.network:
        raise UsageError("bound signatures need the network's name", where="--network")
    network = arguments.network if arguments.bound else None
    # Without a payload, a proof has only the header, which is the pack's.
    whole_pack = arguments.whole_pack or arguments.without_payload
    reader = ArchiveReader(arguments.out)
    proof = reader.message_proof(content_id, bound_network=network, whole_pack=whole_pack)
    if arguments.without_payload:
        proof = replace(proof, blob=None)
    elif proof.blob is None and proof.record is None:
        print("luxrelay: no relay served the payload; its commitment is shown", file=sys.stderr)
    sys.stdout.buffer.write(proof.encode())
    return 0


def _prove_period(arguments: argparse.Namespace) -> int:
    from luxrelay.archive.seals.records import ArchivedTopic  # noqa: PLC0415  with the extra only
    from luxrelay.archive.tables.folder import open_folder  # noqa: PLC0415  as above

    if None in (arguments.topic, arguments.since, arguments.until):
        what = "give --topic, --since and --until, or the content id of one message"
        raise UsageError(what, where="archive prove")
    if arguments.network or arguments.bound:
        what = "--network and --bound are for one message; seals name their network"
        raise UsageError(what, where="--network")
    period = period_of(arguments.since, arguments.until)
    records = ArchivedTopic(open_folder(arguments.out), topic_namespace(arguments.topic), period)
    for reason in records.absences():
        print(f"luxrelay: {printable(reason)}", file=sys.stderr)
    question = ExportQuestion(arguments.topic, period, records.signers)
    written = write_export(arguments, question, records, records.unsealed)
    return report_export(arguments, question, written)


def run_query(arguments: argparse.Namespace) -> int:
    """Answer one question and return the exit code."""
    from luxrelay.archive.query.reader import ArchiveReader  # noqa: PLC0415  with the extra only
    from luxrelay.archive.query.store_query import messages_json, sealed_page  # noqa: PLC0415  as above
    from luxrelay.archive.rows.schema import PEOPLE, TOPICS  # noqa: PLC0415  as above

    reader = ArchiveReader(arguments.out)
    if arguments.sql is not None:
        _refuse(arguments, "--sql", "topic", "namespace", "sender", "blob", "from_ms", "to_ms")
        rows = reader.sql(arguments.sql)
        values = _values(rows)
        if arguments.json:
            print_json([_plain(row) for row in values])
        else:
            cells = [list(map(_shown, row.values())) for row in values]
            print(table(rows.column_names, cells))
        return 0
    asked = [getattr(arguments, name) for name in _QUESTION]
    cursor = hex_bytes(arguments.cursor, None, "--cursor")
    page = sealed_page(asked, cursor, partial(_page, reader, arguments))
    if arguments.json:
        messages = messages_json(reader, page.messages, proof=arguments.proof)
        for value, each in zip(messages, page.messages, strict=True):
            value.update({} if each.is_packed else envelope_json(_signed(each)))
        print_json({"messages": messages, "nextCursor": page.next_cursor.hex()})
        return 0
    head = ("time", "namespace", "seq", "sender", "copies", "payload", "proof")
    names = reader.names(TOPICS) | reader.names(PEOPLE)
    proofs = reader.prove_all(page.messages) if arguments.proof else [None] * len(page.messages)
    lines = [
        _as_row(each, names, root=found[1] if found else b"")
        for each, found in zip(page.messages, proofs, strict=True)
    ]
    print(table(head, lines))
    if page.next_cursor:
        print(f"more: --cursor {page.next_cursor.hex()}")
    return 0


def _refuse(arguments: argparse.Namespace, given: str, *others: str) -> None:
    """Refuse options that would have no effect beside another."""
    for name in others:
        if getattr(arguments, name) is not None:
            other = "times" if name.endswith("_ms") else f"--{name}"
            raise UsageError(
                "these options cannot be combined", where=given, hint=f"leave out {other}"
            )


def _page(reader: ArchiveReader, arguments: argparse.Namespace, cursor: bytes) -> ArchivePage:
    from luxrelay.archive.query.names import addresses_of  # noqa: PLC0415  with the extra only

    limit, descending = arguments.limit, arguments.descending
    named = {
        name: hex_bytes(getattr(arguments, name), size, f"--{name}")
        for name, size in (("namespace", 20), ("blob", 32))
        if getattr(arguments, name) is not None
    }
    timed = arguments.from_ms is not None or arguments.to_ms is not None
    from_ms: int = arguments.from_ms or 0
    to_ms: int = _YEAR_10000_MS if arguments.to_ms is None else arguments.to_ms
    if (timed or "namespace" not in named) and (arguments.from_seq, arguments.to_seq) != _ALL_SEQS:
        raise UsageError(
            "a sequence range needs --namespace and excludes a time range", where="--from-seq"
        )
    if arguments.topic is not None or arguments.sender is not None:
        _refuse(arguments, "--topic or --sender", "namespace", "blob")
        return reader.search(
            parent=None if arguments.topic is None else chosen_namespace(arguments),
            senders=addresses_of(arguments.out, {arguments.sender} - {None}),
            from_ms=from_ms,
            to_ms=to_ms,
            limit=limit,
            cursor=cursor,
            descending=descending,
        )
    if descending and "blob" in named:
        raise UsageError("it cannot be used with --blob", where="--descending")
    if set(named) == {"namespace"} and not timed:
        return reader.by_namespace(
            named["namespace"],
            from_seq=arguments.from_seq,
            to_seq=arguments.to_seq,
            limit=limit,
            cursor=cursor,
            descending=descending,
        )
    if set(named) == {"blob"} and not timed:
        return reader.by_blob(named["blob"], limit=limit, cursor=cursor)
    if timed and not set(named) - {"namespace"}:
        return reader.by_time(
            from_ms,
            to_ms,
            namespace_id=named.get("namespace"),
            limit=limit,
            cursor=cursor,
            descending=descending,
        )
    raise UsageError(
        "these options cannot be combined",
        where="archive query",
        hint="give --sql, --blob, or --topic, --sender or --namespace with or without times",
    )


def _as_row(message: ArchivedMessage, names: dict[bytes, str], *, root: bytes) -> tuple[Any, ...]:
    payload, label = labelled(_signed(message))
    lane, sender = message.place.namespace_id, message.sender_address
    return (
        time_text(message.place.timestamp, "%Y-%m-%d %H:%M:%S.%f+00:00"),
        names.get(message.parent_id or lane, lane.hex()),
        message.place.seq,
        names.get(sender, sender.hex()) if sender else "–",
        message.copies,
        printable(payload.decode(errors="replace"))[:_TEXT_SHOWN] + printable(label),
        root.hex() or "–",
    )


def _signed(message: ArchivedMessage) -> bytes:
    """Return a message's blob without its KZG proofs, or a record as if it had been sent alone."""
    if message.is_packed:
        fields = Fields(message.attributes, message.id, message.key, message.deleted)
        return wrap(message.body or b"", fields.envelope(round(1000 * message.delay_s)))
    return (message.blob or b"")[: MsgHeader.decode(message.header).blob_len]


def _values(rows: pa.Table) -> list[dict[str, Any]]:
    """Return the rows of an answer, with maps as dictionaries."""
    maps = [each.name for each in rows.schema if hasattr(each.type, "key_type")]
    return [row | {x: dict(row[x]) for x in maps if row[x] is not None} for row in rows.to_pylist()]


def _plain(value: object) -> Any:
    """Return a value of an answer as JSON has it: bytes as hex, what it has no form for as text."""
    if isinstance(value, dict):
        return {str(name): _plain(each) for name, each in value.items()}
    if isinstance(value, (list, tuple)):
        return [_plain(each) for each in value]
    if isinstance(value, (bytes, bytearray)):
        return "0x" + value.hex()
    if isinstance(value, (date, datetime)):
        return value.isoformat()
    if isinstance(value, Decimal):
        return int(value) if value == value.to_integral_value() else float(value)
    if isinstance(value, float) and not isfinite(value):
        return None  # JSON has no number for it
    return value if value is None or isinstance(value, (bool, int, float, str)) else str(value)


def _shown(value: object) -> Any:
    """Return a value of an answer as a cell shows it."""
    plain = _plain(value)
    if plain is None:
        return "–"
    return json.dumps(plain) if isinstance(plain, (dict, list)) else plain
