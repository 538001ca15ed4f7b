"""`Seal`: a relay's statement about a period, and its text as a C2SP signed note."""

import re
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from hashlib import sha3_256, sha256
from typing import Final, Literal, NamedTuple, cast

from luxrelay.base.os.formats import check_version
from luxrelay.base.parsing.text import clean
from luxrelay.bus import constants as c
from luxrelay.bus.keys import SigningKey
from luxrelay.bus.proofs.storage_receipt import PEER_ID_PATTERN, is_signed, peer_key, peer_text
from luxrelay.errors import ProofError

DAY_MS: Final = 86_400_000
TIME_MAX_MS: Final = 253_402_300_800_000
"""The end of the year 9999."""
RUN_MESSAGES_MAX: Final = 4096
"""Bounds how many messages can no longer be compared once one of them is erased."""
PART_RUNS_MAX: Final = 4096
DOUBTS_MAX: Final = 512
SOURCES_MAX: Final = 256
SIGNATURES_MAX: Final = 64
CAUSE_CHARS_MAX: Final = 200
CURSOR_BYTES_MAX: Final = 128
NOTE_BYTES_MAX: Final = 1024 * 1024 + 256 * 1024
"""A part in which every list and every number is at its limit is smaller."""
EMPTY_DIGEST: Final = bytes(32)

DoubtKind = Literal["open", "lost", "unknown"]

_NUMBER: Final = "(0|[1-9][0-9]{0,19})"
_ID: Final = "([0-9a-f]{40})"
_CURSOR: Final = f"(-|(?:[0-9a-f]{{2}}){{1,{CURSOR_BYTES_MAX}}})"
_VERSION: Final = re.compile("luxrelay-seal/([1-9][0-9]{0,8})\n")
_HEAD: Final = re.compile(
    "luxrelay-seal/1\n"
    "network ([a-z0-9-]{1,32}) (literal|bound)\n"
    f"topic {_ID}\nperiod {_NUMBER} {_NUMBER}\nissued {_NUMBER}\n"
    f"retries (listed|omitted)\npart {_CURSOR} {_CURSOR}\n"
)
_SOURCE: Final = re.compile("source ([!-~]{1,64})")
_DOUBT: Final = re.compile(
    f"doubt (open|lost|unknown) {_NUMBER} {_NUMBER} ([ -~]{{1,{CAUSE_CHARS_MAX}}})"
)
_RUN: Final = re.compile(
    f"(run|rival) {_ID} {_ID} {_NUMBER} {_NUMBER} {_NUMBER} {_NUMBER} ([0-9a-f]{{64}})"
)
_ANY_SIGNATURE: Final = re.compile("\N{EM DASH} [^\\s+]+ [0-9A-Za-z+/]{6,}={0,2}")
_RELAY_SIGNATURE: Final = re.compile("\N{EM DASH} (12D3KooW[0-9A-Za-z]{44}) ([0-9A-Za-z+/]{91}=)")
_NONE_OMITTED: Final = "+no-retry-omitted"
"""Stands in the place of a source, because every reader of the format accepts it there."""
_KEY_ID_BYTES: Final = 4


class SealPeriod(NamedTuple):
    """Signed timestamps from ``since_ms`` to before ``until_ms``, in Unix milliseconds."""

    since_ms: int
    until_ms: int

    def days(self) -> Iterator[SealPeriod]:
        """Yield its part of each UTC day."""
        for start_ms in range(self.since_ms - self.since_ms % DAY_MS, self.until_ms, DAY_MS):
            yield SealPeriod(max(start_ms, self.since_ms), min(start_ms + DAY_MS, self.until_ms))

    @property
    def day(self) -> int:
        """The UTC day on which it begins, counted from 1970-01-01."""
        return self.since_ms // DAY_MS

    @property
    def is_within_a_day(self) -> bool:
        """Whether a seal can have this period."""
        return 0 <= self.since_ms < self.until_ms <= min(TIME_MAX_MS, (self.day + 1) * DAY_MS)

    def meets(self, oldest_ms: int, newest_ms: int) -> bool:
        """Return whether it has some time from ``oldest_ms`` to ``newest_ms``, both included."""
        return oldest_ms < self.until_ms and self.since_ms <= newest_ms


