"""What is acknowledged is kept, and what is stored or under way is not sent again."""

from dataclasses import replace

import pytest

from luxrelay.channel import (
    MessageLost,
    MessageSendError,
    MessageSent,
    SdsConfig,
    SegmentationConfig,
)
from luxrelay.channel.segments import split
from luxrelay.channel.wire import SdsMessage

CUT = SegmentationConfig(segment_size_bytes=4_096, buffered_bytes_max=8_000)
FORGETFUL = SdsConfig(repairable_bytes_max=1)
"""Segments for which there was no room have to come from the store."""
LARGE = bytes(100_000)


def sent_bytes(member):
    return sum(len(one.payload) for _, one in member.dispatched)


def outcomes(member):
    return [type(event) for event in member.told(MessageSent, MessageSendError)]


def begin_and_stall(reader, sender, count=20):
    """Have a reader take the first segments of a payload whose others never come."""
    for index, segment in enumerate(split(LARGE, CUT)[:count]):
        name = f"{sender}{index}"
        message = SdsMessage(
            sender_id=sender,
            message_id=name,
            channel_id="chan",
            lamport_timestamp=reader.net.now_ms + index,
            content=segment,
        )
        reader.take(message.encode(), name.encode() if reader.net.stored else b"")


def only_sender(channels, reader_rate=None, **settings):
    net = channels.SessionNet("a", segmentation=CUT, sds=SdsConfig(), **settings)
    if reader_rate:
        net.join("z", reader_rate, segmentation=CUT, sds=FORGETFUL)
    return net


def test_a_line_and_its_acknowledgement_are_small(channels):
    net = channels.SessionNet("ab", stored=True, sds=SdsConfig())
    for _ in range(10):
        net["a"].send(bytes(100))
        net.run(2.0)

    assert (sent_bytes(net["a"]) + sent_bytes(net["b"])) / 10 < 1_000


@pytest.mark.parametrize("stored", [False, True])
def test_a_slow_link_carries_a_payload_once(channels, stored):
    """It takes 100 s, and the line behind it waits as long."""
    net = channels.SessionNet("az", stored=stored, sds=SdsConfig())
    net["z"].rate = 100_000
    net["a"].send(bytes(10_000_000))
    net["a"].send(b"line")
    net.run(110.0)

    assert outcomes(net["a"]) == [MessageSent] * 2
    assert net["z"].link_bytes < 1.02 * 10_000_000


def test_a_line_waits_for_a_reader_that_is_busy_with_old_payloads(channels):
    """Another reader has acknowledged those, and has left with their sender."""
    net = channels.SessionNet("abc", stored=True, segmentation=CUT, sds=SdsConfig())
    net["b"].send(LARGE)
    net.run(10.0)
    net.flying.clear()
    del net.members["b"], net.members["c"]
    net.join("z", 1_000, segmentation=CUT, sds=SdsConfig())
    net["a"].send(b"line")
    net.run(200.0)

    assert outcomes(net["a"]) == [MessageSent]


def test_without_a_reader_one_segment_is_stored_again(channels):
    """Also over a restart; and the request ends when it would without a store."""
    net = only_sender(channels, stored=True)
    net["a"].send(LARGE)
    net.run(2.0)
    net["a"].restart()
    net.run(31.0)

    assert outcomes(net["a"]) == [MessageSendError]
    contents = [one for one in net.store.values() if SdsMessage.decode(one).content]
    assert len(contents) - len(set(contents)) == 1


def test_a_reader_that_has_missed_all_fetches_it_after_a_reminder(channels):
    net = only_sender(channels, stored=True)
    net["a"].send(bytes(400_000))
    net.run(1.0)
    reader = net.members["z"] = channels.Member(net, "z", segmentation=CUT, sds=SdsConfig())
    net.run(30.0)

    assert reader.received() == [("a", bytes(400_000))]
    assert outcomes(net["a"]) == [MessageSent]
    assert net["a"].session.sds.stats.retransmissions == 0


def test_what_the_store_has_lost_is_sent_again(channels):
    net = only_sender(channels, stored=True)
    net["a"].send(LARGE)
    net.run(1.0)
    net.store.clear()
    reader = net.join("z", segmentation=CUT, sds=SdsConfig())
    net.run(60.0)

    assert reader.received() == [("a", LARGE)]
    assert outcomes(net["a"]) == [MessageSent]


def test_without_a_store_only_the_lost_segment_is_sent_again(channels):
    net = only_sender(channels, 1e9, delay_s=(0.01, 0.01))
    net["a"].send(LARGE)
    third = net["a"].dispatched[2][1].payload
    net.flying = sorted(each for each in net.flying if each[3] != third)
    net.run(30.0)

    assert outcomes(net["a"]) == [MessageSent]
    assert net["a"].session.sds.stats.retransmissions == 1


@pytest.mark.parametrize(("stored", "within_s"), [(True, 2.0), (False, 20.0)])
def test_payloads_that_never_end_block_nobody_for_long(channels, stored, within_s):
    net = only_sender(channels, 1e9, stored=stored)
    for sender in ("m", "n"):
        begin_and_stall(net["z"], sender, count=20 if sender == "m" else 2)
    net["a"].send(LARGE)
    net.run(within_s)

    assert net["z"].received() == [("a", LARGE)]
    assert outcomes(net["a"]) == [MessageSent]
    assert [event.sender_id for event in net["z"].told(MessageLost)] == ([] if stored else ["m"])


@pytest.mark.parametrize("restart", [False, True])
def test_a_sender_waits_while_its_segments_are_fetched_again(channels, restart):
    net = only_sender(channels, 1_000, stored=True)
    begin_and_stall(net["z"], "m")
    net["a"].send(LARGE)
    net.run(60.0)
    if restart:
        net["z"].restart()
    net.run(100.0)
    assert (outcomes(net["a"]), net["z"].received()) == ([], [])
    net.run(100.0)

    assert (outcomes(net["a"]), net["z"].received()) == ([MessageSent], [("a", LARGE)])


def test_a_payload_that_is_given_up_is_never_sent(channels):
    """The reader has acknowledged its first segments, and the others come too late."""
    cut = replace(CUT, set_timeout_ms=1_000)
    net = channels.SessionNet("az", segmentation=cut, sds=SdsConfig(), delay_s=(0.01, 0.01))
    net["a"].send(LARGE)
    net.flying = sorted(net.flying)[:10]
    net.run(100.0)

    assert net["z"].received() == []
    assert [event.sender_id for event in net["z"].told(MessageLost)][:1] == ["a"]
    assert outcomes(net["a"]) == [MessageSendError]


def test_segments_that_nobody_has_any_more_are_a_loss_at_both_ends(channels):
    net = only_sender(channels, 1e9, stored=True)
    begin_and_stall(net["z"], "m")
    net["a"].send(LARGE)
    net.store.clear()
    net["a"].session.sds.log.can_answer = lambda _: False
    net.run(700.0)

    reasons = [event.reason for event in net["z"].told(MessageLost) if event.sender_id == "a"]
    assert reasons == ["its segments could not be fetched again"]
    assert outcomes(net["a"]) == [MessageSendError]


def test_a_reader_of_old_messages_resumes_where_it_has_stopped(channels):
    net = only_sender(channels, stored=True)
    sent_ms = net.now_ms
    net["a"].send(b"old")
    net.run(3_600.0)
    reader = net.members["z"] = channels.Member(net, "z", begins_live=False)
    reader.send(b"new")
    reader.take(*next((payload, hint) for hint, payload in net.store.items()))

    assert reader.session.last_seen_ms == sent_ms
