"""Vectors of the message envelope, which carries attributes, an id and a delay in a blob."""

from collections.abc import Iterator

from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.bus.records.envelope import (
    ATTRIBUTES_MAX,
    DELAY_MS_MAX,
    ENVELOPE_BYTES_MAX,
    MARKER,
    MessageEnvelope,
    unwrap,
    wrap,
)
from luxrelay.testing.cases.case import Case, Json


def files() -> Iterator[tuple[str, list[Case]]]:
    """Yield the files."""
    most = [(b"a%d" % number, b"") for number in range(ATTRIBUTES_MAX)]
    room = ENVELOPE_BYTES_MAX - len(unchecked_envelope((b"a", b"")))
    json_type = b"content-type", b"application/json"
    valid = (
        ("one attribute", unchecked_envelope(json_type), b"{}"),
        ("an id", unchecked_envelope(job_id=b"order-17"), b"x"),
        ("a delay", unchecked_envelope(delay_ms=60_000), b"x"),
        ("all three", unchecked_envelope(json_type, (b"b", b"2"), job_id=b"17", delay_ms=1), b"{}"),
        (
            "a dead letter that was put back",
            unchecked_envelope(json_type, job_id=b"17", flags=1),
            b"{}",
        ),
        ("an empty value and no payload", unchecked_envelope((b"a", b"")), b""),
        ("names that differ in case", unchecked_envelope((b"b", b"1"), (b"B", b"2")), b"x"),
        (
            "names of JavaScript's objects",
            unchecked_envelope((b"__proto__", b"1"), (b"toString", b"2")),
            b"x",
        ),
        (
            "any text",
            unchecked_envelope((b"a", "\ufeffé\n\x1b[0m😀".encode()), job_id="\ufeffü".encode()),
            b"x",
        ),
        (
            "a payload that begins with the marker",
            unchecked_envelope(),
            unchecked_envelope(job_id=b"inner") + b"x",
        ),
        (
            "the longest name and id",
            unchecked_envelope((b"n" * 255, b"v"), job_id=b"i" * 255),
            b"x",
        ),
        ("the longest delay", unchecked_envelope(delay_ms=DELAY_MS_MAX), b"x"),
        ("the most attributes", unchecked_envelope(*most), b"x"),
        ("the largest envelope", unchecked_envelope((b"a", b"v" * room)), b"x"),
    )
    cases = [
        _case(name, head + payload, payload=to_hex(payload), written=to_hex(head + payload))
        for name, head, payload in valid
    ]
    cases.append(
        _case("unknown flags", unchecked_envelope(job_id=b"17", flags=0xFC) + b"x", retry=False)
    )
    cases.append(_case("an empty envelope", unchecked_envelope() + b"x", written=to_hex(b"x")))
    yield "valid-envelopes", cases
    malformed = (
        ("no marker", b"payload"),
        ("another version", unchecked_envelope(json_type).replace(b"envelope.1", b"envelope.2")),
        ("the marker alone", MARKER),
        ("a delay that is cut", MARKER + bytes(5)),
        ("no id length", MARKER + bytes(9)),
        ("an id that is cut", unchecked_envelope(job_id=b"order-17")[:-2]),
        ("no count", unchecked_envelope()[:-1]),
        ("a missing attribute", unchecked_envelope()[:-1] + b"\x01"),
        ("a value length that is cut", unchecked_envelope((b"a", b""))[:-1]),
        ("a value that is cut", unchecked_envelope(json_type)[:-1]),
        ("an empty name", unchecked_envelope((b"", b"v"))),
        ("a name with a space", unchecked_envelope((b"a b", b"v"))),
        ("a name with an equals sign", unchecked_envelope((b"a=b", b"v"))),
        ("a name that ends in a line feed", unchecked_envelope((b"a\n", b"v"))),
        ("a name that is not ASCII", unchecked_envelope(("é".encode(), b"v"))),
        ("a repeated name", unchecked_envelope((b"a", b"1"), (b"a", b"1"))),
        ("a value that is not UTF-8", unchecked_envelope((b"a", b"\xff"))),
        ("a value with a surrogate", unchecked_envelope((b"a", b"\xed\xa0\x80"))),
        ("a value with a zero byte", unchecked_envelope((b"a", b"x\0"))),
        ("an id that is not UTF-8", unchecked_envelope(job_id=b"\xc3")),
        ("an id with a zero byte", unchecked_envelope(job_id=b"\0")),
        ("too long a delay", unchecked_envelope(delay_ms=DELAY_MS_MAX + 1)),
        ("too many attributes", unchecked_envelope(*most, (b"z", b""))),
        ("too large an envelope", unchecked_envelope((b"a", b"v" * (room + 1)))),
    )
    rejected = [Case(x, {"blob": to_hex(blob)}, {"wellFormed": False}) for x, blob in malformed]
    yield "reject-envelopes", rejected


def unchecked_envelope(
    *attributes: tuple[bytes, bytes], job_id: bytes = b"", delay_ms: int = 0, flags: int = 0
) -> bytes:
    """Return an envelope without checking it."""
    fixed = bytes([flags]) + delay_ms.to_bytes(8) + bytes([len(job_id)]) + job_id
    pairs = (bytes([len(x)]) + x + len(value).to_bytes(2) + value for x, value in attributes)
    return MARKER + fixed + bytes([len(attributes)]) + b"".join(pairs)


def _case(name: str, blob: bytes, **expected: object) -> Case:
    return Case(name, {"blob": to_hex(blob)}, {"wellFormed": True, **expected})


def answer(given: Json) -> Json:
    """Return the envelope and the payload in a blob, and the blob that a sender makes of them."""
    envelope, payload = unwrap(from_hex(given["blob"]))
    return {"wellFormed": False} if envelope is None else _fields(envelope, payload)


def _fields(envelope: MessageEnvelope, payload: bytes) -> Json:
    return {
        "wellFormed": True,
        "attributes": [list(each) for each in envelope.attributes.items()],
        "id": envelope.id,
        "delayMs": envelope.delay_ms,
        "retry": envelope.retry,
        "payload": to_hex(payload),
        "written": to_hex(wrap(payload, envelope)),
    }
