"""Vectors of storage receipts, and of the frames by which relays ask each other for them."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.bus import MsgHeader
from luxrelay.bus.proofs.storage_proof import ProofTree
from luxrelay.bus.proofs.storage_receipt import (
    MESSAGES_MAX,
    StorageReceipt,
    content_ids,
    statement,
    tally,
)
from luxrelay.errors import FrameError
from luxrelay.node.cluster.replicas.wire import Answer, Ask, Copy, decode
from luxrelay.sync.messages import WireMessage
from luxrelay.testing.cases.case import Case, Json
from luxrelay.testing.messages import NAMESPACE, message_line, signing_key

_NONCE: Final = bytes(range(16))


def files() -> Iterator[tuple[str, list[Case]]]:
    """Yield the files."""
    messages = [WireMessage(header=m.header.encode(), blob=m.blob) for m in message_line(3)]
    receipts = list(_receipt_cases([each.header for each in messages]))
    yield "valid-receipts", [each for each in receipts if not each.expect["refused"]]
    yield "reject-receipts", [each for each in receipts if each.expect["refused"]]
    frames = list(_frame_cases(messages))
    yield "valid-frames", [each for each in frames if each.expect["wellFormed"]]
    yield "reject-frames", [each for each in frames if not each.expect["wellFormed"]]


def _receipt_cases(headers: list[bytes]) -> Iterator[Case]:
    ids = content_ids(headers)
    keys = [signing_key(number=number) for number in (70, 71, 72)]
    one, two, untrusted = (StorageReceipt.signed(key, _NONCE, ids, (0, 1, 2)) for key in keys)
    part = StorageReceipt.signed(keys[1], _NONCE, ids, (0, 2))
    tree = ProofTree([bytes(32), statement(_NONCE, ids), bytes(range(32))], b"seed")
    shared = replace(two, signature=keys[1].sign(tree.root), path=tree.path(1))
    for name, second, copies, refused in (
        ("a signature of a commit", shared, [2, 2, 2], 0),
        ("the path of another request", replace(shared, path=tree.path(0)), [1, 1, 1], 1),
        ("a short path", replace(shared, path=shared.path[:-32]), [1, 1, 1], 1),
        ("two relays", two, [2, 2, 2], 0),
        ("a part of the batch", part, [2, 1, 2], 0),
        ("a relay that is not trusted", untrusted, [1, 1, 1], 0),
        ("one relay twice", one, [1, 1, 1], 1),
        ("signed by another key", replace(untrusted, relay=two.relay), [1, 1, 1], 1),
        ("another nonce", StorageReceipt.signed(keys[1], bytes(16), ids, (0, 1, 2)), [1, 1, 1], 1),
        ("other positions", replace(part, messages=(0, 1)), [1, 1, 1], 1),
        ("a position twice", StorageReceipt.signed(keys[1], _NONCE, ids, (0, 0)), [1, 1, 1], 1),
        ("a position past the batch", replace(two, messages=(0, 1, 3)), [1, 1, 1], 1),
        ("a negative position", replace(two, messages=(-3, 1, 2)), [1, 1, 1], 1),
        ("no position", StorageReceipt.signed(keys[1], _NONCE, ids, ()), [1, 1, 1], 1),
        ("a short signature", replace(two, signature=two.signature[:-1]), [1, 1, 1], 1),
    ):
        given = {
            "headers": [to_hex(each) for each in headers],
            "nonce": to_hex(_NONCE),
            "trusted": [one.relay, two.relay],
            "storageReceipts": [one.to_json(), second.to_json()],
        }
        yield Case(name, given, {"copies": copies, "refused": refused})


def _frame_cases(messages: list[WireMessage]) -> Iterator[Case]:
    ids = [MsgHeader.decode(each.header).content_id for each in messages]
    ask = Ask(7, _NONCE, [NAMESPACE] * 3, ids).encode()
    answer = Answer(7, bytes([1, 0, 2]), b"\x5a" * 64).encode()
    copy = Copy(NAMESPACE, [*messages[:2], replace(messages[2], sidecar=b"\x01\x02")]).encode()
    for name, frame in (("ask", ask), ("answer", answer), ("copy", copy)):
        yield Case(name, {"frame": to_hex(frame)}, {"wellFormed": True, "type": name})
    for name, frame in (
        ("empty", b""),
        ("type 3", b"\x03" + ask[1:]),
        ("an ask for nothing", ask[:21]),
        ("an ask that is cut", ask[:-1]),
        ("an answer about nothing", answer[:69]),
        ("an answer with state 3", answer + b"\x03"),
        ("an answer about 1,025 messages", answer[:69] + bytes(MESSAGES_MAX + 1)),
        ("a copy of nothing", copy[:21]),
        ("a copy that is cut", copy[:-1]),
        ("a byte after a copy", copy + b"\x00"),
    ):
        yield Case(name, {"frame": to_hex(frame)}, {"wellFormed": False})


def answer(given: Json) -> Json:
    """Return the fields of a frame, or how many trusted relays have signed for each message."""
    if "frame" in given:
        return _fields(from_hex(given["frame"]))
    signers, refused = tally(
        map(StorageReceipt.of, given["storageReceipts"]),
        from_hex(given["nonce"]),
        ids := content_ids(map(from_hex, given["headers"])),
        given["trusted"],
    )
    copies = [len(each) for each in signers]
    return {"contentIds": [to_hex(each) for each in ids], "copies": copies, "refused": refused}


def _fields(data: bytes) -> Json:
    try:
        frame = decode(data)
    except FrameError:
        return {"wellFormed": False}
    fields: Json
    if isinstance(frame, Ask):
        asked = [[to_hex(a), to_hex(b)] for a, b in zip(frame.parents, frame.ids, strict=True)]
        fields = {"number": frame.number, "nonce": to_hex(frame.nonce), "messages": asked}
    elif isinstance(frame, Answer):
        signature = to_hex(frame.signature)
        fields = {"number": frame.number, "signature": signature, "states": list(frame.holdings)}
    else:
        copied = [[to_hex(m.header), to_hex(m.blob), to_hex(m.sidecar)] for m in frame.messages]
        fields = {"parent": to_hex(frame.parent), "messages": copied}
    return {"wellFormed": True, "type": type(frame).__name__.lower(), **fields}
