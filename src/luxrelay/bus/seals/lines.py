"""The lines of an export, and `ExportReader`, which checks their form and their order."""

import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any, Final, NamedTuple

from luxrelay.base import times
from luxrelay.base.os.formats import check_version
from luxrelay.base.parsing.text import clean, parse_json
from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.bus import constants as c
from luxrelay.bus.erasure.orders import Order
from luxrelay.bus.header import MsgHeader, TFHESidecarRef
from luxrelay.bus.records.announcement import is_new_pack
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.seals.seal import TIME_MAX_MS, Seal, SealPeriod, read_note
from luxrelay.errors import HeaderError, ProofError

FORMAT: Final = "luxrelay-proof/3"
LINE_BYTES_MAX: Final = 2 * c.MAX_BLOB_BYTES + 1024 * 1024
"""The largest payload in hex, and the rest."""
_EMPTY_LINES_MAX: Final = 1000
"""The most empty lines in a row; without a limit an endless stream of them would never be
refused."""
_FORMAT: Final = re.compile("luxrelay-proof/([1-9][0-9]{0,8})")
_MEMBERS: Final[dict[str, dict[str, Any]]] = {
    "format": {"format": str, "topic": str, "sinceMs": int, "untilMs": int},
    "day": {"day": str},
    "seal": {"seal": str},
    "excerpt": {"header": str, "excerpt": str},
    "pack": {"header": str, "pack": str},
    "header": {"header": str, "blob": str | None},
    "erased": {"erased": str, "first": int, "last": int},
    "order": {"order": str},
    "end": {"end": bool},
}
"""Maps each kind of line to its members with their types."""
_MESSAGE_KINDS: Final = "header", "excerpt", "pack"
_NO_SIDECAR: Final = TFHESidecarRef(commitment=c.ZERO_HASH, epoch=0)
_ONE_MESSAGE: Final = "this file is the proof of one message, or no export of a period"
_INDENTED: Final = "this file is the proof of one message, or an export whose JSON was indented"
_CUT_SHORT: Final = "it was cut short; get it again"
_SAVED_AGAIN: Final = (
    "if the file was cut short, or a mail program or an editor has wrapped or changed its lines, "
    "get it again, as an attachment or compressed"
)

type Content = bytes | Excerpt | None
"""A message's payload, what erasures have left of its pack, or nothing."""


class ErasedRange(NamedTuple):
    """Sequences of a lane that were erased, by the word of the export's owner."""

    lane: bytes
    first: int
    last: int


def head_line(topic: str, period: SealPeriod) -> bytes:
    """Return the first line."""
    return _line(format=FORMAT, topic=topic, sinceMs=period.since_ms, untilMs=period.until_ms)


def day_line(period: SealPeriod) -> bytes:
    """Return the line that begins a day."""
    return _line(day=day_text(period))


def seal_line(note: str) -> bytes:
    """Return the line of one part of a seal."""
    return _line(seal=note)


def message_line(header: MsgHeader, blob: Content) -> bytes:
    """Return the line of a message; None leaves its payload out."""
    if isinstance(blob, Excerpt):
        return _line(header=to_hex(header.encode()), excerpt=to_hex(blob.encode()))
    payload = b"null" if blob is None else b'"0x%b"' % blob.hex().encode()
    # An older verifier refuses this member, and would list such a `blob` as one plain record.
    member = b"pack" if is_new_pack(blob) else b"blob"
    return b'{"header":"0x%b","%b":%b}\n' % (header.encode().hex().encode(), member, payload)


def signed_part(header: MsgHeader) -> MsgHeader:
    """Return a header without the fee proof and the sidecar reference.

    Neither a literal signature nor a seal covers them. A signed flag announces the reference, so
    zeros take its place.
    """
    sidecar = header.tfhe_sidecar and _NO_SIDECAR
    if (header.fee_proof, header.tfhe_sidecar) == (c.FEE_NONE, sidecar):
        return header
    return replace(header, fee_proof=c.FEE_NONE, tfhe_sidecar=sidecar)


def erased_line(erased: ErasedRange) -> bytes:
    """Return the line of erased messages."""
    return _line(erased=to_hex(erased.lane), first=erased.first, last=erased.last)


def order_line(order: Order) -> bytes:
    """Return the line of a signed erasure order."""
    return _line(order=order.encode().decode())


def end_line() -> bytes:
    """Return the last line."""
    return _line(end=True)


def day_text(period: SealPeriod) -> str:
    """Return the UTC date on which a period begins."""
    return times.time_text(period.since_ms, "%Y-%m-%d")


def time_text(time_ms: int) -> str:
    """Return a time in ISO 8601, with its milliseconds if it has any."""
    form = "%Y-%m-%dT%H:%M:%S.%fZ" if time_ms % 1000 else "%Y-%m-%dT%H:%M:%SZ"
    return times.time_text(time_ms, form)


def _line(**members: object) -> bytes:
    # Only ASCII, which no change of a file's encoding can damage.
    return json.dumps(members, separators=(",", ":")).encode() + b"\n"


