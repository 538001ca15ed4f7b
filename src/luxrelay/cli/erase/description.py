"""What the command says of a relay's findings, and why it may refuse to sign their orders."""

import argparse
from collections.abc import Iterable, Mapping, Sequence

from luxrelay.base.times import time_text
from luxrelay.cli.process.output import printable, table
from luxrelay.errors import UsageError
from luxrelay.node.erasure.findings import Findings


def text_of(found: Findings, until_ms: int) -> str:
    """Return the preview."""
    rows = found.rows
    lines = [table(("topic", "sender", "sequence", "signed at", "bytes"), rows)] if rows else []
    if more := found.messages + found.dead_letters + found.records - len(rows):
        lines.append(f"and {more:,} more")
    lines += map(printable, found.samples)
    records = f"records: {found.records:,}, " * bool(found.records)
    lines.append(
        f"at this relay the order deletes {records}messages: {found.messages:,}, "
        f"dead letters: {found.dead_letters:,}; it covers what was signed up to "
        f"{time_text(until_ms)}, also at the peers"
    )
    remarks = (
        (found.retries, "retries go with their originals: {:,} of these messages"),
        (found.ahead, "what is dated in the future gets an order of its own: {:,} of them"),
        (found.packed_records, "packs are deleted whole: {:,} records go with these messages"),
        (found.staying, "the other records of their packs stay: {:,}"),
        (
            found.unlisted,
            "the orders have no room to list {:,}; exports cannot prove their erasure",
        ),
    )
    return "\n".join(lines + [text.format(count) for count, text in remarks if count])


def json_of(found: Findings, names: Mapping[str, str], until_ms: int) -> dict[str, object]:
    """Return the preview for ``--json``; ``names`` has each target as it was typed."""
    return {
        "messages": found.messages,
        "records": found.records,
        "deadLetters": found.dead_letters,
        "retries": found.retries,
        "packedRecords": found.packed_records,
        "unmatched": [names.get(each, each) for each in found.unmatched],
        "samePayload": found.lookalikes,
        "originals": found.originals,
        "untilMs": until_ms,
    }


def refusal_of(
    arguments: argparse.Namespace, found: Findings, names: Mapping[str, str]
) -> UsageError | None:
    """Refuse before an order is given: relays would confirm it, and it cannot be taken back."""
    unknown = [names.get(each, each) for each in found.unknown]
    if not arguments.whole_pack:
        return _pack_refusal(found) or _refusal(arguments, found, unknown)
    if unknown:
        what = f"nothing was erased: this relay has no message for {unknown[0]}"
        return UsageError(what, hint="check the spelling, or give the order where the pack is")
    return _refusal(arguments, found, unknown)


def _refusal(
    arguments: argparse.Namespace, found: Findings, unmatched: Sequence[str]
) -> UsageError | None:
    if unmatched and not arguments.allow_unmatched:
        return UsageError(
            f"nothing was erased: this relay has no message for {', '.join(unmatched)}",
            hint="check the spelling; if only a peer or an archive has them, add --allow-unmatched",
        )
    if arguments.keep_copies:
        return None
    if found.originals:
        jobs = _message_options(found.originals)
        return UsageError(
            "nothing was erased: a dead letter or a retry was named, and its job would stay",
            hint=f"{'give' if arguments.whole_pack else 'add'} {jobs}, or --keep-copies",
        )
    if found.lookalikes:
        return UsageError(
            "nothing was erased: messages with the payload of a dead letter would stay, and may be "
            "retries that name no original",
            hint=f"first erase them with {_message_options(found.lookalikes)}, or add "
            "--keep-copies",
        )
    return None


def _pack_refusal(found: Findings) -> UsageError | None:
    """Refuse an order that would take other records along, or would leave a named one."""
    if found.named_packs:
        name = found.named_packs[0]
        why = f"{name} is the id of a pack"
        instead = "give the id of a record, as `luxrelay sub --json` prints it"
    elif found.inseparable:
        name = found.inseparable[0]
        why = f"the pack of {name} has no valid second signature, so it can only be erased whole"
        instead = "leave this id out"
    else:
        return None
    hint = f"{instead}. If all records of that pack may go, erase it in a command of its own: "
    return UsageError(f"nothing was erased: {why}", hint=f"{hint}--message {name} --whole-pack")


def _message_options(ids: Iterable[str]) -> str:
    return " ".join(f"--message {each}" for each in ids)
