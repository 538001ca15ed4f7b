"""The frames in which relays send each other the progress of their groups; no I/O.

Source: docs/reference/wire-formats.md.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from itertools import pairwise
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from luxrelay.base.proto import relay_node_pb2 as pb
from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.constants import HASH_BYTES, NAMESPACE_BYTES
from luxrelay.bus.model.groups import (
    ACK_WAIT_MS_MIN,
    ATTEMPTS_MAX,
    ERROR_CHARS_MAX,
    GROUP_NAME,
    KEY_HASH_BYTES,
    MEMBER_NAME,
    WAIT_MS_MAX,
)
from luxrelay.bus.namespace import MAX_PATH_BYTES
from luxrelay.bus.records.pack import RECORDS_MAX
from luxrelay.bus.seq_ranges import SeqRanges
from luxrelay.errors import FrameError
from luxrelay.node.core.groups.keys.parks import ORDER_BYTES
from luxrelay.node.core.groups.values import (
    ENTRY_IDS_MAX,
    ID_KEY_BYTES,
    TIME_MS_MAX,
    Deleted,
    FinishedMessage,
    Generation,
    GroupRecord,
    GroupSettings,
    JobFailure,
    JobId,
    LostJobs,
    LostPeriod,
    Park,
    RecordIds,
    RetriedRange,
    Retry,
    Totals,
)
from luxrelay.node.store.horizons import DeletedMark
from luxrelay.node.store.ranges import ReleasedRange

GROUPS: Final = "/lux/relay/groups/1.0.0"
FRAME_BYTES_MAX: Final = 1024 * 1024
LANES_MAX: Final = 64
"""Lanes in one frame, and groups."""
RANGES_MAX: Final = 512
"""Most ranges of one lane in a frame; the lowest are sent."""
RELEASED_MAX: Final = 128
"""Most released ranges of one lane in a frame; the lowest that the peer lacks are sent."""
CONTENTS_MAX: Final = 2048
"""Slots whose contents one frame names, and entries of ids; see `FinishedMessage.entries`."""
FAILURES_MAX: Final = 512
"""Failed jobs of one group in a frame."""
PARKS_SENT_MAX: Final = 2048
"""Parked keys in a frame, or retries."""
STALE: Final = "!"
"""Stands before the name of a holder that may have jobs from before the group's last reset."""
HOLDERS_MAX: Final = 4096
"""Names of members in a frame; a group with more sends only this many, and the number of all."""
RETRIED_MAX: Final = 8192
"""Ranges of retried dead letters in a frame."""
MARKS_MAX: Final = 12_288
"""Marks of deleted lanes in a frame; the latest are sent."""
_ENTRY_BYTES: Final = ID_KEY_BYTES * ENTRY_IDS_MAX
_NUMBER_MAX: Final = 2**53
_REASONS: Final = frozenset({"", "nak", "reject", "timeout", "disconnect"})


class LaneOffer(NamedTuple):
    """One lane's progress in a frame."""

    namespace_id: NamespaceId
    ranges: SeqRanges
    """Finished by the sender; in an answer, those that the receiver wants contents of."""
    contents: Sequence[FinishedMessage] = ()
    """An answer lists here those of its ``deleted_jobs`` that a member runs."""
    newest_ms: int = 0
    """None of the messages that it speaks of is dated later; 0 if the sender does not say."""
    deleted: Deleted | None = None
    """This is set only in an answer."""
    deleted_jobs: SeqRanges = ()
    """They have left the sender's store unfinished; in an answer, those that the receiver has."""
    records: Sequence[FinishedMessage] = ()
    """The ids for which records of its packs have run."""


class GroupOffer(NamedTuple):
    """One group's progress in a frame."""

    record: GroupRecord
    lanes: Sequence[LaneOffer] = ()
    members: int = 0
    deleted: bool = False
    totals: Totals = Totals()
    failures: Sequence[JobFailure] = ()
    """The jobs' failures; an answer has those whose message has not arrived."""
    running: int = 0
    attended_ms: int = 0
    losses: Sequence[LostJobs] = ()
    told: Sequence[LostJobs] = ()
    """Losses that a member has confirmed."""
    told_periods: Sequence[LostPeriod] = ()
    """The possible losses of partners that a member has confirmed."""
    parks: Sequence[Park] = ()
    repeats_ms: int = 0
    """See `GroupMachine.repeats_ms`."""
    holders: Sequence[str] = ()
    """The names of the members that may have leases; only in the last frames of a round."""
    retries: Sequence[Retry] = ()
    """The group's retries; an answer has the last of them, which says that all are saved."""


