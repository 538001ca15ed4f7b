"""When a sender signs a sequence twice, every reader gets both messages, and each once."""

import base64
import json
import random
from contextlib import closing
from itertools import permutations

import pytest

from luxrelay import Group
from luxrelay.bus import MsgHeader, SignatureScheme, SigningKey
from luxrelay.client import Client, Gap, LaneSigner
from luxrelay.node.store.displaced import limits
from luxrelay.sync.messages import WireMessage

from .conftest import PARENT, TOPIC, now_ms
from .test_displaced_event import grpc, is_live, payload, until, websocket

KEY = SigningKey.generate()
LARGE = b" " + b"x" * 60_000


class Slot:
    """Two messages with one sequence, and a later one of their lane."""

    def __init__(self, stand, padding=b"", *, key=None, seq=1):
        self.stand, self.key = stand, key or SigningKey.generate()
        self.signed_at = now_ms() - 1000 + 2 * seq  # after both messages of an earlier slot
        both = [
            LaneSigner(self.key, PARENT, next_seq=seq).sign(word + padding, self.signed_at + later)
            for later, word in enumerate((b"old", b"new"))
        ]
        self.older, self.newer = both
        self.winner, self.loser = sorted(both, key=lambda x: MsgHeader.decode(x.header).content_id)
        self.both = sorted(each.blob for each in both)

    def bring(self, *messages, bare=False):
        for each in messages:
            self.stand.ingest.history(
                PARENT, [WireMessage(each.header, b"" if bare else each.blob)]
            )


def subscriber(stand, **more):
    client = Client(f"http://{stand.address}", stand.token("read"))
    return client.subscribe(TOPIC, ack="next", **more)


def so_far(stand, reader):
    """Return all that a reader has been sent; two marks in turn show that nothing more is due."""
    found = []
    for _ in range(2):
        stand.publish([LaneSigner(SigningKey.generate(), PARENT).sign(b"mark", now_ms())])
        while (message := reader.receive(30)).payload != b"mark":
            found.append((message.payload, message.late))
    return found


ORDERS = pytest.mark.parametrize("order", list(permutations(("winner", "loser"))), ids="-".join)
READERS = pytest.mark.parametrize("group", [None, "workers"])


@READERS
@ORDERS
@pytest.mark.parametrize("padding", [b"", LARGE], ids=["small", "large"])
def test_a_live_reader_gets_the_second_one_late(stand, order, padding, group):
    slot = Slot(stand, padding)
    first, second = (getattr(slot, each) for each in order)
    with subscriber(stand, group=group) as reader:
        slot.bring(first)
        assert so_far(stand, reader) == [(first.blob, False)]
        slot.bring(second)
        assert so_far(stand, reader) == [(second.blob, True)]


@READERS
@ORDERS
def test_a_reader_from_the_beginning_gets_the_winner_and_then_the_loser(stand, order, group):
    slot = Slot(stand, LARGE)
    slot.bring(*(getattr(slot, each) for each in order))
    with subscriber(stand, group=group) as reader:
        assert so_far(stand, reader) == [(slot.winner.blob, False), (slot.loser.blob, True)]


@ORDERS
def test_a_reader_that_was_away_gets_the_one_that_it_lacks_once(stand, order, tmp_path):
    slot = Slot(stand)
    first, second = (getattr(slot, each) for each in order)
    runs = []
    for arriving in ([first], [second], []):
        slot.bring(*arriving)
        with subscriber(stand, position=tmp_path / "position") as reader:
            runs.append([blob for blob, _ in so_far(stand, reader)])
    assert runs == [[first.blob], [second.blob], []]


@ORDERS
def test_another_relay_knows_nothing_of_what_a_reader_had(stand_with, order, tmp_path):
    """The second relay has seen the two in the other order."""
    one, two = stand_with(), stand_with()
    slot = Slot(one)
    first, second = (getattr(slot, each) for each in order)
    slot.bring(first)
    with subscriber(one, position=tmp_path / "position") as reader:
        assert so_far(one, reader) == [(first.blob, False)]
    slot.stand = two
    slot.bring(second, first)
    with subscriber(two, position=tmp_path / "position") as reader:
        assert [blob for blob, _ in so_far(two, reader)] == [second.blob]


