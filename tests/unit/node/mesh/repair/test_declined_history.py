"""For how long history that a relay does not admit marks a topic."""

from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.node.mesh.repair.declined import LANES_MAX, DeclinedHistory

TOPIC = topic_namespace("/chat/1/room")


def header():
    return MsgHeader.decode(LaneSigner(SigningKey.generate(), TOPIC).sign(b"", 1).header)


def test_a_peer_that_keeps_offering_marks_for_a_tenth_of_the_time():
    declined, offered, marked = DeclinedHistory(10.0), header(), []
    for now in range(200):
        declined.note(TOPIC, offered, "removed", "terms", now)
        marked += [now] * (TOPIC in declined.marked(now))
    assert marked == [*range(10), *range(100, 110)]


def test_a_mark_ends_with_its_last_missing_message_and_begins_again_under_new_policies():
    declined, headers = DeclinedHistory(10.0), [header() for _ in range(2 * LANES_MAX)]
    for each in headers:
        declined.note(TOPIC, each, "removed", "old", 0.0)
    assert declined.lacking() == {TOPIC: ("old", headers[:LANES_MAX])}
    declined.settle(TOPIC, "old", headers[1:])
    assert declined.marked(1.0) == {TOPIC: "removed"}
    declined.settle(TOPIC, "old", headers[:1])
    assert not declined.marked(1.0)

    declined.note(TOPIC, headers[0], "still removed", "new", 20.0)
    declined.settle(TOPIC, "old", headers)
    assert declined.marked(20.0) == {TOPIC: "still removed"}
