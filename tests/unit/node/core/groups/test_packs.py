"""The records of packs as jobs, in the state machine of a group."""

import json
import random
from dataclasses import replace
from itertools import product
from types import SimpleNamespace

import pytest

from luxrelay.bus.model.groups import MemberReport, id_of_job
from luxrelay.bus.records.excerpt import Excerpt, sign_pack
from luxrelay.bus.records.index_sets import indexes_of
from luxrelay.bus.records.pack import pack
from luxrelay.bus.records.recent_packs import RecentPacks
from luxrelay.client.core.groups.kept_packs import KeptPacks
from luxrelay.client.values import Message
from luxrelay.node.core.groups.jobs.dispatch import MemberRecord
from luxrelay.node.core.groups.jobs.open_packs import BEGUN_WAIT_S
from luxrelay.node.core.groups.peers import exchange
from luxrelay.node.core.groups.peers.exchange import Frame, GroupOffer
from luxrelay.node.core.groups.storage.saved_jobs import pack_json, pack_of
from luxrelay.node.core.groups.values import (
    Checkpoint,
    GroupLimits,
    GroupRecord,
    GroupSettings,
    StoredSlots,
)

from .test_state import KEY, NOW_MS, A, B, World

RECORD = GroupRecord(topic="/t", name="g", owner="", settings=GroupSettings(), created_ms=1)


def put_pack(world, lane, seq, count, *, signed=True):
    """Store a pack, and return the ids of its records."""
    blob = pack([(b"%d" % index, b"") for index in range(count)])
    if signed:
        blob = sign_pack(blob, KEY, namespace=lane, seq=seq, timestamp=NOW_MS, seed=bytes(32))
    world.put(lane, seq, blob=blob)
    return [id_of_job(world.slots[lane][seq].header.content_id, index) for index in range(count)]


def join(world, window, holding=(), *, records=True, **more):
    world.group.join(member := MemberRecord(**more), holding, world.now)
    world.group.reader.found(map(world.head, world.slots))
    world.report(member, window=window, records=records)
    return member


def got(member):
    return [(each.message.seq, each.record) for each in member.drain().singles()]


def held_by(member):
    """Return the ids of a member's jobs, also of those in runs."""
    found = []
    for job in member.jobs.values():
        if job in member.runs:
            found += (id_of_job(job.message.header.content_id, x) for x in indexes_of(job.run))
        else:
            found.append(job.content_id)
    return found


def restart(world, *holders):
    def as_in_a_file(lane):
        packs = (pack_of(json.loads(json.dumps(pack_json(each)))) for each in lane.packs)
        return lane._replace(packs=tuple(packs))

    world.restart(
        {name: as_in_a_file(lane) for name, lane in world.group.saved().items()}, *holders
    )


def erase(world, lane, seq, index):
    stored = world.slots[lane][seq]
    rest = Excerpt.of_pack(stored.header, stored.blob).without([index]).encode()
    world.slots[lane][seq] = excerpt = replace(stored, blob=None, excerpt=rest)
    if job := world.group.jobs.get(stored.header.content_id):
        world.group.jobs.packs.shrink(job.pack, excerpt, world.now)
    world.run()


def replicate(source, target, *, records=True):
    """Send a peer what is new; one that knows no records hears only of finished messages."""
    handled, source.group.handled = source.group.handled, []
    data = exchange.encode(
        Frame([GroupOffer(RECORD, failures=source.group.merging.take_failures())])
    )
    (offer,) = exchange.decode(data).groups
    for lane, slots in target.slots.items():

        def stored(seqs, lane=lane, slots=slots):
            contents = {seq: [slots[seq].header.content_id] for seq in sorted(seqs)}
            checkpoint = Checkpoint(max(seqs), contents[max(seqs)][0], NOW_MS)
            return StoredSlots(contents, checkpoint, target.head(lane))

        if own := [each for each in handled if each.namespace_id == lane]:
            target.group.merging.merge(own, stored({each.seq for each in own}), target.now)
        if own := [each for each in offer.failures if each.slot[0] == lane and records]:
            target.group.merging.merge_failures(
                own, stored({each.slot[1] for each in own}), target.now
            )


