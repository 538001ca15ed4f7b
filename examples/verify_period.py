"""Check the export of a period without LuxRelay, by docs/reference/seals.md and with PyNaCl.

Usage: ``python verify_period.py FILE TOPIC SINCE UNTIL PEER_ID...``, with times such as
2027-03-01T00:00Z. Each relay that is named must have sealed the period.

It exits with 0 only for `verified`, and with 1 otherwise. It knows Ed25519 senders, literal
signatures and SHA3 commitments, in a file of up to 32 MB that is as `luxrelay` wrote it. It also
refuses any doubt, overlapping runs, erased lines, and retries that a named relay does not list.
"""

import json
import re
import struct
import sys
from base64 import b64decode, b64encode
from datetime import UTC, datetime
from functools import reduce
from hashlib import sha3_256, sha256
from pathlib import Path
from typing import Any, NamedTuple

from nacl.exceptions import BadSignatureError
from nacl.signing import VerifyKey

DAY = 86_400_000
BASE58 = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"
N, ID, PLACE = "(0|[1-9][0-9]{0,19})", "([0-9a-f]{40})", "(-|(?:[0-9a-f]{2}){1,128})"
NOTE = (
    f"(luxrelay-seal/1\nnetwork ([a-z0-9-]{{1,32}}) literal\ntopic {ID}\nperiod {N} {N}\n"
    f"issued (?:0|[1-9][0-9]{{0,19}})\nretries (listed|omitted)\npart {PLACE} {PLACE}\n"
    "(?:source [!-~]{1,64}\n){0,256}((?:r.*\n){0,4096}))\n— (12D3KooW[^\\W_0OIl]{44}) (.{92})\n"
)
RUN = f"(run|rival) {ID} {ID} {N} {N} {N} {N} ([0-9a-f]{{64}})"


class Message(NamedTuple):
    """In the order of an export."""

    time: int
    lane: bytes
    seq: int
    id: bytes


def require(holds: Any, claim: str) -> Any:
    """Return ``holds``, or end with 1."""
    return holds or sys.exit(f"does not hold, or is not known to this program: {claim}")


def sha3(*parts: bytes) -> bytes:
    """Return SHA3-256 of the parts."""
    return sha3_256(b"".join(parts)).digest()


def read_part(note: str, topic: bytes, day: int) -> tuple[Any, str, str, list[Any]]:
    """Return what all parts of a seal share, this part's start and stop, and its runs."""
    found = require(re.fullmatch(NOTE, note, re.ASCII), "the form of a seal without doubts")
    text, network, its_topic, since, until, retries, start, stop, body, signer, code = (
        found.groups()
    )
    peer = reduce(lambda number, digit: 58 * number + BASE58.index(digit), signer, 0).to_bytes(38)
    key, signature, since, until = peer[6:], b64decode(code), int(since), int(until)
    key_id = sha256(signer.encode() + b"\n\1" + key).digest()[:4]
    require(peer[:6].hex() == "002408011220" and signature[:4] == key_id, "the key's id")
    require(b64encode(signature).decode() == code, "canonical base64")
    VerifyKey(key).verify(text.encode(), signature[4:])
    require(
        its_topic == topic.hex() and day <= since < until <= day + DAY, "a seal's topic and day"
    )
    require(stop == "-" or start < stop, "a part starts before it stops")
    runs = []
    for line in body.split("\n")[:-1]:
        kind, lane, _, *numbers, digest = require(re.fullmatch(RUN, line), "a run's form").groups()
        first, last, oldest, newest = map(int, numbers)
        require(0 < first <= last < min(2**64, first + (4096 if kind == "run" else 1)), "sequences")
        require(day <= oldest <= newest < day + DAY and (first < last or oldest == newest), "times")
        require(kind == "rival" or (oldest < until and since <= newest), "a run is of its period")
        runs.append((kind, bytes.fromhex(lane), range(first, last + 1), oldest, newest, digest))
    return (signer, network, since, until, retries), start, stop, runs


