"""Check the export of a period without LuxRelay, by vectors/seals/FORMAT.md.

Usage: ``python verify_period.py FILE TOPIC SINCE UNTIL SIGNER...``, with times such as
2027-03-01T00:00Z. A signer is a relay's peer id, or several with commas of which any will do.

It needs PyNaCl and cryptography, and has the exit codes of ``luxrelay verify``. It keeps whole
files in memory, and fails for ML-DSA senders and KZG commitments, which it does not know.
"""

import argparse
import json
import re
import struct
import sys
from base64 import b64decode, b64encode
from collections import defaultdict
from collections.abc import Iterable, Iterator
from compression import zstd
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import reduce
from hashlib import sha3_256, sha256, shake_128
from io import BytesIO
from pathlib import Path
from typing import Any, NamedTuple

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec, utils
from cryptography.hazmat.primitives.hashes import SHA256
from nacl.exceptions import BadSignatureError
from nacl.signing import VerifyKey

STATES = {"unknown": 5, "open": 3, "lost": 4, "partial": 6}
"""In the order in which they apply; `failed` ends the program at once."""
DOUBTS = "open", "unknown", "lost"
DAY = 86_400_000
BASE58 = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"
SECP256K1_ORDER = 0xFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFEBAAEDCE6AF48A03BBFD25E8CD0364141
RETRY = b"\xfflux.envelope.1\0\1", b"\xfflux.envelope.1\0\3"
EXCERPT = b"\xfflux.excerpt.1\0"
NEW_EXCERPT = b"\xfflux.excerpt.2\0"
NONE_OMITTED = "+no-retry-omitted"
N, ID, PLACE = "(0|[1-9][0-9]{0,19})", "([0-9a-f]{40})", "(-|(?:[0-9a-f]{2}){1,128})"
PEER = f"12D3KooW[{BASE58}]{{44}}"
NOTE = (
    f"(luxrelay-seal/1\nnetwork ([a-z0-9-]{{1,32}}) (literal|bound)\ntopic {ID}\nperiod {N} {N}\n"
    f"issued {N}\nretries (listed|omitted)\npart {PLACE} {PLACE}\n((?:[ -~]+\n)*))\n"
    "((?:— [^\\s+]+ [0-9A-Za-z+/]{6,}={0,2}\n){1,64})"
)
RUN = f"(run|rival) {ID} {ID} {N} {N} {N} {N} ([0-9a-f]{{64}})"
LINES = {
    "format": {"format": (str,), "topic": (str,), "sinceMs": (int,), "untilMs": (int,)},
    "day": {"day": (str,)},
    "seal": {"seal": (str,)},
    "excerpt": {"header": (str,), "excerpt": (str,)},
    "pack": {"header": (str,), "pack": (str,)},
    "header": {"header": (str,), "blob": (str, type(None))},
    "erased": {"erased": (str,), "first": (int,), "last": (int,)},
    "order": {"order": (str,)},
    "end": {"end": (bool,)},
}


class Run(NamedTuple):
    """A line ``run`` or ``rival``."""

    is_rival: bool
    lane: bytes
    seqs: range
    times: range
    digest: bytes
    sender: bytes


class Message(NamedTuple):
    """The first four fields give the order of an export."""

    time: int
    lane: bytes
    seq: int
    id: bytes
    header: bytes
    blob: bytes | None
    excerpt: bytes | None


class Rebuilt(NamedTuple):
    """A run, with the messages that it has taken and those that contest it."""

    run: Run
    own: list[Message]
    contestants: list[Message]

    def holds(self) -> bool:
        """Return whether the messages that it has taken have its digest."""
        is_whole = len(self.own) == len(self.run.seqs)
        return is_whole and reduce(sha3, (x.id for x in self.own), bytes(32)) == self.run.digest


@dataclass(eq=False)
class Seal:
    """A part of a seal, or all its parts."""

    signers: set[str]
    network: str
    is_bound: bool
    period: range
    is_for_partner: bool
    start: str
    stop: str
    issued: int = 0
    sources: set[str] = field(default_factory=set)
    doubts: list[tuple[str, range]] = field(default_factory=list)
    runs: list[Run] = field(default_factory=list)
    listed: set[Message] = field(default_factory=set)

    def covers(self, time: int, *without: str) -> bool:
        """Return whether an instant is in its period, and in no doubt of some kinds."""
        doubted = any(kind in without and time in times for kind, times in self.doubts)
        return time in self.period and not doubted


