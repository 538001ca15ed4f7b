"""verify, for the export of a period; and the verdict that the exporting commands print."""

import argparse
import errno
import os
import stat
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import chain, starmap
from pathlib import Path
from typing import Any, Final

from luxrelay.base.os.system import open_file
from luxrelay.base.parsing.textfile import chunks_of, read_lines
from luxrelay.base.parsing.wire import to_hex
from luxrelay.base.times import utc_text
from luxrelay.bus.keys import VerifyKey
from luxrelay.bus.proofs.storage_receipt import peer_key
from luxrelay.bus.seals.lines import LINE_BYTES_MAX, ExportReader
from luxrelay.bus.seals.seal import TIME_MAX_MS, SealPeriod
from luxrelay.bus.seals.verdict import ExportFault, ExportVerdict, SealSummary
from luxrelay.bus.seals.verifier import ExportQuestion, verify_export
from luxrelay.cli.options.arguments import hex_bytes
from luxrelay.cli.process.output import print_json, printable
from luxrelay.cli.proofs.verified_records import verified_records
from luxrelay.errors import BusArgumentError, InputError, KeyFormatError

EXIT_CODES: Final = {"verified": 0, "failed": 1, "open": 3, "lost": 4, "unknown": 5, "partial": 6}
_SUMMARIES: Final = {
    "verified": "the export has every message that the signers' seals list, and no other",
    "failed": "the export does not prove the period",
    "open": "a signer was still expecting messages when it signed",
    "lost": "the export has what the signers have stored, but messages may not have reached them",
    "unknown": "a signer cannot tell whether it has every message",
    "partial": "for some of the content there is only the word of the export's owner",
}
_FAULTS: Final = {
    "missing": "{signer} lists {which} of sender {sender}; the export lacks {them}",
    "different": "{signer} lists other content for {which} of sender {sender}",
    "unlisted": "{signer} does not list {which} of sender {sender}",
    "invalid": "{which} of sender {sender}",
}
_SIGNERS_MAX: Final = 256
_COMPRESSED: Final = b"PK\3\4", b"\x1f\x8b", b"\x28\xb5\x2f\xfd", b"\xfd7zX", b"BZh", b"7z\xbc"
"""How files of zip, gzip, zstd, xz, bzip2 and 7-Zip begin."""


def period_of(since_ms: int, until_ms: int) -> SealPeriod:
    """Return the period of --since and --until; raises `BusArgumentError`."""
    if not since_ms < until_ms <= TIME_MAX_MS:
        raise BusArgumentError("the period must end after its start", where="--until")
    return SealPeriod(since_ms, until_ms)


def verify_period(arguments: argparse.Namespace) -> int:
    """Run `verify` with a topic and a period."""
    needed = {"--topic": arguments.topic, "--since": arguments.since, "--until": arguments.until}
    needed["--stored-by"] = arguments.stored_by or None
    if lacking := [flag for flag, value in needed.items() if value is None]:
        what = f"to verify a period, also give {' and '.join(lacking)}"
        raise BusArgumentError(
            what, hint="take them from a source that you trust, not from the file"
        )
    if arguments.root is not None or arguments.sender is not None:
        raise BusArgumentError("--root and --sender are for the proof of one message")
    period = period_of(arguments.since, arguments.until)
    if arguments.seals_only and (arguments.seals or arguments.records):
        raise BusArgumentError("--seals-only checks one file, and no messages")
    signers = _signers(arguments.stored_by)
    keys = {_erase_key(each) for each in arguments.erased_by}
    question = ExportQuestion(arguments.topic, period, signers, arguments.network or "", keys)
    verdict = _verdict(arguments, question)
    if arguments.json:
        print_json(_json(question, verdict))
    else:
        print(*verdict_lines(question, verdict, seals_only=arguments.seals_only), sep="\n")
    if verdict.faults and not verdict.messages:
        print("luxrelay: to check a file of seals alone, add --seals-only", file=sys.stderr)
    return EXIT_CODES[verdict.state]


def _verdict(arguments: argparse.Namespace, question: ExportQuestion) -> ExportVerdict:
    with ExitStack() as files:
        export, *kept = (open_export(x, files) for x in (arguments.file, *arguments.seals))
        if arguments.records is None:
            return verify_export(question, export, kept, runs=not arguments.seals_only)
        records = files.enter_context(verified_records(arguments.records))
        verdict = verify_export(question, export, kept, read=records.add)
        # Not unasked: no seal covers the records beside an erased one.
        is_accepted = arguments.allow_erased and verdict.is_whole_but_for_erasures
        if verdict.state == "verified" or is_accepted:
            records.publish()
        return verdict


