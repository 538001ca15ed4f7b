"""Turns the options that say what to read, from where and up to where, into offsets."""

import logging
import time
from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from typing import Final

from luxrelay.bus import topic_namespace
from luxrelay.bus.topics.patterns import looks_like_pattern
from luxrelay.errors import ArchiveArgumentError
from luxrelay.spark.source.ledger.facts import SKEW_MS
from luxrelay.spark.source.offsets import (
    Offsets,
    Reach,
    advance,
    end_offsets,
    head_seq,
    starting_offsets,
    union_reach,
)
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.agreement import Heads
from luxrelay.spark.source.relays.asking import Faults, ask_each, no_relay_answers
from luxrelay.spark.source.relays.headers import First, firsts_since, headers_at, message_near
from luxrelay.spark.source.relays.verifier import Verifier
from luxrelay.sync.rpc.client import RelaySyncClient

LATEST: Final = {"latest": 0}
"""The offset before the first batch of ``startingOffsets=latest``; never in a checkpoint."""
_WHERE: Final = "source luxrelay"


def require_known(options: SourceOptions, heads: Heads, *, by_default: bool = True) -> None:
    """Refuse, or warn of, a topic or namespace of which no relay has had a message.

    Raises:
        ArchiveArgumentError: there is one, and ``failOnUnknown`` or else ``by_default`` is true.

    """
    used = [head for held in heads.values() for head in held if head_seq(head)]
    silent = ", ".join(relay for relay in options.relays if relay not in heads)
    absent = f"; {silent} did not answer" if silent else ""
    if options.patterns and not used:
        patterns = ", ".join(map(repr, sorted(options.pattern_texts)))
        what = f"no topic with messages matches {patterns}{absent}"
        if options.fail_on_unknown:
            raise ArchiveArgumentError(what, where=_WHERE, hint="`luxrelay topics` lists them")
        logging.getLogger("luxrelay.archive").warning("%s: %s", _WHERE, what)
    known = {bytes(name) for head in used for name in (head.namespace_id, head.parent_id)}
    unknown = [name for name in (*options.parents, *options.namespaces) if name not in known]
    if not unknown:
        return
    topics = {bytes(topic_namespace(name)): f"topic {name!r}" for name in options.topics}
    first = topics.get(unknown[0], f"namespace {unknown[0].hex()}")
    what = f"no relay has a message of {first}{absent}"
    if any(map(looks_like_pattern, options.topics)):
        what += "; a pattern belongs in the option subscribePattern"
    fails = by_default if options.fail_on_unknown is None else options.fail_on_unknown
    if fails and (options.fail_on_data_loss or not silent):
        hint = "check the name in subscribe or namespaces, or give failOnUnknown=false"
        if options.namespaces:
            hint += "; the messages of a topic are in its lanes, which parent:<hex> reads"
        raise ArchiveArgumentError(what, where=_WHERE, hint=hint)
    logging.getLogger("luxrelay.archive").warning("%s: %s", _WHERE, what)


def first_offsets(options: SourceOptions, reach: Mapping[str, Reach], heads: Heads) -> Offsets:
    """Return where a first read begins.

    Raises:
        ArchiveArgumentError: ``startingTimestamp`` is in the future.
        SyncUnreachableError: every relay fails when it is asked for a time.

    """
    if options.starting_ms is None:
        return starting_offsets(options.starting, reach)
    if options.starting_ms > time.time_ns() // 1_000_000 + SKEW_MS:
        what = "startingTimestamp is in the future"
        raise ArchiveArgumentError(what, where=_WHERE, hint="give a time in the past")
    offsets = end_offsets(reach)
    firsts, faults = firsts_at_relays(options, heads, offsets.keys(), options.starting_ms)
    # The timestamps of messages that only the failed relays have are unknown, so those messages are
    # read.
    if faults:
        shown = end_offsets(union_reach(heads[x] for x in heads.keys() - faults.keys()))
        offsets = {x: max(shown.get(x, 0), each.earliest - 1) for x, each in reach.items()}
    return offsets | {name: min(x.seq for x in found) - 1 for name, found in firsts.items()}