def read_message(header: bytes, blob: Any, topic: bytes, since: int, until: int) -> Message:
    """Rule 3: return a message once it is valid."""
    start, lane, seq, time, commitment, size = struct.unpack(">H20sQQ32sI", header[:74])
    signed, key, plain = sha3(header[:106]), header[108:141], header[141:143] + header[207:]
    require((start, header[106:109], plain) == (256, b"\0!\1", b"\0@\0\1\0"), "a plain header")
    VerifyKey(key[1:]).verify(signed, header[143:207])
    require(lane in {topic, sha3(b"lux.ns.derived.v1", topic, key)[:20]}, "a message's topic")
    require(seq and time // DAY == since // DAY and size <= 2**21, "a message's day and size")
    require(commitment != bytes(32) if size else commitment in {bytes(32), sha3()}, "a commitment")
    require((blob is not None) == (since <= time < until), "payloads for exactly the period")
    require(
        blob is None or (len(blob) == size and (not size or sha3(blob) == commitment)), "a blob"
    )
    return Message(time, lane, seq, sha3(signed, key))


def listed_by(runs: list[Any], messages: list[Message], since: int, until: int) -> set[Message]:
    """Rule 2: return the messages that belong to a seal's runs, once each run is rebuilt."""
    rivals, lanes, listed = {run[-1] for run in runs if run[0] == "rival"}, {}, set()
    slots = [(lane, seq) for kind, lane, seqs, *_ in runs if kind == "run" for seq in seqs]
    require(len(slots) == len(set(slots)), "runs that do not overlap")
    for x in messages:
        kind = "rival" if sha3(bytes(32), x.id).hex() in rivals else "run"
        lanes.setdefault((kind, x.lane), []).append(x)
    for kind, lane, seqs, oldest, newest, digest in runs:
        if oldest < until and since <= newest:
            own = [x for x in lanes.get((kind, lane), []) if oldest <= x.time <= newest]
            own = [x for x in own if x.seq in seqs]
            require([x.seq for x in own] == list(seqs), f"{lane.hex()} has {seqs[0]} to {seqs[-1]}")
            require(reduce(sha3, (x.id for x in own), bytes(32)).hex() == digest, "a run's digest")
            listed.update(own)
    return listed


def check_day(lines: list[str], topic: bytes, since: int, until: int, signers: Any) -> Any:
    """Take one day from the end of the reversed lines; return its networks and its messages."""
    day, seals, messages, stop = since - since % DAY, [], [], "-"
    require(lines.pop() == f'{{"day":"{datetime.fromtimestamp(day // 1000, UTC):%F}"}}', "a day")
    while found := re.fullmatch('{"seal":(".*")}', lines[-1]):
        subject, start, its_stop, runs = read_part(json.loads(found[1]), topic, day)
        require(start == stop and (start == "-" or subject == seals[-1][0]), "a seal's next part")
        seals += [(subject, [])] * (start == "-")
        seals[-1][1].extend(runs)
        stop, _ = its_stop, lines.pop()
    require(stop == "-" and len(seals) <= 256, "whole seals, 256 at most")
    while found := re.fullmatch(r'{"header":"0x(\w+)","blob":(?:null|"0x(\w*)")}', lines[-1]):
        header, blob = (x if x is None else bytes.fromhex(x) for x in found.groups())
        messages.append(read_message(header, blob, topic, since, until))
        lines.pop()
    require(messages == sorted(set(messages)), "the order of the messages")
    seals = [(x, runs) for x, runs in seals if x[0] in signers and x[2] < until and since < x[3]]
    seals.sort(key=lambda x: x[0])
    inside = {x for x in messages if since <= x.time < until}
    for signer in signers:
        covered, listed = since, set()
        for (_, _, start, end, _), runs in (x for x in seals if x[0][0] == signer):
            covered = max(covered, end) if start <= covered else covered
            listed |= listed_by(runs, messages, since, until)
        require(covered >= until, f"{signer} covers the period")  # rule 1
        require(inside <= listed, f"{signer} lists every message")  # rule 4
    return {x[1] for x, _ in seals}, len(inside)


def main(file: str, name: str, start: str, end: str, *signers: str) -> None:
    """Check the file against the question, one UTC day after another."""
    times = [datetime.fromisoformat(each) for each in (start, end)]
    since, until = (round(x.replace(tzinfo=x.tzinfo or UTC).timestamp() * 1000) for x in times)
    require(0 <= since < until and Path(file).stat().st_size <= 32_000_000, "period and size")
    lines = Path(file).read_bytes().decode("ascii").removesuffix("\n").split("\n")[::-1]
    head = {"format": "luxrelay-proof/3", "topic": name, "sinceMs": since, "untilMs": until}
    require(lines.pop() == json.dumps(head, separators=(",", ":")), "the topic and the period")
    require(0 < len(name.encode()) <= 4096 and max(map(len, lines)) <= 5 * 2**20, "the lengths")
    topic, starts = (
        sha3(b"lux.topic.v1", name.encode())[:20],
        range(since - since % DAY, until, DAY),
    )
    days = [check_day(lines, topic, max(x, since), min(x + DAY, until), signers) for x in starts]
    networks = set().union(*(each for each, _ in days))
    require(lines == ['{"end":true}'] and len(networks) == 1, "the last line, and one network")
    print(f"holds: {sum(count for _, count in days)} messages in the network {networks.pop()}")


if __name__ == "__main__":
    require(len(sys.argv) > 5, "usage: verify_period.py FILE TOPIC SINCE UNTIL PEER_ID...")
    try:
        main(*sys.argv[1:])
    except (BadSignatureError, IndexError, OSError, ValueError, struct.error) as error:
        require(False, f"valid signatures in a well-formed file ({error})")