def _signers(given: Sequence[str]) -> list[list[str]]:
    signers = [[key.strip() for key in each.split(",")] for each in given]
    try:
        if sum(len(list(map(peer_key, keys))) for keys in signers) > _SIGNERS_MAX:
            raise ValueError(f"{_SIGNERS_MAX} peer ids at most")  # noqa: TRY301
    except ValueError as error:
        raise BusArgumentError(f"expected {error}", where="--stored-by") from error
    return signers


def _erase_key(text: str) -> bytes:
    try:
        return VerifyKey(hex_bytes(text, None, "--erased-by")).field
    except KeyFormatError as error:
        hint = "give an entry of the firm's node.erase_keys"
        raise BusArgumentError(error.what, where="--erased-by", hint=hint) from error


def open_export(path: Path, files: ExitStack) -> ExportReader:
    """Return the reader of a file as people save it; it raises `InputError` too."""

    def lines() -> Iterator[bytes]:
        try:
            yield from read_lines(_chunks(path, files), LINE_BYTES_MAX)
        except OSError as error:
            what = f"the export cannot be read: {error.strerror or error}"
            hint = "name a file from `prove` or `archive prove`"
            raise InputError(what, where=str(path), hint=hint) from error

    return ExportReader(lines(), str(path))


def _chunks(path: Path, files: ExitStack) -> Iterator[bytes]:
    file = files.enter_context(open(path, "rb", opener=_open_at_once))  # noqa: SIM115
    if (start := file.read(len(_COMPRESSED[0]))).startswith(_COMPRESSED):
        raise OSError(errno.EILSEQ, "it is compressed: unpack it first")
    return chain([start], chunks_of(file))


def _open_at_once(path: str, flags: int) -> int:
    """Open a file or a pipe; a pipe that nobody writes to is empty, and is not waited for."""
    handle = open_file(Path(path), flags)
    if not stat.S_ISREG(os.fstat(handle).st_mode):
        os.set_blocking(handle, True)
    return handle


def verdict_lines(
    question: ExportQuestion, verdict: ExportVerdict, *, seals_only: bool = False
) -> Iterator[str]:
    """Yield a verdict for people, with the findings before the evidence."""
    if seals_only and verdict.state == "verified":
        yield "sealed: the seals bind the whole period; no message was checked"
    elif verdict.state == "verified" and (verdict.erased or verdict.erased_records):
        yield f"verified: {_SUMMARIES['verified']}, but for what was erased by order"
    else:
        yield f"{verdict.state}: {_SUMMARIES[verdict.state]}"
    network = f" in the network {verdict.network}" * bool(verdict.network)
    yield from finding_lines(verdict)
    rows = [
        *_on_trust(verdict),
        ("topic", question.topic + network),
        ("period", _times(*question.period)),
    ]
    if not seals_only:
        rows.append(("records", _records_text(verdict)))
    rows += (("seal", _seal_text(each)) for each in verdict.seals)
    if verdict.other_signers:
        rows.append(("ignored", f"the seals of {', '.join(sorted(verdict.other_signers))}"))
    yield from starmap(_row, rows)


def finding_lines(verdict: ExportVerdict) -> Iterator[str]:
    """Yield the lines of a verdict that say what is wrong or in doubt."""
    return starmap(_row, _findings(verdict))


def _row(name: str, text: str) -> str:
    return f"{name:10} {printable(text)}"


def _findings(verdict: ExportVerdict) -> Iterator[tuple[str, str]]:
    for signer, period in verdict.unsealed:
        yield "no seal", f"of {signer} for {_times(*period)}"
    for _, period in verdict.unbound:
        yield "not kept", f"no seal from --seals has closed {_times(*period)}"
    for fault, ranges in verdict.faults.items():
        yield fault.kind, _fault_text(fault, ranges)
    if verdict.unshown:
        yield "and", f"{verdict.unshown:,} further faults"
    for signer, (kind, since_ms, until_ms, cause) in verdict.doubts:
        yield kind, f"{_times(since_ms, until_ms)}, says {signer}: {cause}"


def _erasures(verdict: ExportVerdict) -> Iterator[tuple[str, str]]:
    """Yield what was erased, and on whose orders."""
    for count, unit, rest in (
        (verdict.erased, "message", verdict.uncompared),
        (verdict.erased_records, "packed record", verdict.excerpted),
    ):
        if count:
            others = f"; {rest:,} beside them can no longer be compared with the seals"
            yield "erased", f"{count:,} {unit}{'s' * (count > 1)}" + others * bool(rest)
    for key in sorted(verdict.erased_by):
        yield "ordered", f"by {key.hex()}"
    if verdict.unordered and (verdict.erased_by or verdict.other_erase_keys):
        yield (
            "unordered",
            f"{verdict.unordered:,} of them, which no order of a named signing key explains",
        )
        for key in sorted(verdict.other_erase_keys):
            yield "ignored", f"the orders of {key.hex()}, which --erased-by does not name"


