"""The table of messages that no peer has confirmed, and the choice of the peers to ask."""

from random import Random
from types import SimpleNamespace

from luxrelay.node.mesh.only_copies import saved
from luxrelay.node.mesh.only_copies.peers import INTERVAL_S, Confirmers
from luxrelay.node.mesh.only_copies.table import SHOWN_MS, OnlyCopies, OnlyCopy, Presence

TOPIC, OTHER = b"t" * 20, b"o" * 20


def entry(number):
    return OnlyCopy(number.to_bytes(32), TOPIC, number, number, b"", 0, 100, number)


def table_of(count, **more):
    table = OnlyCopies(**more)
    table.add(TOPIC, map(entry, range(1, count + 1)), 0)
    return table


def test_a_deleted_message_is_lost_until_a_peer_confirms_it():
    table = table_of(3)
    table.gone(TOPIC, entry(1), Presence.DELETED, 10)
    table.gone(TOPIC, entry(2), Presence.WITHDRAWN, 10)

    assert (table.losses(9)[0], table.losses(10)[0], table.held_bytes) == ({}, {TOPIC: 1}, 100)
    table.confirm(TOPIC, [entry(1).content_id])
    assert table.losses(10)[0] == {}


def test_a_loss_is_forgotten_after_an_hour():
    table = table_of(1, lost=4, lost_ms=10)
    table.gone(TOPIC, entry(1), Presence.DELETED, 10)

    table.forget(10 + SHOWN_MS)
    assert table.losses(10)[0] == {None: 4, TOPIC: 1}
    table.forget(11 + SHOWN_MS)
    assert (table.losses(10)[0], table.topics) == ({}, {})


def test_a_full_table_counts_what_its_largest_topic_gives_up():
    table = table_of(4, entries_max=5)

    table.add(OTHER, [entry(11), entry(12)], 7)

    assert [len(table.topics[each]) for each in (TOPIC, OTHER)] == [3, 2]
    assert (table.unfollowed, table.losses(7)[0]) == (1, {})


def test_a_message_that_later_ones_have_overtaken_is_no_backlog():
    table = table_of(3)
    assert table.topics[TOPIC].waiting_ms(100) == 99

    table.confirm(TOPIC, [entry(2).content_id])

    assert table.topics[TOPIC].waiting_ms(100) == 97


def test_questions_reach_every_message_behind_some_that_stay_unconfirmed():
    copies, rng = table_of(40).topics[TOPIC], Random(1)

    samples = [copies.sample(10, rng) for _ in range(100)]

    assert {len(each) for each in samples} == {10}
    assert len({x for each in samples for x in each}) == 40


def confirmers(subscribers, others=()):
    hello = SimpleNamespace(role="relay")
    links = {peer: SimpleNamespace(hello=hello) for peer in (*subscribers, *others)}
    gossip = SimpleNamespace(links=links, hello_of=lambda _: hello)
    return Confirmers(gossip, lambda _: subscribers, lambda peer: peer == b"dialled")


def asked(chooser, seconds):
    peers = []
    for now in range(seconds):
        if peer := chooser.next_peer(TOPIC, now * INTERVAL_S, hurried=False):
            chooser.asked(peer, TOPIC, now * INTERVAL_S)
            peers.append(peer)
    return peers


def test_all_peers_get_a_turn_and_fruitless_questions_become_rare():
    peers = asked(confirmers([b"a", b"b"], [b"operator"]), 100)

    assert peers[:4] == [b"a", b"b", b"a", b"operator"]
    assert len(peers) < 20


def test_a_peer_that_does_not_answer_is_passed_over():
    chooser = confirmers([b"a", b"b"])
    chooser.busy.add(b"a")

    assert set(asked(chooser, 10)) == {b"b"}


def test_only_a_chosen_subscriber_can_slow_a_topic():
    assert not confirmers([b"stranger"]).expects(TOPIC)
    assert confirmers([b"stranger", b"dialled"]).expects(TOPIC)


def test_a_topic_stays_expected_when_its_chosen_subscriber_has_left():
    chooser = confirmers([], [b"dialled"])
    assert not chooser.expects(TOPIC)

    chooser.confirmed(b"dialled", TOPIC)

    assert chooser.expects(TOPIC)


def test_a_restart_follows_each_topics_own_period_and_what_came_after_the_file():
    state = saved.SavedCopies(9, topics={TOPIC: saved.Unconfirmed(1, 2, 4)})
    rows = [(topic, entry(number)) for number in range(1, 10) for topic in (TOPIC, OTHER)]

    taken, vanished = saved.recover(state, rows, lambda each: each.seq > 3)

    assert [(x, y.seq) for x, y in taken] == [(TOPIC, 2), (TOPIC, 4), (TOPIC, 9), (OTHER, 9)]
    assert vanished == 0


def test_other_messages_do_not_hide_those_that_vanished_during_a_stop():
    state = saved.SavedCopies(99, topics={TOPIC: saved.Unconfirmed(3, 1, 3)})
    rows = [(topic, entry(number)) for number in range(4, 10) for topic in (TOPIC, OTHER)]

    assert saved.recover(state, rows, bool) == ([], 3)


def test_a_damaged_file_puts_every_message_in_doubt(tmp_path):
    path = tmp_path / saved.ONLY_COPIES_FILE
    assert saved.load(path) is None
    saved.save(path, state := saved.SavedCopies(5, 4, 3, {TOPIC: saved.Unconfirmed(2, 1, 4)}))
    assert saved.load(path) == state

    path.write_text("[")

    assert saved.load(path) == saved.SavedCopies(since_ms=0)