class Frame(NamedTuple):
    """An offer or its answer; ``GroupExchange`` in relay_node.proto explains the fields."""

    groups: Sequence[GroupOffer] = ()
    last: bool = False
    asks: int = 0
    answers: int = 0
    refused: bool = False
    retried: Sequence[RetriedRange] = ()
    missed_ms: int = 0
    marks: Sequence[DeletedMark] = ()


def encode(frame: Frame, now_ms: int = 0) -> bytes:
    """Return the bytes of a frame; waits are sent as what is left of them at ``now_ms``."""
    fields = frame._asdict()
    fields["groups"] = (_from_group(each, now_ms) for each in frame.groups)
    fields["retried"] = (pb.RetriedLetters(**each._asdict()) for each in frame.retried)
    fields["marks"] = (pb.DeletedMark(**each._asdict()) for each in frame.marks)
    return pb.GroupExchange(format=1, **fields).SerializeToString()


def _from_group(offer: GroupOffer, now_ms: int) -> pb.GroupState:
    record = offer.record
    return pb.GroupState(
        topic=record.topic,
        name=record.name,
        generation=record.generation.number,
        generation_relay=record.generation.relay,
        deleted=offer.deleted,
        owner=record.owner,
        created_ms=record.created_ms,
        latest=record.latest,
        configured_ms=record.configured_ms,
        members=offer.members,
        running=offer.running,
        losses=(pb.GroupLoss(**each._asdict()) for each in offer.losses),
        told=(pb.GroupLoss(**each._asdict()) for each in offer.told),
        told_periods=(pb.GroupLostPeriod(**each._asdict()) for each in offer.told_periods),
        parks=(pb.GroupPark(**each._asdict()) for each in offer.parks),
        repeats_ms=offer.repeats_ms,
        holders=offer.holders,
        retries=(pb.GroupRetry(**each._asdict()) for each in offer.retries),
        attended_ms=offer.attended_ms,
        lanes=map(_from_lane, offer.lanes),
        failures=(_from_failure(x, now_ms) for x in offer.failures if x.unfinished is None),
        packs=(_from_failure(x, now_ms) for x in offer.failures if x.unfinished is not None),
        **asdict(record.settings),
        **offer.totals._asdict(),
    )


def _from_lane(lane: LaneOffer) -> pb.GroupLane:
    sent = pb.GroupLane(
        namespace_id=lane.namespace_id,
        ranges=[seq for each in lane.ranges[:RANGES_MAX] for seq in each],
        seqs=[each.seq for each in lane.contents],
        content_ids=b"".join(each.content_id for each in lane.contents),
        ids=[
            pb.GroupJobId(index=at, key=each.job_id.key, sent_ms=each.job_id.sent_ms)
            for at, each in enumerate(lane.contents)
            if each.job_id is not None
        ],
        newest_ms=lane.newest_ms,
        deleted_jobs=[seq for each in lane.deleted_jobs[:RANGES_MAX] for seq in each],
        deleted=lane.deleted and _from_deleted(lane.deleted),
    )
    packs = _by_pack((each.content_id, *each.records) for each in lane.records if each.records)
    for (pack_id, sent_ms), keys in packs.items():
        for at in range(0, len(keys), _ENTRY_BYTES):
            sent.record_ids.add(pack_id=pack_id, key=keys[at : at + _ENTRY_BYTES], sent_ms=sent_ms)
    return sent


def _by_pack(parts: Iterable[tuple[bytes, bytes, int]]) -> dict[tuple[bytes, int], bytes]:
    """Join the keys that have the same pack and timestamp, so that each pack is handled once."""
    packs = defaultdict[tuple[bytes, int], list[bytes]](list)
    for pack_id, keys, sent_ms in parts:
        packs[pack_id, sent_ms].append(keys)
    return {pack: b"".join(keys) for pack, keys in packs.items()}


