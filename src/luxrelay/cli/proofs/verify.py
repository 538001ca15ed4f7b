"""verify: check the proof of a message or of a period offline; the client's wheel is enough."""

import argparse
from pathlib import Path
from typing import Any, Final

from luxrelay.base.os import fs
from luxrelay.base.parsing.textfile import read_utf8
from luxrelay.base.parsing.wire import to_hex
from luxrelay.base.times import time_text
from luxrelay.bus.encryption.records import is_encrypted
from luxrelay.bus.inclusion import FILE_BYTES_MAX, MessageProof
from luxrelay.bus.records.envelope import MessageEnvelope, unwrap, wrap
from luxrelay.bus.records.fields import Fields
from luxrelay.bus.records.record import records_of
from luxrelay.bus.seals.lines import FORMAT
from luxrelay.cli.options.arguments import SubParsers, add_command, hex_bytes, local_path
from luxrelay.cli.options.dates import add_period
from luxrelay.cli.options.envelope import labelled
from luxrelay.cli.process.output import print_json, printable
from luxrelay.cli.proofs.verify_period import verify_period
from luxrelay.errors import InputError, ProofError

_TEXT_SHOWN: Final = 200


def register(commands: SubParsers) -> None:
    """Add the command."""
    parser = add_command(
        commands,
        "verify",
        "verify a proof offline; exit 1 if it is invalid, and for a period 3 (open), 4 (lost), "
        "5 (unknown) or 6 (content on its owner's word)",
        "luxrelay verify day.proof --topic /orders --since 2027-03-01 --until 2027-03-02 "
        "--stored-by PEER_ID",
        _verify,
    )
    parser.add_argument("file", type=local_path, metavar="FILE", help="the proof")
    parser.add_argument("--root", metavar="HEX", help="the day's root, from a source you trust")
    parser.add_argument(
        "--sender", metavar="HEX", help="the expected sender: an address or key field"
    )
    parser.add_argument(
        "--stored-by",
        action="append",
        default=[],
        metavar="PEER_ID",
        help="a relay that must have signed; repeatable. For a period, commas separate the relays "
        "or former keys of one firm, of which any will do",
    )
    parser.add_argument("--topic", help="verify the export of a period of this topic")
    add_period(parser, required=False)
    parser.add_argument(
        "--seals",
        action="append",
        default=[],
        type=local_path,
        metavar="FILE",
        help="an earlier export, whose seals this one must satisfy too; repeatable. Together they "
        "must close the whole period",
    )
    parser.add_argument(
        "--erased-by",
        action="append",
        default=[],
        metavar="HEX",
        help="a key of node.erase_keys whose signed orders explain absent messages and records; "
        "repeatable",
    )
    parser.add_argument("--network", metavar="NAME", help="the network that the seals must be of")
    parser.add_argument(
        "--seals-only",
        action="store_true",
        help="check that a file from `prove --seals-only` binds the period, and no messages",
    )
    parser.add_argument(
        "--records",
        type=local_path,
        metavar="FILE",
        help="write the period's records to this new file as JSON lines, if the exit code is 0",
    )
    parser.add_argument(
        "--allow-erased",
        action="store_true",
        help="write --records also if erasures are the only finding; the exit code stays 6",
    )
    parser.add_argument("--json", action="store_true", help="print JSON")


def _verify(arguments: argparse.Namespace) -> int:
    named = arguments.topic, arguments.since, arguments.until, arguments.network, arguments.records
    lists = arguments.seals, arguments.erased_by
    if any(lists) or arguments.seals_only or any(each is not None for each in named):
        return verify_period(arguments)
    root = None if arguments.root is None else hex_bytes(arguments.root, 32, "--root")
    sender = None if arguments.sender is None else hex_bytes(arguments.sender, None, "--sender")
    try:
        if _is_export(arguments.file):
            hint = "give --topic, --since, --until and --stored-by"
            raise ProofError("this file is the export of a period", hint=hint)
        proof = MessageProof.decode(read_utf8(arguments.file, FILE_BYTES_MAX))
    except OSError as error:
        raise InputError(
            f"the proof cannot be read: {error.strerror or error}",
            where=str(arguments.file),
            hint="name a file from `archive prove`, `pub --proof` or proof()",
        ) from error
    proof.check(root)
    header = proof.header
    if sender not in {None, header.sender_address, header.sender_pub_key}:
        raise ProofError(f"the sender is {header.sender_address.hex()}", where="--sender")
    if lacking := [each for each in arguments.stored_by if each not in proof.stored_by]:
        raise ProofError(f"it has no storage receipt of {lacking[0][:60]}", where="--stored-by")
    if not arguments.json:
        _print(proof, compared=root is not None)
        return 0
    record = proof.record
    blob = _blob(proof)
    print_json(
        {
            "contentId": to_hex(header.content_id if record is None else record.content_id),
            "senderAddress": to_hex(header.sender_address),
            "boundNetwork": proof.bound_network,
            "topic": proof.topic,
            "namespaceId": to_hex(header.namespace_id),
            "seq": header.seq,
            "timestamp": header.timestamp,
            "blobCommitment": to_hex(header.blob_commitment),
            "blob": None if blob is None else to_hex(blob),
            **_content_json(_content(proof)),
            **({"encrypted": True} if _is_encrypted(proof) else {}),
            "index": None if record is None else record.place,
            "root": None if proof.inclusion is None else to_hex(proof.root),
            "rootCompared": root is not None,
            "storedBy": list(proof.stored_by),
        }
    )
    return 0