def test_an_older_message_is_read_if_the_one_in_its_place_was_lost(stand_with, tmp_path):
    """No relay ever has both, so no slot is contested."""
    lost, left = stand_with(), stand_with()
    slots = [Slot(lost, b" %d" % seq, key=KEY, seq=seq) for seq in (1, 2, 3)]
    for slot in slots:
        slot.bring(slot.newer)
        slot.stand = left
    for slot in slots[:2]:
        slot.bring(slot.older)
    with subscriber(lost, position=tmp_path / "position") as reader:
        assert len(so_far(lost, reader)) == 3
    with subscriber(left, position=tmp_path / "position") as reader:
        assert so_far(left, reader) == [(b"old 1", True), (b"old 2", True)]


@pytest.mark.parametrize("late", ["winner", "loser"])
def test_a_payload_that_comes_after_its_header_is_waited_for(stand, late):
    slot = Slot(stand, LARGE)
    second = getattr(slot, late)
    first = slot.loser if second is slot.winner else slot.winner
    with subscriber(stand) as reader:
        slot.bring(first)
        assert so_far(stand, reader) == [(first.blob, False)]
        slot.bring(second, bare=True)
        assert so_far(stand, reader) == []
        slot.bring(second)
        assert so_far(stand, reader) == [(second.blob, True)]


def rival_runs(rng):
    """Return what three processes with one key have stored at three relays, in batches."""
    key, runs = SigningKey.from_seed(SignatureScheme.ED25519, rng.randbytes(32)), []
    for name, count in zip((b"a", b"b", b"c"), rng.sample([20, 150, 300], 3), strict=True):
        signer, signed_at = LaneSigner(key, PARENT), now_ms() - 2000 + rng.randint(0, 999)
        sent = [signer.sign(b"%s %03d" % (name, n), signed_at + n) for n in range(count)]
        runs.append([sent[at : at + 64] for at in range(0, count, 64)])
    batches = []
    while runs := [each for each in runs if each]:
        batches.append([WireMessage(x.header, x.blob) for x in rng.choice(runs).pop(0)])
    return batches


def by_process(payloads):
    return sorted(payloads, key=lambda each: each[:1])


@pytest.mark.parametrize("reads", ["live", "later", "resuming"])
@pytest.mark.parametrize("group", [None, Group("workers", ordered=True)], ids=["alone", "group"])
def test_each_process_of_a_shared_key_keeps_its_order(stand, tmp_path, reads, group):
    batches = rival_runs(random.Random(reads))
    sent = sorted(each.blob for batch in batches for each in batch)
    options = {"group": group} if group else {"position": tmp_path / "position"}
    found = []

    def bring(part):
        for batch in part:
            stand.ingest.history(PARENT, batch)

    def read(reader, count):
        found.extend(reader.receive(30).payload for _ in range(count))

    if reads == "resuming":
        bring(batches[:2])
        with subscriber(stand, **options) as reader:
            read(reader, 30)
            reader.ack()
    if reads != "live":
        bring(batches)
    with subscriber(stand, **options) as reader:
        bring(batches)
        read(reader, len(sent) - len(found))
        assert so_far(stand, reader) == []
    assert by_process(found) == sent


def test_history_keeps_the_order_of_each_process_too(stand):
    batches = rival_runs(random.Random(1))
    for batch in batches:
        stand.ingest.history(PARENT, batch)
    with Client(f"http://{stand.address}", stand.token("read")) as client:
        found = [each.payload for each in client.history(TOPIC, limit=1000)]
    assert by_process(found) == sorted(each.blob for batch in batches for each in batch)


def test_latest_leaves_out_both_also_on_a_later_run(stand, tmp_path):
    slot = Slot(stand)
    slot.bring(slot.older, slot.newer)
    for _ in range(2):
        with subscriber(stand, position=tmp_path / "position", start="latest") as reader:
            assert so_far(stand, reader) == []


@pytest.mark.parametrize("transport", [websocket, grpc])
def test_a_plain_stream_has_the_loser_before_live_and_not_once_it_is_old(stand_with, transport):
    """Such a client would repeat it on every connection."""
    stand = stand_with(grpc_listen="127.0.0.1:0")
    slot = Slot(stand)
    slot.bring(slot.loser, slot.winner)
    with closing(transport(stand)) as events:
        *messages, live = until(events, is_live)
    assert [(payload(x), x.late) for x in messages] == [
        (slot.winner.blob, False),
        (slot.loser.blob, True),
    ]
    with closing(transport(stand, dict(live.positions))) as events:
        assert len(until(events, is_live)) == (1 if transport is grpc else 3)
    later = LaneSigner(slot.key, PARENT, next_seq=2).sign(b"later", later_ms := now_ms() + 20_000)
    slot.bring(later)
    lane = MsgHeader.decode(later.header).namespace_id
    positions = {**live.positions, lane: 2}
    with closing(transport(stand, positions, timestamps={lane: later_ms})) as events:
        assert len(until(events, is_live)) == 1