class Story:
    """Two relays with the same messages, of which one serves three members."""

    def __init__(self, seed, faults, ordered):
        self.rng, self.faults, self.ordered = random.Random(seed), faults, ordered
        limits = GroupLimits(unacknowledged_max=12, gap_wait_ms=0)
        self.world, self.peer = (World(limits, ordered=ordered, max_attempts=3) for _ in range(2))
        self.members, self.finished, self.erased = [], [], set()
        self.records, self.places = {}, {}
        for seq, lane in product(range(1, 9), (A, B)):
            count = self.rng.choice((0, 1, 5, 30))
            for each in (self.world, self.peer):
                ids = put_pack(each, lane, seq, count) if count else each.put(lane, seq)
            whole = self.world.slots[lane][seq].header.content_id
            self.records[whole] = ids or [whole]
            self.places |= {x: (lane, seq, index) for index, x in enumerate(self.records[whole])}

    def end(self, ids, *, in_order):
        for each in (x for content_id in ids for x in self.records.get(content_id, [content_id])):
            own = self.places[each]
            earlier = {x for x, place in self.places.items() if (own[0],) < place < own}
            assert not in_order or earlier <= {*self.finished, *self.erased}
            self.finished.append(each)

    def erase(self):
        lane, seq, index = self.places[target := self.rng.choice(list(self.places))]
        stored = self.world.slots[lane][seq]
        if stored.blob and len(self.records[stored.header.content_id]) > 1:
            self.erased.add(target)
            erase(self.world, lane, seq, index)
            erase(self.peer, lane, seq, index)

    def step(self, member, choice):
        rng, world = self.rng, self.world
        assert all(member.takes_records or record is None for _, record in got(member))
        held = rng.sample(held_by(member), rng.randint(0, member.places))
        if choice < 0.6:
            self.end(held, in_order=self.ordered)
            world.report(member, ack=held, window=rng.randint(1, 6))
        elif choice < 0.8:
            world.report(member, **{rng.choice(("nak", "release")): dict.fromkeys(held, 500)})
        elif choice < 0.85:
            self.members.remove(member)
            world.leave(member)
        elif choice < 0.88:
            self.erase()
        elif choice < 0.94 and self.faults != "none":
            self.members.clear()
            restart(world)
            if choice < 0.91:
                self.world, self.peer = self.peer, world

    def turn(self, number, *, is_calm):
        rng, is_mixed = self.rng, self.faults == "any"
        while len(self.members) < 3:
            takes_records = is_calm or not is_mixed or rng.random() < 0.6
            name = f"m{number}-{len(self.members)}"
            self.members.append(join(self.world, 3, records=takes_records, name=name))
        member = rng.choice(self.members)
        calm_choice = 0.0 if member.takes_records else 0.81
        self.step(member, calm_choice if is_calm else rng.random())
        world = self.world
        world.run(2.0 if is_calm else 0.2)
        world.group.jobs.packs.divide_dead(world.now)
        for job in list(world.group.dispatcher.dead):
            # The records of a pack that has failed whole end together.
            self.end([job.content_id], in_order=self.ordered and not is_mixed)
            world.group.dead_lettered(job, world.now, fault="")
        replicate(world, self.peer, records=not is_mixed or rng.random() < 0.5)
        assert sum(len(held_by(each)) for each in self.members) <= 12

    @property
    def lag(self):
        return self.world.group.lag(map(self.world.head, (A, B)))