class Order(NamedTuple):
    """An erasure order that counts."""

    scope: str
    target: bytes
    until: int
    slot: bytes


class Day(NamedTuple):
    """What a file has of one UTC day."""

    seals: list[Seal]
    messages: list[Message]
    erased: list[tuple[bytes, range]]
    orders: list[dict[str, Any]]


def require(holds: Any, claim: str) -> Any:
    """Return ``holds``, or end with 1."""
    return holds or sys.exit(f"does not hold: {claim}")


def sha3(*parts: bytes) -> bytes:
    """Return SHA3-256 of the parts."""
    return sha3_256(b"".join(parts)).digest()


def overlap(one: range, other: range) -> range:
    """Return the common part, which is false if it is empty."""
    return range(max(one.start, other.start), min(one.stop, other.stop))


def from_hex(text: str) -> bytes:
    """Return the bytes of a member."""
    return bytes.fromhex(require(re.fullmatch("(?:0x)?([0-9a-fA-F]*)", text), "hex")[1])


# The formats.


def signers_of(text: str, signatures: str) -> Iterator[str]:
    """Yield the relays that have signed a text; any other signature is ignored."""
    for signer, code in re.findall(f"— ({PEER}) (.{{91}}=)\n", signatures):
        peer = reduce(lambda number, digit: 58 * number + BASE58.index(digit), signer, 0)
        prefix, key, signature = peer >> 256, peer.to_bytes(38)[6:], b64decode(code)
        key_id = sha256(signer.encode() + b"\n\1" + key).digest()[:4]
        if (prefix, key_id, code) == (0x2408011220, signature[:4], b64encode(signature).decode()):
            with suppress(BadSignatureError):
                VerifyKey(key).verify(text.encode(), signature[4:])
                yield signer


def read_run(line: str, period: range, day: range) -> Run:
    """Return the run of a line."""
    kind, lane, sender, *numbers, digest = require(
        re.fullmatch(RUN, line), "a seal's lines"
    ).groups()
    first, last, oldest, newest = map(int, numbers)
    times = range(oldest, newest + 1)
    require(0 < first <= last < min(2**64, first + (4096 if kind == "run" else 1)), "sequences")
    require(times and overlap(times, day) == times and (first < last or oldest == newest), "times")
    require(kind == "rival" or overlap(times, period), "a run is of its period")
    seqs = range(first, last + 1)
    return Run(
        kind == "rival", bytes.fromhex(lane), seqs, times, *map(bytes.fromhex, (digest, sender))
    )


def read_part(note: str, topic: bytes, day: range) -> Seal:
    """Return one part of a seal."""
    text, network, signing, its_topic, since, until, issued, retries, start, stop, body, codes = (
        require(re.fullmatch(NOTE, note), "the form of a seal").groups()
    )
    period = range(int(since), int(until))
    require(its_topic == topic.hex(), "a seal's topic")
    require(period and overlap(period, day) == period, "a seal's day")
    require(stop == "-" or start < stop, "a part starts before it stops")
    signers = require(set(signers_of(text, codes)), "a seal's signature")
    part = Seal(signers, network, signing == "bound", period, retries == "omitted", start, stop)
    sources = []
    for line in body.splitlines():
        if found := re.fullmatch("source ([!-~]{1,64})", line):
            sources.append(found[1])
        elif found := re.fullmatch(f"doubt (open|lost|unknown) {N} {N} .{{1,200}}", line):
            times = range(int(found[2]), int(found[3]))
            require(times and overlap(times, period) == times, "a doubt is within its period")
            part.doubts.append((found[1], times))
        else:
            part.runs.append(read_run(line, period, day))
    require(len(sources) <= 256 and len(part.doubts) <= 512 and len(part.runs) <= 4096, "limits")
    part.sources.update(sources)
    part.issued = int(issued)
    part.doubts.append(("open", range(int(issued), period.stop)))
    return part