class ExportReader:
    """Reads each of an export's `days` in order: `seals`, `messages`, `erased` and `orders`.

    All raise `ProofError` for a line that is malformed or out of place.

    Args:
        lines: Those of the file, without their ends.
        name: The file's name in errors.

    """

    def __init__(self, lines: Iterable[bytes], name: str) -> None:
        self._lines, self.name, self._number = enumerate(lines, 1), name, 1
        self._kind, self._members = "", dict[str, Any]()
        self._advance()
        if self._kind != "format":
            raise self.error(_ONE_MESSAGE)
        self.topic: str = self._members["topic"]
        self.period = SealPeriod(self._members["sinceMs"], self._members["untilMs"])
        if not 0 <= self.period.since_ms < self.period.until_ms <= TIME_MAX_MS:
            raise self.error("its period is impossible")

    def days(self) -> Iterator[SealPeriod]:
        """Yield each day's part of the period; what the caller leaves of a day is skipped."""
        self._advance()
        for each in self.period.days():
            if (self._kind, self._members.get("day")) != ("day", day_text(each)):
                raise self.error(f"the day {day_text(each)} should begin here")
            self._advance()
            yield each
            for kinds in ("seal",), _MESSAGE_KINDS, ("erased",), ("order",):
                while self._kind in kinds:
                    self._advance()
        if self._kind != "end" or not self._members["end"]:
            raise self.error("this line is out of place")
        if self._next_line():
            raise self.error("something follows the last line", _SAVED_AGAIN)

    def seals(self) -> Iterator[tuple[list[str], Seal]]:
        """Yield the parts of the day's seals, each with those who have signed all parts so far."""
        before: tuple[list[str], Seal] | None = None
        for members in self._each("seal"):
            try:
                signers, part = read_note(members["seal"])
            except ProofError as error:
                raise self.error(error.what, error.hint) from error
            if before is not None:
                signers = [each for each in before[0] if each in signers]
                if not (signers and part.continues(before[1])):
                    raise self.error(f"a part of the seal of {before[0][0]} is missing")
            elif part.start:
                raise self.error(f"a part of the seal of {signers[0]} is missing")
            before = (signers, part) if part.stop else None
            yield signers, part
        if before is not None:
            raise self.error(f"the last part of the seal of {before[0][0]} is missing")

    def messages(self) -> Iterator[tuple[MsgHeader, Content]]:
        """Yield the day's messages; only their order and the excerpts' signatures are verified."""
        before: tuple[int, bytes, int, bytes] = (0, b"", 0, b"")
        for members in self._each(*_MESSAGE_KINDS):
            try:
                header = MsgHeader.decode(from_hex(members["header"]))
                blob = _content(header, members)
            except ProofError as error:
                raise self.error(f"this excerpt is invalid: {error.what}") from error
            except (HeaderError, ValueError) as error:
                raise self.error(f"this is no message: {error}") from error
            if (place := order_of(header)) <= before:
                raise self.error("this message is repeated, or out of order")
            before = place
            yield header, blob

    def erased(self) -> Iterator[ErasedRange]:
        """Yield what the export declares as erased on the day."""
        for members in self._each("erased"):
            try:
                lane = from_hex(members["erased"], c.NAMESPACE_BYTES)
            except ValueError as error:
                raise self.error(f"this is no lane: {error}") from error
            if not 0 < members["first"] <= members["last"] <= c.MAX_U64:
                raise self.error("these are no sequences")
            yield ErasedRange(lane, members["first"], members["last"])

    def orders(self) -> Iterator[Order]:
        """Yield the day's erasure orders; their signatures are not verified."""
        for members in self._each("order"):
            try:
                order = Order.decode(members["order"].encode())
            except ValueError as error:
                raise self.error("this is no erasure order") from error
            yield order

    def error(self, what: str, hint: str | None = None) -> ProofError:
        """Return an error at the present line."""
        return ProofError(what, where=f"{self.name}, line {self._number:,}", hint=hint)

    def _each(self, *kinds: str) -> Iterator[dict[str, Any]]:
        while self._kind in kinds:
            yield self._members
            self._advance()

    def _next_line(self) -> bytes:
        for count, (self._number, line) in enumerate(self._lines):  # noqa: B020
            if line.strip():
                return line
            if count >= _EMPTY_LINES_MAX:
                raise self.error(f"more than {_EMPTY_LINES_MAX:,} lines in a row are empty")
        return b""

    def _advance(self) -> None:
        if not (line := self._next_line()):
            what = "the file ends too early" if self._kind else "the file is empty"
            raise self.error(what, _CUT_SHORT)
        try:
            value = parse_json(line, depth_max=4)
        except ValueError as error:
            if not self._kind and line.strip() == b"{":
                raise self.error(_INDENTED, "`jq -c .` puts an export's lines back") from error
            what = f"this line is not one JSON object: {clean(error, 100)}"
            raise self.error(what, _SAVED_AGAIN) from error
        self._members = value if isinstance(value, dict) else {}
        if "format" in self._members:
            self._check_format(self._members["format"])
        self._kind = next((each for each in _MEMBERS if each in self._members), "")
        types = _MEMBERS.get(self._kind, {})
        if not types or types.keys() != self._members.keys():
            raise self.error("this is no line of an export")
        for name, kind in types.items():
            found = self._members[name]
            if not isinstance(found, kind) or isinstance(found, bool) != (kind is bool):
                raise self.error(f"its member {name} has the wrong type")

    def _check_format(self, stated: object) -> None:
        if found := isinstance(stated, str) and _FORMAT.fullmatch(stated):
            version = int(found[1])
            check_version(version, supported=3, name="the file", where=self.name, error=ProofError)
        if stated != FORMAT:
            raise self.error(_ONE_MESSAGE)


def _content(header: MsgHeader, members: dict[str, Any]) -> Content:
    if "excerpt" in members:
        return Excerpt.decode(header, from_hex(members["excerpt"]))
    payload = members.get("pack", members.get("blob"))
    return None if payload is None else from_hex(payload)


def order_of(header: MsgHeader) -> tuple[int, bytes, int, bytes]:
    """Return the key by which the messages of an export ascend."""
    return header.timestamp, header.namespace_id, header.seq, header.content_id