def _from_failure(failure: JobFailure, now_ms: int) -> pb.GroupFailure:
    fields = failure._asdict()
    (name, seq), wait_ms = fields.pop("slot"), fields.pop("due_ms") - now_ms
    wait_ms = min(max(0, wait_ms), WAIT_MS_MAX)
    unfinished, record = fields.pop("unfinished") or 0, fields.pop("record")
    fields["unfinished"] = unfinished.to_bytes((unfinished.bit_length() + 7) // 8, "little")
    fields["record"] = record or 0
    return pb.GroupFailure(namespace_id=name, seq=seq, wait_ms=wait_ms, **fields)


def _from_deleted(deleted: Deleted) -> pb.GroupDeleted:
    fields = deleted._asdict()
    fields["runs"] = [number for span in deleted.runs for number in span]
    return pb.GroupDeleted(**fields)


def decode(data: bytes, now_ms: int = 0) -> Frame:
    """Parse a frame; raises only `FrameError`."""
    try:
        frame = pb.GroupExchange.FromString(data)
    except DecodeError:
        raise _malformed() from None
    lanes = sum(len(each.lanes) for each in frame.groups)
    if frame.format != 1 or max(len(frame.groups), lanes) > LANES_MAX:
        raise _malformed()
    groups = [_to_group(each, now_ms) for each in frame.groups]
    retried = list(map(_to_retried, frame.retried)) or ()
    marks = [DeletedMark(x.arrived_ms, x.key, x.namespace_id, x.last_seq) for x in frame.marks]
    state = frame.last, frame.asks, frame.answers, frame.refused
    return Frame(groups, *state, retried, frame.missed_ms, marks or ())


def _to_retried(sent: pb.RetriedLetters) -> RetriedRange:
    if not (len(sent.topic) == len(sent.lane) == NAMESPACE_BYTES and 0 < sent.first <= sent.last):
        raise _malformed()
    names = NamespaceId(sent.topic), NamespaceId(sent.lane)
    return RetriedRange(*names, sent.first, sent.last, sent.newest_ms)


def _to_group(state: pb.GroupState, now_ms: int) -> GroupOffer:
    texts = state.topic, state.dead_letters, state.owner, state.generation_relay
    if not (
        state.topic
        and state.dead_letters != state.topic
        and all(len(each.encode()) <= MAX_PATH_BYTES for each in texts)
        and GROUP_NAME.fullmatch(state.name)
        and ACK_WAIT_MS_MIN <= state.ack_wait_ms <= WAIT_MS_MAX
        and all(MEMBER_NAME.fullmatch(each.removeprefix(STALE)) for each in state.holders if each)
        and state.max_attempts <= ATTEMPTS_MAX
        and len(state.failures) + len(state.packs) <= FAILURES_MAX
        and state.repeats_ms <= _NUMBER_MAX
        and max(state.generation, state.created_ms, state.configured_ms, state.attended_ms)
        <= _NUMBER_MAX
        and max(totals := Totals(state.redelivered, state.dead_lettered)) <= _NUMBER_MAX
    ):
        raise _malformed()
    record = GroupRecord(
        topic=state.topic,
        name=state.name,
        owner=state.owner,
        settings=GroupSettings(
            ordered=state.ordered,
            ack_wait_ms=state.ack_wait_ms,
            max_attempts=state.max_attempts,
            dead_letters=state.dead_letters,
            ids_per_sender=state.ids_per_sender,
            by_key=state.by_key and not state.ordered,
        ),
        created_ms=state.created_ms,
        latest=state.latest,
        generation=Generation(state.generation, state.generation_relay),
        configured_ms=state.configured_ms,
    )
    lanes = list(map(_to_lane, state.lanes))
    failures = [_to_failure(each, now_ms) for each in state.failures]
    failures += (_to_failure(each, now_ms, of_pack=True) for each in state.packs)
    return GroupOffer(
        record,
        lanes,
        state.members,
        state.deleted,
        totals,
        failures=failures or (),
        running=state.running,
        attended_ms=state.attended_ms,
        losses=list(map(_to_loss, state.losses)) or (),
        told=list(map(_to_loss, state.told)) or (),
        told_periods=list(map(_to_period, state.told_periods)) or (),
        parks=list(map(_to_park, state.parks)) or (),
        repeats_ms=state.repeats_ms,
        holders=list(state.holders) or (),
        retries=list(map(_to_retry, state.retries)) or (),
    )


def _to_retry(sent: pb.GroupRetry) -> Retry:
    sizes = len(sent.letter_id), len(sent.letters), len(sent.lane), len(sent.place)
    if not (
        sizes == (HASH_BYTES, NAMESPACE_BYTES, NAMESPACE_BYTES, ORDER_BYTES)
        and len(sent.key) in (0, KEY_HASH_BYTES)
        and 0 < sent.first <= sent.last <= sent.first + 1
        and sent.record < RECORDS_MAX
        and sent.attempts < 2**31
        and max(sent.last, sent.letter_ms, sent.asked_ms, sent.due_ms) <= _NUMBER_MAX
    ):
        raise _malformed()
    retry = Retry._make(getattr(sent, name) for name in Retry._fields)
    return retry if sent.HasField("record") else retry._replace(record=None)


def _to_park(sent: pb.GroupPark) -> Park:
    sizes = len(sent.key), len(sent.letter_id), len(sent.letters), len(sent.place)
    if sizes != (KEY_HASH_BYTES, HASH_BYTES, NAMESPACE_BYTES, ORDER_BYTES):
        raise _malformed()
    if max(sent.parked_ms, sent.released_ms) > _NUMBER_MAX:
        raise _malformed()
    letter_id = ContentId(sent.letter_id)
    letters = NamespaceId(sent.letters)
    return Park(
        sent.key, sent.parked_ms, letter_id, sent.released_ms, letters, sent.place, sent.is_skipped
    )


def _to_failure(sent: pb.GroupFailure, now_ms: int, *, of_pack: bool = False) -> JobFailure:
    if not (
        len(sent.namespace_id) == NAMESPACE_BYTES
        and len(sent.content_id) == HASH_BYTES
        and sent.seq
        and (sent.attempts or of_pack)
        and sent.attempts < 2**31
        and 8 * len(sent.unfinished) <= RECORDS_MAX
        and sent.record < RECORDS_MAX
        and sent.wait_ms <= WAIT_MS_MAX
        and sent.reason in _REASONS
        and len(sent.error) <= ERROR_CHARS_MAX
    ):
        raise _malformed()
    job = (NamespaceId(sent.namespace_id), sent.seq), ContentId(sent.content_id)
    due_ms = now_ms + sent.wait_ms if sent.wait_ms else 0
    failure = JobFailure(*job, sent.attempts, due_ms, sent.suspect, sent.reason, sent.error)
    if not of_pack:
        return failure
    unfinished = int.from_bytes(sent.unfinished, "little")
    return failure._replace(unfinished=unfinished, record=sent.record if sent.attempts else None)


def _to_lane(lane: pb.GroupLane) -> LaneOffer:
    name, ranges, ids = NamespaceId(lane.namespace_id), _to_ranges(lane.ranges), lane.content_ids
    entries = [(each.pack_id, each.key, each.sent_ms) for each in lane.record_ids]
    sizes = {len(keys) for _, keys, _ in entries}
    packs = _by_pack(entries)
    gone, numbers = lane.deleted, list(lane.deleted.runs)
    runs = list(map(ReleasedRange, numbers[::3], numbers[1::3], numbers[2::3], strict=False))
    if not (
        len(name) == NAMESPACE_BYTES
        and len(ids) == HASH_BYTES * len(lane.seqs)
        and all(lane.seqs)
        and all(each.sent_ms <= TIME_MS_MAX for each in lane.ids)
        and all(len(each.key) == ID_KEY_BYTES for each in lane.ids)
        and sizes.issubset(range(ID_KEY_BYTES, _ENTRY_BYTES + 1, ID_KEY_BYTES))
        and all(len(pack_id) == HASH_BYTES and sent_ms <= TIME_MS_MAX for pack_id, sent_ms in packs)
        and len(lane.deleted.header_hash) in (0, HASH_BYTES)
        and len(numbers) == 3 * len(runs) <= 3 * RELEASED_MAX
        and all(0 < span.first <= span.last for span in runs)
        and all(before.last < after.first for before, after in pairwise(runs))
    ):
        raise _malformed()
    job_ids = {each.index: JobId(each.key, each.sent_ms) for each in lane.ids}
    contents = [
        FinishedMessage(
            name, seq, ContentId(ids[at * HASH_BYTES : (at + 1) * HASH_BYTES]), job_ids.get(at)
        )
        for at, seq in enumerate(lane.seqs)
    ]
    deleted = Deleted(gone.seq, gone.header_hash, gone.since_ms, runs or ())
    word, jobs = deleted if gone.seq or runs else None, _to_ranges(lane.deleted_jobs)
    records = [
        FinishedMessage(name, 0, ContentId(pack_id), None, RecordIds(keys, sent_ms))
        for (pack_id, sent_ms), keys in packs.items()
    ]
    return LaneOffer(name, ranges, contents, lane.newest_ms, word, jobs or (), records or ())


def _to_ranges(bounds: Sequence[int]) -> SeqRanges:
    ranges = list(zip(bounds[::2], bounds[1::2], strict=False))
    if not (
        len(bounds) == 2 * len(ranges) <= 2 * RANGES_MAX
        and all(0 < first <= last for first, last in ranges)
        and all(before[1] < after[0] for before, after in pairwise(ranges))
    ):
        raise _malformed()
    return ranges


def _to_loss(sent: pb.GroupLoss) -> LostJobs:
    if len(sent.lane) != NAMESPACE_BYTES or not 0 < sent.first <= sent.last:
        raise _malformed()
    return LostJobs(NamespaceId(sent.lane), sent.first, sent.last, sent.newest_ms, sent.evicted)


def _to_period(sent: pb.GroupLostPeriod) -> LostPeriod:
    if max(len(sent.source), len(sent.reason)) > MAX_PATH_BYTES or sent.since_ms >= sent.until_ms:
        raise _malformed()
    return LostPeriod(sent.source, sent.reason, sent.since_ms, sent.until_ms)


def _malformed() -> FrameError:
    return FrameError("the frame is malformed or over a limit", where="progress of groups")