def joined(parts: Iterable[Seal]) -> list[Seal]:
    """Return the seals that some parts make."""
    seals: list[Seal] = []
    for part in parts:
        require(part.start == (seals[-1].stop if seals else "-"), "a seal's next part")
        if part.start == "-":
            seals.append(part)
            continue
        seal = seals[-1]
        for name in "network", "is_bound", "period", "is_for_partner":
            require(getattr(seal, name) == getattr(part, name), "the parts are of one seal")
        seal.signers = require(seal.signers & part.signers, "the parts have one signer")
        seal.sources &= part.sources
        seal.doubts += part.doubts
        seal.runs += part.runs
        seal.issued = min(seal.issued, part.issued)
        seal.stop = part.stop
    require(not seals or seals[-1].stop == "-", "a seal's last part")
    return seals


def read_message(line: dict[str, Any]) -> Message:
    """Return a message, of which nothing is verified yet."""
    header = from_hex(line["header"])
    lane, seq, time, key_bytes = struct.unpack_from(">2x20sQQ68xH", header)
    content_id = sha3(sha3(header[:106]), header[108 : 108 + key_bytes])
    members = "pack" if "pack" in line else "blob", "excerpt"
    contents = (None if line.get(x) is None else from_hex(line[x]) for x in members)
    return Message(time, lane, seq, content_id, header, *contents)