def _blob(proof: MessageProof) -> bytes | None:
    """Return the blob; for a record, the one that it would have as a message of its own."""
    if (record := proof.record) is None:
        return proof.blob
    fields = Fields(record.attributes, record.id, record.key, record.deleted)
    return wrap(record.payload, fields.envelope())


def _without_kzg_proofs(proof: MessageProof) -> bytes | None:
    blob = _blob(proof)
    return blob[: proof.header.blob_len] if blob and proof.record is None else blob


def _is_encrypted(proof: MessageProof) -> bool:
    blob = _without_kzg_proofs(proof)
    return blob is not None and is_encrypted(records_of(blob)[0].payload)


def _content(proof: MessageProof) -> bytes | None:
    """Return the blob in clear text; None if it is left out, or encrypted and not disclosed."""
    if (record := proof.disclosed()) is not None:
        fields = Fields(record.attributes, record.id, record.key, record.deleted)
        return wrap(record.payload, fields.envelope())
    return None if _is_encrypted(proof) else _without_kzg_proofs(proof)


def _content_json(blob: bytes | None) -> dict[str, Any]:
    """Return what the sender gave to `publish`; all is null if the proof leaves the payload out."""
    envelope, payload = unwrap(blob or b"")
    envelope = envelope or MessageEnvelope()
    shown = {
        "payload": to_hex(payload),
        "key": envelope.key,
        "id": envelope.id,
        "deleted": envelope.deleted,
        "attributes": dict(envelope.attributes),
    }
    return dict.fromkeys(shown) if blob is None else shown


def _is_export(path: Path) -> bool:
    if not fs.is_file(path):
        return False
    with path.open("rb") as file:
        return FORMAT.encode() in file.read(128).replace(b"\0", b"")  # also in UTF-16


def _print(proof: MessageProof, *, compared: bool) -> None:
    """Print what is proven, and what the file only claims."""
    header, place = proof.header, proof.inclusion
    network = f" for the network {proof.bound_network}" if proof.bound_network else ""
    payload = f"left out; its commitment is {header.blob_commitment.hex()}"
    record, size = proof.record, header.blob_len
    if _is_encrypted(proof):
        payload = "encrypted, and not disclosed"
    if (blob := _content(proof)) is not None:
        data, label = labelled(blob)
        size = len(data)
        more = "…" if len(data) > _TEXT_SHOWN else ""
        payload = repr(data[:_TEXT_SHOWN].decode(errors="replace")) + more + label
    rows = {
        "signed by": header.sender_address.hex() + network,
        "signed at": f"{time_text(header.timestamp)} by the sender's clock",
        "sequence": f"{header.seq} in {proof.topic or header.namespace_id.hex()}",
        "payload": f"{size:,} bytes, {payload}",
    }
    if proof.data_key is not None:
        rows["disclosed"] = (
            "the signed ciphertext has this text, whether or not readers could open it"
        )
    if record is not None:
        rows["record"] = (
            f"{record.place + 1:,} of {record.records:,} in a pack, as its sender signed"
        )
    if place is None:
        rows["stored by"] = ", ".join(proof.stored_by) or "no relay has signed for it in this file"
    else:
        relays = ", ".join(each.relay for each in proof.receipts) or "none"
        which = ("" if record is None else "the pack is ") + f"{place.index + 1:,}"
        rows |= {
            "place": f"{which} of {place.count:,} under the root {proof.root.hex()}",
            "root": "equals --root" if compared else "NOT COMPARED: give the archive's with --root",
            "relays": f"unsigned, as the file claims: {relays}",
        }
    for name, text in rows.items():
        print(f"{name:10} {printable(text)}")