@pytest.mark.parametrize(("ordered", "run_min"), [(False, 16), (False, 2), (True, 16)])
@pytest.mark.parametrize("faults", ["none", "planned", "any"])
@pytest.mark.parametrize("seed", range(4))
def test_whatever_happens_every_record_is_finished(seed, faults, ordered, run_min, monkeypatch):
    """Jobs fail, records are erased, and relays restart and take over.

    With ``any``, some members take no records, and the peer misses some of their progress.
    """
    monkeypatch.setattr("luxrelay.node.core.groups.jobs.records.RUN_MIN", run_min)
    story = Story(seed, faults, ordered)
    for number in range(1500):
        if story.lag:
            story.turn(number, is_calm=number >= 300)
    packs = story.world.group.jobs.packs
    assert (story.lag, len(packs), packs.size_bytes) == (0, 0, 0)
    assert set(story.places) - story.erased <= set(story.finished)
    assert faults == "any" or len(story.finished) == len(set(story.finished))


def test_members_share_a_pack_and_no_later_message_overtakes_its_records():
    world = World()
    put_pack(world, A, 1, 12)
    world.put(A, 2)
    members = [join(world, 1) for _ in range(10)]
    assert [got(each) for each in members] == [[(1, index)] for index in range(10)]
    assert len(world.group.jobs.packs.records()) == 10
    assert got(join(world, 5)) == [(1, 10), (1, 11), (2, None)]


def test_a_member_gets_a_pack_once_and_each_excerpt_of_it_once():
    world = World()
    ids = put_pack(world, A, 1, 13)
    member = join(world, 2)

    def sent():
        return [bool(x.message.blob or x.message.excerpt) for x in member.drain().deliveries]

    assert sent() == [True, False]
    world.report(member, ack=ids[:2])
    assert sent() == [False, False]
    erase(world, A, 1, 4)
    world.report(member, ack=ids[2:4])
    assert (list(member.jobs), sent()) == (ids[5:7], [True, False])
    world.report(member, ack=ids[5:7])
    assert sent() == [False, False]

    # It shows that it has kept no excerpt, by giving back a record for later.
    world.report(member, ack=ids[7:8], release={ids[8]: 1000})
    assert sent() == [True, False]
    world.report(member, ack=ids[9:11])
    assert sent() == [True, False]


def test_a_record_that_kills_workers_takes_no_other_with_it():
    world = World(max_attempts=1)
    poison = put_pack(world, A, 1, 10)[4]
    member = join(world, 10)
    while member.jobs:
        member.drain()
        if poison in member.jobs:
            world.leave(member)
            member = join(world, 10)
        else:
            world.report(member, ack=list(member.jobs))
    assert [job.content_id for job in world.group.dispatcher.dead] == [poison]


def test_a_member_keeps_its_records_at_a_relay_that_has_not_read_their_pack():
    world = World()
    ids = put_pack(world, A, 1, 4)
    world.group.join(member := MemberRecord("u"), ids[1:2], world.now)
    world.report(member, ack=ids[:1], window=1, records=True)
    assert got(join(world, 4)) == [(1, 2), (1, 3)]
    assert (list(member.jobs), got(member)) == (ids[1:2], [])


def test_a_pack_is_whole_only_while_no_member_takes_records():
    world = World()
    put_pack(world, A, 1, 2)
    put_pack(world, A, 2, 2)
    old = join(world, 1, records=False)
    assert got(old) == [(1, None)]
    new = join(world, 1)
    world.report(old, ack=list(old.jobs))
    assert (got(new), got(old)) == ([(2, 0)], [])
    put_pack(world, A, 3, 2)
    world.report(new, ack=list(new.jobs), window=0)
    assert got(old) == [(3, None)]


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("returns", [False, True])
def test_a_begun_pack_goes_whole_only_when_members_that_take_records_stay_away(returns, ordered):
    world = World(ordered=ordered)
    put_pack(world, A, 1, 2)
    new, old = join(world, 1), join(world, 1, records=False)
    world.report(new, ack=list(new.jobs), window=0)
    assert got(old) == []
    world.run(2 * BEGUN_WAIT_S)
    assert got(old) == []
    world.leave(new)
    world.run(BEGUN_WAIT_S - 1)
    assert (got(old), world.group.wake_at()) == ([], world.now + 1)
    new = join(world, 1) if returns else MemberRecord()
    world.run(1)
    assert (got(new), got(old)) == (([(1, 1)], []) if returns else ([], [(1, None)]))
    assert not world.group.dispatcher.blocked