def firsts_at_relays(
    options: SourceOptions, heads: Heads, lanes: AbstractSet[str], since_ms: int
) -> tuple[dict[str, list[First]], Faults]:
    """Return, by lane, each relay's first message that was signed at a time or later.

    Raises:
        SyncUnreachableError: every relay fails.

    """
    verifier = Verifier(options)

    def ask(relay: str, client: RelaySyncClient) -> dict[str, First]:
        stored = {x.namespace_id.hex(): x for x in heads[relay] if x.earliest_seq}
        firsts = firsts_since(client, [stored[x] for x in stored if x in lanes], since_ms)
        return {
            name: first
            for name, first in firsts
            if len(options.relays) == 1
            or first.message is None
            or (
                first.timestamp >= since_ms
                and verifier.valid(relay, stored[name].parent_id, [first.message])
            )
        }

    answers, faults = ask_each(options, heads, ask, len(lanes))
    if not answers:
        raise no_relay_answers(faults)
    found: dict[str, list[First]] = {}
    for name, first in (each for firsts in answers.values() for each in firsts.items()):
        found.setdefault(name, []).append(first)
    return found, faults


def below_holes(options: SourceOptions, heads: Heads, offsets: Offsets) -> Offsets:
    """Return the offsets, each moved down to a sequence that some relay has or has deleted.

    Raises:
        SyncUnreachableError: every relay fails.

    """
    found = dict.fromkeys(offsets, 0)
    for head in (x for held in heads.values() for x in held if x.namespace_id.hex() in offsets):
        name = head.namespace_id.hex()
        found[name] = max(found[name], min(head.contiguous_seq, offsets[name]))
    lanes = {name for name, seq in offsets.items() if found[name] < seq}

    def ask(relay: str, client: RelaySyncClient) -> list[tuple[str, int]]:
        stored = (x for x in heads[relay] if x.earliest_seq and x.namespace_id.hex() in lanes)
        slots = [(head, offsets[head.namespace_id.hex()]) for head in stored]
        return [
            (head.namespace_id.hex(), min(message.seq, seq))
            for (head, seq), page in headers_at(client, slots)
            for message in page.messages or message_near(client, head, seq, below=True)
        ]

    if lanes:
        answers, faults = ask_each(options, heads, ask, len(lanes))
        if not answers:
            raise no_relay_answers(faults)
        for name, seq in (each for shown in answers.values() for each in shown):
            found[name] = max(found[name], seq)
    return found


def last_offsets(
    options: SourceOptions, reach: Mapping[str, Reach], start: Offsets, doubted: Mapping[str, int]
) -> Offsets:
    """Return where a batch read ends; the options may name sequences that are ``doubted``.

    Raises:
        ArchiveArgumentError: an offset of the options names nothing that can be read.

    """
    heads = end_offsets(reach, start)
    # A stream's offset keeps a lane for a while after relays have stopped listing it.
    copied = options.starting_position.dates.keys() | options.ending_position.dates.keys()
    if options.ending is None:
        return advance(start, heads)
    for name, seq in options.ending.items():
        first, last = start.get(name, 0), doubted.get(name, heads.get(name))
        if (name in copied or not seq) and last is None:
            continue
        # An end below the first stored message is an error only if the user gave the start. Under
        # `earliest`, those expired messages were never asked for.
        low = 0 if isinstance(options.starting, str) else first
        if last is None or not low <= seq <= last:
            held = "is not among those that are read" if last is None else f"has {low} to {last}"
            raise ArchiveArgumentError(
                f"endingOffsets names sequence {seq} of namespace {name}, which {held}",
                where=_WHERE,
            )
    return advance(start, options.ending)
