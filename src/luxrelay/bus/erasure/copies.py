"""What a dead letter or a retry says that it is a copy of. Pure.

Either kind may hold another of either kind. Nothing is verified: who forges such a claim gets only
the own message erased.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from luxrelay.base.parsing.text import parse_json
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus.header import MsgHeader
from luxrelay.bus.namespace import topic_namespace
from luxrelay.bus.records.envelope import ENVELOPE_BYTES_MAX, RETRY_MARKERS, envelope_of
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.pack import RECORDS_MAX
from luxrelay.bus.records.record import records_of
from luxrelay.bus.records.retry import Original, original_of, originals_of
from luxrelay.errors import BusArgumentError, HeaderError, ProofError

LETTER_MARKER: Final = b'{"deadLetter": '
"""How the payload of every dead letter begins."""
COPY_MARKERS: Final = LETTER_MARKER, *RETRY_MARKERS
"""How every payload begins that names an original."""
LETTER_BYTES_READ: Final = 256 * 1024
"""The beginning of a payload in which the lines of dead letters are looked for."""

Subject = MsgHeader | Original
"""What an order is compared with."""


class _Layer(NamedTuple):
    """One line of a dead letter, or one envelope of a retry."""

    subjects: list[Subject]
    topic: bytes
    content_at: int
    """Where the copied blob begins; a retry's own envelope has its key."""
    excerpt_of: MsgHeader | None = None
    """The pack's header, if an excerpt follows in place of a blob."""


def _layers(blob: bytes, parent: bytes) -> Iterator[_Layer]:
    start = 0
    with suppress(ValueError, TypeError, KeyError, AttributeError, HeaderError, BusArgumentError):
        while start < LETTER_BYTES_READ and blob.startswith(COPY_MARKERS, start):
            if blob.startswith(LETTER_MARKER, start):
                end = blob.index(b"\n", start, LETTER_BYTES_READ)
                line = parse_json(blob[start:end])
                start, parent = end + 1, topic_namespace(line["topic"])
                header = MsgHeader.decode(from_hex(line["header"]))
                subjects: list[Subject] = [header]
                if line.get("index") in range(RECORDS_MAX):
                    subjects.append(original_of(header, line["index"]))
                is_excerpt = line.get("record") == "excerpt"
                yield _Layer(subjects, parent, start, header if is_excerpt else None)
                continue
            envelope = envelope_of(blob[start : start + ENVELOPE_BYTES_MAX])
            yield _Layer([*(found := originals_of(envelope))], parent, start)
            if not found:
                return
            start += len(envelope)


def originals(blob: bytes, parent: bytes) -> Iterator[tuple[Subject, bytes]]:
    """Yield what a message of a topic is a copy of, each with its topic."""
    for layer in _layers(blob, parent):
        yield from ((each, layer.topic) for each in layer.subjects)


def copied_keys(
    header: MsgHeader, parent: bytes, blob: bytes
) -> Iterator[tuple[Subject, bytes, str]]:
    """Yield each record key in a dead letter or a retry, after its earliest message and topic."""
    layers = list(_layers(blob[: header.blob_len], parent))
    for layer in layers:
        subjects = [each for x in layers if x.topic == layer.topic for each in x.subjects]
        earliest = min(subjects, key=lambda each: each.timestamp, default=header)
        rest = blob[layer.content_at : header.blob_len]
        with suppress(ProofError):  # half of a large letter's excerpt shows no key
            content = Excerpt.decode(layer.excerpt_of, rest) if layer.excerpt_of else rest
            keys = {record.key for record in records_of(content)}
            yield from ((earliest, layer.topic, key) for key in keys if key is not None)