def test_an_ordered_member_gets_and_unpacks_the_packs_of_many_senders_about_once():
    world, kept, blobs, sources = World(ordered=True), KeptPacks(), 0, []
    for number in range(1, 41):
        put_pack(world, bytes([number]) * 20, 1, 10)
    member = join(world, 40)
    while member.jobs:
        for each in member.drain().deliveries:
            header, blob = each.message.header, each.message.blob
            message = Message(header=header, blob=blob, parent=A, received_at=0, expires_at=0)
            source = kept.source_for(message, [each.record], "/t", "")
            assert source.message(each.record).payload == b"%d" % each.record
            blobs += blob is not None
            sources.append(source)
        world.report(member, ack=list(member.jobs))
    assert (len(sources), blobs) == (400, 40)
    assert len(set(map(id, sources))) <= 80


@pytest.mark.parametrize(("blob_len", "count"), [(1, 256), (1024 * 1024, 12)])
def test_the_kept_packs_are_bounded_in_number_and_bytes(blob_len, count):
    headers = [SimpleNamespace(content_id=number, blob_len=blob_len) for number in range(300)]
    packs = RecentPacks()
    for header in headers:
        packs.put(header, "first")
        packs.put(header, "again")
    assert list(filter(packs.get, headers)) == headers[-count:]


@pytest.mark.parametrize("is_read", [False, True])
def test_a_lost_pack_counts_as_its_unfinished_records(is_read):
    world = World()
    put_pack(world, A, 1, 5)
    member = join(world, 2)
    world.report(member, ack=list(member.jobs), window=0)
    head = world.head(A, floor=1)
    if is_read:
        world.group.reports.expire_jobs(
            [(job, head) for job in world.group.jobs.values()], world.now
        )
    else:
        restart(world)
        world.group.reports.expire([head])
    assert world.group.counts.expired == 3


@pytest.mark.parametrize("ordered", [False, True])
def test_an_expired_pack_gives_out_no_more_records_and_loses_none_that_runs(ordered):
    world = World(ordered=ordered)
    first, *_ = put_pack(world, A, 1, 50)
    group, member = world.group, join(world, 1)
    expired_ms = world.slots[A][1].expires_at
    assert got(member) == [(1, 0)]
    group.report(member, MemberReport(window=10), world.now)
    group.dispatch(world.now, expired_ms)
    assert (got(member), group.reports.withheld()) == ([], [])
    assert len(group.jobs.packs.records()) == 1

    group.report(member, MemberReport(ack=[first]), world.now)
    group.dispatch(world.now, expired_ms)
    group.reports.expire_jobs([(x, world.head(A)) for x in group.reports.withheld()], world.now)
    assert (got(member), group.counts.expired) == ([], 49)
    assert (group.jobs, group.dispatcher.expired) == ({}, {})


def test_an_excerpt_waits_for_a_member_that_takes_records_and_holds_up_no_other_job():
    world = World()
    put_pack(world, A, 1, 2)
    world.put(A, 2)
    erase(world, A, 1, 0)
    output = join(world, 2, records=False, name="old").drain()
    assert [x.seq for x in output.blocked] == [1]
    assert [x.message.seq for x in output.deliveries] == [2]
    assert (got(join(world, 2)), world.group.dispatcher.blocked) == ([(1, 1)], {})


@pytest.mark.parametrize(("signed", "letters"), [(True, [0, 1, 2]), (False, [None])])
def test_a_pack_that_fails_whole_has_a_letter_for_each_record_that_can_be_erased(signed, letters):
    world = World()
    put_pack(world, A, 1, 3, signed=signed)
    old = join(world, 1, records=False)
    world.report(old, reject=list(old.jobs))
    world.group.jobs.packs.divide_dead(world.now)
    dead = list(world.group.dispatcher.dead)
    assert [job.record for job in dead] == letters
    for job in dead:
        world.group.dead_lettered(job, world.now, fault="")
    assert (world.group.counts.dead_lettered, world.group.lag([world.head(A)])) == (3, 0)