class SealedRun(NamedTuple):
    """Messages of one sender and lane, with consecutive sequences and no step back in time."""

    lane: bytes
    sender: bytes
    """Its address, so that a verdict can name a sender of whom the export has nothing."""
    first: int
    last: int
    oldest_ms: int
    newest_ms: int
    digest: bytes
    """`chained` over the messages, from `EMPTY_DIGEST` on."""
    is_rival: bool = False
    """It is one message, whose sequence the signer had already stored with another content.

    A seal lists it even outside its period: a run may reach that far, and must not be given it.
    """


class SealDoubt(NamedTuple):
    """A time for which the signer does not say that it has every message."""

    kind: DoubtKind
    since_ms: int
    until_ms: int
    cause: str
    """The cause of the doubt for people to read, in printable ASCII."""


def chained(digest: bytes, content_id: bytes) -> bytes:
    """Return the digest of a run after one more message."""
    return sha3_256(digest + content_id).digest()


@dataclass(frozen=True, slots=True, kw_only=True)
class Seal:
    """One part of a seal. Each part stands alone: a relay keeps no state between two requests."""

    network: str
    is_bound: bool
    """Whether senders sign the whole header and the network's name."""
    topic: bytes
    period: SealPeriod
    issued_ms: int
    has_retries: bool = True
    """False in a seal for a partner, because the retries of a group stay within their firm."""
    omits_none: bool = False
    """A part for a partner states that it had no retry to leave out."""
    start: bytes = b""
    """Where this part begins in the signer's own order of runs; empty in the first part."""
    stop: bytes = b""
    """Where the next part begins; empty in the last."""
    sources: tuple[str, ...] = ()
    """The relays and members for whose messages the signer has waited."""
    doubts: tuple[SealDoubt, ...] = ()
    runs: tuple[SealedRun, ...] = ()

    def signed(self, identity: SigningKey) -> str:
        """Return the note, signed with a relay's Ed25519 identity."""
        text, signer = (
            "".join(f"{x}\n" for x in self._lines()),
            peer_text(identity.public_field[1:]),
        )
        signature = b64encode(_key_id(signer) + identity.sign(text.encode())).decode()
        return f"{text}\n\N{EM DASH} {signer} {signature}\n"

    def _lines(self) -> Iterator[str]:
        yield "luxrelay-seal/1"
        yield f"network {self.network} {'bound' if self.is_bound else 'literal'}"
        yield f"topic {self.topic.hex()}"
        yield f"period {self.period.since_ms} {self.period.until_ms}"
        yield f"issued {self.issued_ms}"
        yield f"retries {'listed' if self.has_retries else 'omitted'}"
        yield f"part {self.start.hex() or '-'} {self.stop.hex() or '-'}"
        yield from (f"source {re.sub('[^!-~]', '?', x[:64]) or '?'}" for x in self.sources)
        if self.omits_none:
            yield f"source {_NONE_OMITTED}"
        for kind, since_ms, until_ms, cause in self.doubts:
            plain = re.sub("[^ -~]", "?", cause[:CAUSE_CHARS_MAX]) or "?"
            yield f"doubt {kind} {since_ms} {until_ms} {plain}"
        for x in self.runs:
            yield (
                f"{'rival' if x.is_rival else 'run'} {x.lane.hex()} {x.sender.hex()} "
                f"{x.first} {x.last} {x.oldest_ms} {x.newest_ms} {x.digest.hex()}"
            )

    def continues(self, before: Seal) -> bool:
        """Return whether this is the part after another one of the same signer."""
        return bool(before.stop) and (self.start, *self._subject) == (before.stop, *before._subject)

    @property
    def _subject(self) -> tuple[object, ...]:
        return self.network, self.is_bound, self.topic, self.period, self.has_retries


def read_seal(note: str) -> tuple[str, Seal]:
    """Return the peer id of a note's first signer, and the seal; raises as `read_note`."""
    signers, seal = read_note(note)
    return signers[0], seal