def _on_trust(verdict: ExportVerdict) -> Iterator[tuple[str, str]]:
    """Yield what not every signer vouches for."""
    yield from _erasures(verdict)
    if verdict.contested:
        cause = "their sender has signed a sequence twice, and a signer may have lost one"
        yield "contested", f"{_messages(verdict.contested)} cannot be compared: {cause}"
    if verdict.without_payload:
        yield (
            "omitted",
            f"the payloads of {_messages(verdict.without_payload)}, plain or packed",
        )
    if verdict.unsigned:
        what = "with a fee proof or a sidecar reference that no signature covers"
        yield "unsigned", f"{_messages(verdict.unsigned)} {what}"
    for signer, period in verdict.withheld:
        yield "withheld", f"{signer} may have stored retries of its own firm in {_times(*period)}"
    if verdict.unvouched:
        yield "unvouched", f"{_messages(verdict.unvouched)}, which no required signer lists"
    if verdict.retries:
        yield "retries", f"{_messages(verdict.retries)}, which only their own firm's seals list"


def _fault_text(fault: ExportFault, ranges: Sequence[tuple[int, int]]) -> str:
    numbers = ", ".join(f"{a}" if a == b else f"{a} to {b}" for a, b in ranges)
    is_one = numbers.isdigit()
    text = _FAULTS[fault.kind].format(
        signer=fault.signer,
        which=f"{'sequence' if is_one else 'sequences'} {numbers}",
        sender=fault.sender.hex(),
        them="it" if is_one else "them",
    )
    return text + f" ({fault.cause})" * bool(fault.cause)


def _seal_text(seal: SealSummary) -> str:
    others = [each for each in seal.sources if each != seal.signer]
    notes = [
        f"{seal.signer} for {utc_text(seal.period.since_ms)[:10]}",
        f"signed {utc_text(seal.issued_ms)} UTC",
        *[f"after waiting for {' '.join(others)}"] * bool(others),
        *["without its firm's retries"] * (not seal.has_retries),
        *["from --seals"] * seal.is_kept,
    ]
    return ", ".join(notes)


def _records_text(verdict: ExportVerdict) -> str:
    if verdict.without_payload:  # a header does not say how many records its message has
        return f"at least {verdict.records:,}"
    if verdict.records == verdict.messages:
        return f"{verdict.records:,}"
    return f"{verdict.records:,}, in {_messages(verdict.messages)}"


def _messages(count: int) -> str:
    return "1 message" if count == 1 else f"{count:,} messages"


def _times(since_ms: int, until_ms: int) -> str:
    return f"{utc_text(since_ms)} to {utc_text(until_ms)} UTC"


def _json(question: ExportQuestion, verdict: ExportVerdict) -> dict[str, Any]:
    def times(since_ms: int, until_ms: int) -> dict[str, int]:
        return {"sinceMs": since_ms, "untilMs": until_ms}

    seals = [
        {"signer": x.signer, **times(*x.period), "issuedMs": x.issued_ms, "sources": x.sources}
        | {"retriesListed": x.has_retries, "kept": x.is_kept}
        for x in verdict.seals
    ]
    faults = [
        {"kind": x.kind, "signer": x.signer or None, "senderAddress": to_hex(x.sender)}
        | {"namespaceId": to_hex(x.lane), "sequences": ranges, "cause": x.cause}
        for x, ranges in verdict.faults.items()
    ]
    doubts = [
        {"kind": x.kind, "signer": signer, **times(x.since_ms, x.until_ms), "cause": x.cause}
        for signer, x in verdict.doubts
    ]
    return {
        "state": verdict.state,
        "topic": question.topic,
        "network": verdict.network or None,
        **times(*question.period),
        "messages": verdict.messages,
        "records": verdict.records,
        "seals": seals,
        "ignoredSigners": sorted(verdict.other_signers),
        "unsealed": [{"signer": signer, **times(*period)} for signer, period in verdict.unsealed],
        "notKept": [times(*period) for _, period in verdict.unbound],
        "faults": faults,
        "furtherFaults": verdict.unshown,
        "doubts": doubts,
        "erased": verdict.erased,
        "uncompared": verdict.uncompared,
        "erasedRecords": verdict.erased_records,
        "uncomparedRecords": verdict.excerpted,
        "unordered": verdict.unordered,
        "erasedBy": sorted(map(to_hex, verdict.erased_by)),
        "ignoredEraseKeys": sorted(map(to_hex, verdict.other_erase_keys)),
        "contested": verdict.contested,
        "withoutPayload": verdict.without_payload,
        "unsigned": verdict.unsigned,
        "withheld": [{"signer": signer, **times(*period)} for signer, period in verdict.withheld],
        "retries": verdict.retries,
        "unvouched": verdict.unvouched,
    }