def read_line(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return the object of a line."""
    line = dict(pairs)
    forms = [each for each in LINES.values() if sorted(each) == sorted(x for x, _ in pairs)]
    require(forms and all(type(line[x]) in forms[0][x] for x in line), "the members of a line")
    return line


def read_file(path: str, name: str, topic: bytes) -> tuple[range, dict[int, Day]]:
    """Return the period that a file claims, and its days by their starts."""
    texts = filter(bytes.strip, Path(path).read_bytes().split(b"\n"))
    lines = [json.loads(each, object_pairs_hook=read_line) for each in texts][::-1]

    def take(kind: str) -> Iterator[dict[str, Any]]:
        while kind in lines[-1]:
            yield lines.pop()

    head = lines.pop()
    require((head["format"], head["topic"]) == ("luxrelay-proof/3", name), "format and topic")
    period, days = require(range(head["sinceMs"], head["untilMs"]), "a period"), {}
    for start in range(period.start - period.start % DAY, period.stop, DAY):
        require(lines.pop() == {"day": f"{datetime.fromtimestamp(start // 1000, UTC):%F}"}, "a day")
        seals = joined(read_part(x["seal"], topic, range(start, start + DAY)) for x in take("seal"))
        messages = list(map(read_message, take("header")))
        erased = [(from_hex(x["erased"]), range(x["first"], x["last"] + 1)) for x in take("erased")]
        require([x[:4] for x in messages] == sorted({x[:4] for x in messages}), "their order")
        require(all(len(x) == 20 and 0 < y.start < y.stop <= 2**64 for x, y in erased), "erasures")
        days[start] = Day(seals, messages, erased, [json.loads(x["order"]) for x in take("order")])
    require(lines == [{"end": True}], "the last line")
    return period, days


# The rules. Each yields the states other than `failed` that it finds.


def check_times(
    period: range, counted: list[Seal], kept: list[Seal] | None, signers: list[set[str]]
) -> Iterator[str]:
    """Rule 1. Nothing changes between two ends of a period or a doubt."""
    spans = [period, *(x.period for x in counted), *(y for x in counted for _, y in x.doubts)]
    for time in {end for each in spans for end in (each.start, each.stop) if end in period}:
        require(kept is None or any(x.covers(time, "open", "unknown") for x in kept), "kept seals")
        if any(x.covers(time) and not x.covers(time, "lost") for x in counted):
            yield "lost"
        for keys in signers:
            own = require([x for x in counted if x.signers & keys and x.covers(time)], "a seal")
            closed = [x for x in own if x.covers(time, "open", "unknown")]
            if not closed:
                yield "open" if any(x.covers(time, "unknown") for x in own) else "unknown"
            elif all(x.is_for_partner and NONE_OMITTED not in x.sources for x in closed):
                yield "partial"


def rivals_of(seal: Seal, period: range, seals: list[Seal]) -> set[bytes]:
    """Return the digests of the messages that belong to no run of a seal."""

    def named(each: Seal) -> set[bytes]:
        return {x.digest for x in each.runs if x.is_rival}

    def unknown(each: Seal) -> set[range]:
        return {y for x, y in each.doubts if x == "unknown" and overlap(y, period)}

    later = (x for x in seals if x.signers & seal.signers and x.issued > seal.issued)
    same_store = (x for x in later if named(x) >= named(seal) and unknown(x) <= unknown(seal))
    return named(seal).union(*map(named, same_store))


def rebuild(
    seal: Seal, period: range, messages: list[Message], rivals: set[bytes]
) -> list[Rebuilt]:
    """Return the runs that reach into the period with their messages, and fill ``seal.listed``."""
    found = [Rebuilt(x, [], []) for x in seal.runs if overlap(x.times, period)]
    candidates = defaultdict(list)
    for each in found:
        candidates[each.run.digest if each.run.is_rival else each.run.lane].append(each)
    for x in messages:
        alone = sha3(bytes(32), x.id)
        runs = candidates[alone if alone in rivals else x.lane]
        runs = [y for y in runs if x.seq in y.run.seqs and x.time in y.run.times and not y.holds()]
        for run, own, _ in runs:
            if len(run.seqs) == 1:
                own[:] = [x]
                seal.listed.update([x] * (alone == run.digest))
            elif not own or own[-1].seq < x.seq:
                own.append(x)
                seal.listed.add(x)
        is_private = seal.is_for_partner and (x.blob or b"").startswith(RETRY)
        for run, own, contestants in () if x in seal.listed or is_private else runs:
            in_the_way = (y for y in own if y.seq >= x.seq)
            if len(run.seqs) > 1 and not any(seal.covers(y.time, *DOUBTS) for y in in_the_way):
                contestants.append(x)
                seal.listed.add(x)
    return found


def counting_orders(lines: list[dict[str, Any]], keys: set[bytes], network: str) -> Iterator[Order]:
    """Yield the orders of the named keys, whose signatures must be valid."""
    for line in lines:
        key, target, slot = (from_hex(line.get(x, "")) for x in ("key", "target", "slot"))
        order = Order(line["scope"], target, line["untilMs"], slot)
        if key in keys and line["network"].partition("/")[0] == network:
            fields = [b"luxrelay/erasure/1", order.scope.encode(), target, order.until.to_bytes(8)]
            fields += [line["network"].encode(), key, *filter(None, [slot])]
            signed = sha3(*(len(x).to_bytes(2) + x for x in fields))
            check_signature(key, signed, from_hex(line["signature"]))
            yield order


def is_ordered(found: Rebuilt, topic: bytes, orders: list[Order]) -> bool:
    """Return whether orders cover all of a run, or have the content ids that rebuild it."""
    run, own, _ = found
    wide = {("topic", topic), ("lane", run.lane), ("sender", run.sender)}
    if not own and any(x[:2] in wide and x.until >= run.times[-1] for x in orders):
        return True
    ids = {x.seq: x.id for x in own}
    for seq in set(run.seqs) - set(ids):
        named = [x for x in orders if x.scope == "message" and x.slot == slot_of(run.lane, seq)]
        named.sort(
            key=lambda x: (sha3(bytes(32), x.target) != run.digest, x.until not in run.times)
        )
        ids[seq] = named[0].target if named else b""
    return reduce(sha3, (ids[seq] for seq in run.seqs), bytes(32)) == run.digest


def slot_of(lane: bytes, seq: int) -> bytes:
    """Return a message id."""
    return sha3(lane, seq.to_bytes(8))


def check_run(
    seal: Seal, found: Rebuilt, erased: list[tuple[bytes, range]], *, is_explained: bool
) -> Iterator[str]:
    """Rule 2."""
    run, own, contestants = found
    missing = set(run.seqs) - {x.seq for x in own + contestants}
    gone = {x for lane, seqs in erased if lane == run.lane for x in overlap(seqs, run.seqs)}
    require(missing <= gone, f"{run.lane.hex()} has the sequences {sorted(missing - gone)}")
    if not (missing or contestants or found.holds()):  # has one taken an erased message's place?
        missing = gone & {x.seq for x in own if len(own) == 1 or not seal.covers(x.time, *DOUBTS)}
    require(missing or contestants or found.holds(), "a run's digest")
    is_certain = any(seal.covers(x.time, *DOUBTS) for x in contestants)
    require(not (is_certain and found.holds()), "a rival is listed")
    if contestants or (missing and not is_explained):
        yield "partial"


def check_signature(key: bytes, signed: bytes, signature: bytes) -> None:
    """Raise unless a sender has signed a hash."""
    require((key[0], len(key), len(signature)) in {(1, 33, 64), (2, 34, 64)}, "a known scheme")
    if key[0] == 1:
        VerifyKey(key[1:]).verify(signed, signature)
        return
    r, s = int.from_bytes(signature[:32]), int.from_bytes(signature[32:])
    require(s <= SECP256K1_ORDER // 2, "a low s")
    public = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256K1(), key[1:])
    public.verify(utils.encode_dss_signature(r, s), signed, ec.ECDSA(utils.Prehashed(SHA256())))


def signed_records(message: Message) -> tuple[bytes, bytes, set[int]]:
    """Return the hash that the sender of an excerpt has signed, its signature, and the omitted."""
    data, branches, shown = BytesIO(message.excerpt or b""), b"", set[int]()
    marker, count, signature = struct.unpack(">15sH64s", data.read(81))
    for first in range(0, count, 64):
        size, (bits,), leaves = min(64, count - first), struct.unpack(">Q", data.read(8)), b""
        require(bits >> size == 0, "an excerpt shows only records of its pack")
        for at in range(size if bits else 0):
            if bits >> at & 1:
                salt, attributes, payload = struct.unpack(">16sII", data.read(24))
                record = data.read(attributes + payload)
                require(len(record) == attributes + payload, "a record's lengths")
                leaves += sha256(salt + attributes.to_bytes(4) + record).digest()
            else:
                leaves += data.read(32)
        branches += sha256(leaves).digest() if bits else data.read(32)
        shown.update(first + at for at in range(size) if bits >> at & 1)
    omitted = set(range(count)) - shown
    require(
        marker == EXCERPT and omitted and count <= 4096 and not data.read(), "an excerpt's form"
    )
    fields = message.header[2:38], message.header[70:74], count.to_bytes(2)
    return sha3(b"luxrelay/records/1", *fields, sha256(branches).digest()), signature, omitted


def records_in(body: bytes, count: int, size_max: int) -> list[bytes]:
    """Return what follows the salt in the leaf of each record of an excerpt of format 2."""
    (columns, size, frame), table = struct.unpack_from(">BII", body), body[9:]
    require(columns in {1, 2} and size <= size_max and len(table) == (frame or size), "a body")
    if frame:
        require(size <= 2**20 and table[4] & 0x20, "a frame's size")
        decompressor = zstd.ZstdDecompressor()
        table = decompressor.decompress(table, size + 1)
        require(decompressor.eof and not decompressor.unused_data, "one whole frame")
    data = BytesIO(table)
    lengths = struct.unpack(f">{count * columns}I", data.read(4 * count * columns))
    require(4 * len(lengths) + sum(lengths) == len(table) == size, "a table's lengths")
    values = [*map(data.read, lengths), *[b""] * count]
    return [
        len(values[count + x]).to_bytes(4) + values[count + x] + values[x] for x in range(count)
    ]


def signed_new_records(message: Message) -> tuple[bytes, bytes, set[int]]:
    """Return what `signed_records` does, for an excerpt of format 2."""
    data = BytesIO(message.excerpt or b"")
    count, delay, signature, runs = struct.unpack(">15xH8s64sH", data.read(91))
    bounds = struct.unpack(f">{2 * runs}H", data.read(4 * runs))
    is_ordered = list(bounds) == sorted({*bounds})
    require(is_ordered and max(bounds, default=0) <= count <= 4096, "an excerpt's runs")
    shown = {x for at in range(0, len(bounds), 2) for x in range(*bounds[at : at + 2])}
    require(len(shown) < count, "an excerpt omits a record")

    def salts(first: int, span: int, seed: bytes = b"") -> list[bytes]:
        if not seed and shown.issuperset(range(first, min(first + span, count))):
            seed = data.read(16)
        if span == 1:
            return [seed] * bool(seed)
        children = BytesIO(seed and shake_128(seed).digest(256))
        starts = range(first, min(first + span, count), span // 16)
        return [salt for at in starts for salt in salts(at, span // 16, children.read(16))]

    def tree(first: int, span: int) -> Any:
        if shown.isdisjoint(range(first, first + span)):
            return data.read(32)
        starts = range(first, min(first + span, count), max(1, span // 4))
        return None if span == 1 else [tree(at, span // 4) for at in starts]

    def root(node: Any) -> bytes:
        if isinstance(node, bytes):
            return node
        return sha256(next(leaves) if node is None else b"".join(map(root, node))).digest()

    own, shape = salts(0, 4096), tree(0, next(4**x for x in range(7) if 4**x >= count))
    records = records_in(data.read(), len(shown), 16 * int.from_bytes(message.header[70:74]))
    leaves = map(bytes.__add__, own, records, strict=True)
    fields = message.header[2:38], message.header[70:74], count.to_bytes(2), delay
    return sha3(b"luxrelay/records/2", *fields, root(shape)), signature, set(range(count)) - shown


def check_message(
    message: Message, topic: bytes, period: range, seal: Seal, orders: list[Order]
) -> Iterator[str]:
    """Rule 3; ``seal`` is any that counts."""
    header, blob = message.header, message.blob
    version, flags, commitment, size = struct.unpack_from(">BB36x32sI", header)
    fields, rest = [], header[106:]
    for _ in range(3):
        end = 2 + int.from_bytes(rest[:2])
        fields.append(require(len(rest) >= end and rest[2:end], "a header's lengths"))
        rest = rest[end:]
    key, signature, fee = fields
    require(version == 1 and flags in {0, 1} and len(rest) == 40 * flags, "a known header")
    require(message.seq and size <= 2**21 and (fee[0] or len(fee) == 1), "a well-formed header")
    require(commitment != bytes(32) if size else commitment in {bytes(32), sha3()}, "a commitment")
    require(message.lane in {topic, sha3(b"lux.ns.derived.v1", topic, key)[:20]}, "its topic")
    require(message.time // DAY == period.start // DAY, "a message's day")
    signed = sha3(header[:106])
    if seal.is_bound:
        network = bytes([len(seal.network)]) + seal.network.encode()
        signed = sha3(b"lux.header.bound.v1", network, header[: 108 + len(key)], sha3(fee), rest)
    elif any(fee + rest):
        yield "partial"
    check_signature(key, signed, signature)
    if message.excerpt is not None:
        require(message.time in period and not flags, "a message may have an excerpt")
        is_new = message.excerpt.startswith(NEW_EXCERPT)
        most = 16 * size + 262_144 if is_new else size + 139_264
        require(len(message.excerpt) <= most, "an excerpt's length")
        signed, signature, omitted = (signed_new_records if is_new else signed_records)(message)
        check_signature(key, signed, signature)
        ids = {
            (int.from_bytes(message.id[:2]) ^ (x + 1)).to_bytes(2) + message.id[2:] for x in omitted
        }
        if ids - {x.target for x in orders if x.scope == "message"}:
            yield "partial"
    elif blob is not None:
        require(message.time in period, "no payload outside the period")
        require(len(blob) == size and (not size or sha3(blob) == commitment), "a payload")
    elif message.time in period:
        yield "partial"


def check_listed(
    message: Message, witness: list[Seal], others: list[Seal], counted: list[Seal]
) -> Iterator[str]:
    """Rule 4; ``others`` are the seals that may list a retry in place of the witness."""
    certain = [x for x in witness if x.covers(message.time, *DOUBTS)]
    if not certain or any(message in x.listed for x in witness):
        return
    may_be_retry = message.blob.startswith(RETRY) if message.blob is not None else True
    require(may_be_retry and message.excerpt is None, "every message is listed")
    time = message.time
    doubting = [x for x in counted if x.covers(time) and not x.covers(time, *DOUBTS)]
    partners = [x for x in others if message in x.listed or x in doubting]
    for seal in certain:
        members = [x for x in seal.sources - {NONE_OMITTED} if not re.fullmatch(PEER, x)]
        require(seal.is_for_partner or members, "a firm without partners lists every retry")
        partners = [x for x in partners if not x.signers & (seal.signers | seal.sources)]
    require(partners, "another firm lists a retry")
    if not any(x in counted and message in x.listed for x in partners):
        yield "partial"


def check_day(
    day: Day,
    kept: list[list[Seal]],
    topic: bytes,
    period: range,
    signers: list[set[str]],
    *,
    erasers: set[bytes],
) -> Iterator[str]:
    """Apply the rules; ``kept`` has the seals of each kept file."""
    earlier = [x for file in kept for x in file]
    exported = [x for x in day.seals if overlap(x.period, period)]
    counted = earlier + [x for x in exported if any(x.signers & keys for keys in signers)]
    yield from check_times(period, counted, earlier if kept else None, signers)
    require(len({x.is_bound for x in counted}) == 1, "one kind of signatures")
    orders = list(counting_orders(day.orders, erasers, counted[0].network))
    for seal in earlier + exported:
        rivals = rivals_of(seal, period, earlier + exported)
        for found in rebuild(seal, period, day.messages, rivals):
            if seal in counted:
                is_explained = bool(orders) and is_ordered(found, topic, orders)
                yield from check_run(seal, found, day.erased, is_explained=is_explained)
    witnesses = [(file, file) for file in kept]
    for keys in signers:
        witnesses += (([x for x in file if x.signers & keys], file) for file in kept)
        witnesses.append(([x for x in exported if x.signers & keys], earlier + exported))
    for message in day.messages:
        yield from check_message(message, topic, period, counted[0], orders)
        if message.time in period:
            for witness, others in witnesses:
                yield from check_listed(message, witness, others, counted)
        else:
            require(any(message in x.listed for x in earlier + exported), "a header has a run")


def main(asked: argparse.Namespace) -> int:
    """Check the file against the question, one UTC day after another; return the exit code."""
    topic = sha3(b"lux.topic.v1", asked.topic.encode())[:20]
    signers = [set(each.split(",")) for each in asked.signer]
    period, days = read_file(asked.file, asked.topic, topic)
    require(period == range(asked.since, asked.until), "the period")
    files = [read_file(each, asked.topic, topic)[1] for each in asked.seals]
    kept = [
        [x for y in file.values() for x in y.seals if overlap(x.period, period)] for file in files
    ]
    require(all(kept), "each kept file has a seal of the period")
    found: set[str] = set()
    erasers = set(map(from_hex, asked.erased_by))
    networks = {x.network for file in kept for x in file}
    for start, day in days.items():
        part = overlap(period, range(start, start + DAY))
        earlier = [[x for x in file if overlap(x.period, part)] for file in kept]
        found.update(check_day(day, earlier, topic, part, signers, erasers=erasers))
        required = (x for x in day.seals if any(x.signers & keys for keys in signers))
        networks.update(x.network for x in required if overlap(x.period, part))
    require(len(networks) == 1 and asked.network in {None, *networks}, "the network")
    if state := next((each for each in STATES if each in found), None):
        print(state)
        return STATES[state]
    count = sum(x.time in period for day in days.values() for x in day.messages)
    print(f"holds: {count} messages in the network {networks.pop()}")
    return 0


def time_ms(text: str) -> int:
    """Return a time of ISO 8601 in Unix milliseconds; without a zone it is in UTC."""
    time = datetime.fromisoformat(text)
    return round(time.replace(tzinfo=time.tzinfo or UTC).timestamp() * 1000)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Check the export of a period.")
    parser.add_argument("file")
    parser.add_argument("topic")
    parser.add_argument("since", type=time_ms)
    parser.add_argument("until", type=time_ms)
    parser.add_argument("signer", nargs="+")
    parser.add_argument("--seals", action="append", default=[], help="a kept file; repeatable")
    parser.add_argument("--erased-by", action="append", default=[], help="a key; repeatable")
    parser.add_argument("--network", help="its name")
    formats = struct.error, zstd.ZstdError
    signatures = BadSignatureError, InvalidSignature
    try:
        sys.exit(main(parser.parse_args()))
    except (*signatures, *formats, LookupError, OSError, TypeError, ValueError) as error:
        require(False, f"valid signatures in a well-formed file ({error})")