def read_note(note: str) -> tuple[list[str], Seal]:
    """Return the peer ids of the relays that have signed a note, and the seal.

    Any other signature is ignored, as C2SP requires of one whose key the reader does not know.

    Raises:
        ProofError: the note is malformed, or has no valid signature of a relay.

    """
    _require(len(note) <= NOTE_BYTES_MAX, f"it has more than {NOTE_BYTES_MAX:,} characters")
    if version := _VERSION.match(note):
        check_version(int(version[1]), supported=1, name="a seal", where="seal", error=ProofError)
    text, _, last = note.rpartition("\n\n")
    text += "\n"
    _require(text.isascii(), "it is not ASCII; an editor may have replaced its punctuation")
    head = _HEAD.match(text)
    *lines, rest = last.split("\n")
    _require(len(lines) <= SIGNATURES_MAX, f"it has more than {SIGNATURES_MAX} signatures")
    claimed = list(filter(None, map(_RELAY_SIGNATURE.fullmatch, lines)))
    if head is None or rest or not claimed or not all(map(_ANY_SIGNATURE.fullmatch, lines)):
        raise _malformed("its first lines or its signature lines have another form")
    signers = [each[1] for each in claimed if _is_valid(text, each[1], each[2])]
    if not signers:
        raise ProofError(f"a seal does not have a valid signature of {claimed[0][1]}")
    return signers, _parsed(head, text[head.end() :].split("\n")[:-1])


def _is_valid(text: str, signer: str, encoded: str) -> bool:
    signature = b64decode(encoded)
    return (
        is_signed(signer, text.encode(), signature[_KEY_ID_BYTES:])
        and signature.startswith(_key_id(signer))
        and b64encode(signature).decode() == encoded
    )


def members_among(sources: Iterable[str]) -> list[str]:
    """Return the other firms among a seal's sources; the rest are the signer's own relays."""
    return [each for each in sources if not re.fullmatch(PEER_ID_PATTERN, each)]


def _parsed(head: re.Match[str], lines: list[str]) -> Seal:
    network, signing, topic, since, until, issued, retries, *part = head.groups()
    period = SealPeriod(int(since), int(until))
    _require(period.is_within_a_day, "its period is empty, or is not within one UTC day")
    sources, doubts, runs = list[str](), list[SealDoubt](), list[SealedRun]()
    for line in lines:
        if found := _RUN.fullmatch(line):
            runs.append(_run(found, period))
        elif found := _DOUBT.fullmatch(line):
            doubt = SealDoubt(cast("DoubtKind", found[1]), int(found[2]), int(found[3]), found[4])
            is_inside = period.since_ms <= doubt.since_ms < doubt.until_ms <= period.until_ms
            _require(is_inside, "a doubt is empty, or is not within its period")
            doubts.append(doubt)
        elif found := _SOURCE.fullmatch(line):
            sources.append(found[1])
        else:
            raise _malformed(f"it has the line {clean(line, 80)!r}")
    fits = len(runs) <= PART_RUNS_MAX and len(doubts) <= DOUBTS_MAX and len(sources) <= SOURCES_MAX
    _require(fits, "it has too many lines")
    start, stop = (bytes.fromhex(each.strip("-")) for each in part)
    _require(not stop or start < stop, "its part ends before it begins")
    return Seal(
        network=network,
        is_bound=signing == "bound",
        topic=bytes.fromhex(topic),
        period=period,
        issued_ms=int(issued),
        has_retries=retries == "listed",
        omits_none=_NONE_OMITTED in sources,
        start=start,
        stop=stop,
        sources=tuple(each for each in sources if each != _NONE_OMITTED),
        doubts=tuple(doubts),
        runs=tuple(runs),
    )


def _run(found: re.Match[str], period: SealPeriod) -> SealedRun:
    kind, lane, sender, *numbers, digest = found.groups()
    first, last, oldest_ms, newest_ms = map(int, numbers)
    is_rival = kind == "rival"
    _require(
        0 < first <= last <= min(c.MAX_U64, first if is_rival else first + RUN_MESSAGES_MAX - 1)
        and period.day * DAY_MS <= oldest_ms <= newest_ms < (period.day + 1) * DAY_MS
        and (first < last or oldest_ms == newest_ms)
        and (is_rival or period.meets(oldest_ms, newest_ms)),
        "a run has impossible sequences or times",
    )
    ids = bytes.fromhex(lane), bytes.fromhex(sender)
    return SealedRun(*ids, first, last, oldest_ms, newest_ms, bytes.fromhex(digest), is_rival)


def _key_id(signer: str) -> bytes:
    """Return the id that signed notes give to an Ed25519 key with a name."""
    return sha256(f"{signer}\n\x01".encode() + peer_key(signer)).digest()[:_KEY_ID_BYTES]


def _require(holds: bool, fault: str) -> None:
    if not holds:
        raise _malformed(fault)


def _malformed(fault: str) -> ProofError:
    return ProofError(f"a seal is malformed: {fault}")