@ORDERS
@pytest.mark.parametrize("transport", [websocket, grpc])
def test_a_resumed_plain_stream_gets_only_the_one_that_arrives(stand_with, transport, order):
    stand = stand_with(grpc_listen="127.0.0.1:0")
    slot = Slot(stand)
    first, second = (getattr(slot, each) for each in order)
    slot.bring(first)
    with closing(transport(stand)) as events:
        positions = dict(until(events, is_live)[-1].positions)
    header = MsgHeader.decode(first.header)
    timestamps = {} if transport is grpc else {header.namespace_id: header.timestamp}
    with closing(transport(stand, positions, timestamps=timestamps)) as events:
        until(events, is_live)
        slot.bring(second)
        slot.bring(LaneSigner(slot.key, PARENT, next_seq=2).sign(b"next", now_ms()))
        found = until(events, lambda event: payload(event) == b"next")
    assert list(filter(None, map(payload, found))) == [second.blob, b"next"]


@ORDERS
@pytest.mark.parametrize("is_dated", [True, False], ids=["timestamps", "positions alone"])
def test_a_resumed_plain_websocket_gets_the_one_that_it_lacks(stand, order, is_dated):
    """Its position is from another relay, or from this one before the second message came."""
    slot = Slot(stand)
    slot.bring(*(getattr(slot, each) for each in order))
    for had, lacked in permutations((slot.older, slot.newer)):
        lane, time_ms = (header := MsgHeader.decode(had.header)).namespace_id, header.timestamp
        timestamps = {lane: time_ms} if is_dated else {}
        with closing(websocket(stand, {lane: 1}, timestamps=timestamps)) as events:
            found = set(filter(None, map(payload, until(events, is_live))))
        assert found == ({lacked.blob} if is_dated else set(slot.both))


def test_an_ordered_view_has_the_winner_alone(stand):
    slot = Slot(stand)
    slot.bring(slot.loser, slot.winner)
    path = f"/v1/events?namespace={PARENT.hex()}&follow=false&ordered="
    for ordered, count in (("true", 1), ("false", 2)):
        lines = map(json.loads, stand.fetch(path + ordered).body.splitlines())
        assert sum(each["type"] == "message" for each in lines) == count


@ORDERS
def test_an_event_stream_gets_the_message_that_came_while_it_was_away(stand, order):
    def read(resume=""):
        path = f"/v1/events?namespace={PARENT.hex()}&follow=false&resume={resume}"
        lines = [*map(json.loads, stand.fetch(path).body.splitlines())]
        blobs = [base64.b64decode(each["blob"]) for each in lines if each["type"] == "message"]
        return blobs, [each["id"] for each in lines if "id" in each][-1]

    slot = Slot(stand)
    first, second = (getattr(slot, name) for name in order)
    slot.bring(first)
    blobs, resume = read()
    slot.bring(second)
    more, resume = read(resume)
    assert (blobs, more) == ([first.blob], [second.blob])

    slot.bring(LaneSigner(slot.key, PARENT, next_seq=2).sign(b"later", now_ms() + 20_000))
    blobs, resume = read(resume)
    assert b"later" in blobs
    assert read(resume)[0] == []


def test_publishing_a_kept_loser_again_counts_as_stored(stand):
    """But a client's new rival is refused, so that it is signed again."""
    slot = Slot(stand)
    slot.bring(slot.winner)
    with stand.client("publish") as client:
        assert not client.publish([slot.loser])[0].stored
        slot.bring(slot.loser)
        assert client.publish([slot.loser])[0].stored


@pytest.mark.parametrize("limit", [("BYTES_MAX", 150_000), ("MESSAGES_MAX", 3)])
def test_what_exceeds_a_senders_share_is_reported_and_harms_no_other(stand, monkeypatch, limit):
    monkeypatch.setattr(limits, *limit)
    modest, events = Slot(stand, b" modest"), []
    modest.bring(modest.winner, modest.loser)
    slots = [Slot(stand, b"%d" % seq + LARGE, key=KEY, seq=seq) for seq in range(1, 6)]
    for slot in slots:
        slot.bring(slot.loser, slot.winner)
    with subscriber(stand, on_event=events.append) as reader:
        late = {blob for blob, late in so_far(stand, reader) if late}
    assert late == {each.loser.blob for each in (modest, *slots[3:])}
    lane = MsgHeader.decode(slots[0].loser.header).namespace_id
    assert [each for each in events if isinstance(each, Gap)] == [Gap(lane, 1, 3, "displaced")]
