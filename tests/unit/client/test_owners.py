"""A reader that names a topic's owner, against relays that lie or stall, in virtual time.

`vectors/owners` has the rule itself, and `vectors/lies` the lies at real relays.
"""

import json
import random
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace

import pytest
import trio

from luxrelay.bus import MsgHeader, SigningKey
from luxrelay.bus.answers import Gap
from luxrelay.bus.policies.closure import ENTRIES_MAX, Closure
from luxrelay.bus.policies.policy_chain import PolicyChain, Version
from luxrelay.bus.policies.policy_pages import PAGES_MAX, PolicyPage, page_of
from luxrelay.client import LaneSigner, Message, Refused, Withheld
from luxrelay.client.core.history import read_history
from luxrelay.client.core.owners import check
from luxrelay.client.core.owners.values import checked_owners
from luxrelay.client.core.owners.watch import PolicyWatch
from luxrelay.client.core.topics import Topics
from luxrelay.client.state import position_log, state_file
from luxrelay.client.subscriber import _reader
from luxrelay.errors import (
    ClientArgumentError,
    ClientFileError,
    ClientRefusedError,
    DecryptionError,
    PolicyError,
)
from luxrelay.testing.cases.owners import JOINS, LEAVES, OUTSIDER, OWNER, STAYS, address, closing
from luxrelay.testing.cases.policy_sync import version
from luxrelay.testing.cases.validity import listing
from luxrelay.testing.messages import NAMESPACE, signing_key

from .test_core import take, virtual
from .virtual import MemoryRelay, opened, true_ms

TOPIC, PERIOD_S = "/testing/1/line", 5.0
TURN_S = 12 * PERIOD_S
ONE, TWO = listing(1, STAYS, LEAVES, start_ms=10), listing(2, STAYS, JOINS, start_ms=20)


@pytest.fixture(autouse=True)
def _no_threads(monkeypatch):
    """Virtual time would jump while a thread writes a position."""

    async def here(call):
        call()

    for module in (position_log, state_file):
        monkeypatch.setattr(module, "in_thread", here)


@dataclass(eq=False)
class Relay(MemoryRelay):
    versions: tuple = (ONE,)
    closures: tuple = ()
    delay_s: float = 0.0
    is_silent: bool = False
    lacks_route: bool = False

    async def policy_page(self, _topic, cursor):
        await self._call("policy")
        await trio.sleep(self.delay_s)
        while self.is_silent:  # noqa: ASYNC110
            await trio.sleep(PERIOD_S)
        if self.lacks_route:
            error = ClientRefusedError("there is no such path", where="/v1/namespaces/")
            error.status, error.problem = 404, {"code": "gateway.absent"}
            raise error
        return page_of(self.chain() if self.versions else None, cursor)

    def chain(self):
        versions = tuple(Version.decode(each.encode()) for each in self.versions)
        return PolicyChain(versions, 1, closures=tuple(self.closures))

    @property
    def asked(self):
        return sum(name == "policy" for name, _ in self.calls)


def cluster(count=3, **options):
    document = {"archive": "", "network": "test"}
    options = {"log": [], "pushes_heads": True, "document": document} | options
    return [Relay(**options) for _ in range(count)]


def signed(sender, text, named=ONE, seq=1):
    key = signing_key(number=sender) if isinstance(sender, int) else sender
    policy_hash = named if isinstance(named, bytes) else named.policy.policy_hash
    made = LaneSigner(key, NAMESPACE, next_seq=seq, policy_hash=policy_hash)
    outgoing = made.sign(text.encode(), true_ms())
    header, times = MsgHeader.decode(outgoing.header), {"received_at": 1, "expires_at": 2**60}
    return Message(header=header, blob=outgoing.blob, parent=NAMESPACE, **times)


@asynccontextmanager
async def client(relays, owner=OWNER):
    core, _ = await opened(*relays)
    watch = core.owners[NAMESPACE] = PolicyWatch(core, TOPIC, address(owner))
    try:
        yield core
    finally:
        await watch.stop()


@dataclass
class Reading:
    reader: object
    events: list

    async def gets(self, seconds):
        found, until = [], trio.current_time() + seconds
        while each := await take(self.reader, max(0.0, until - trio.current_time())):
            found.append(each.text)
        return found

    def of(self, *kinds):
        return [each for each in self.events if isinstance(each, kinds)]


@asynccontextmanager
async def reading(relays, owner=OWNER, **options):
    async with client(relays, owner) as core:
        events = []
        reader = _reader(core, Topics(TOPIC), latest=False, on_event=events.append, **options)
        try:
            if "position" in options:
                reader.load()
            await reader.open()
            yield Reading(reader, events)
        finally:  # as a kill does, without a last snapshot
            await reader.stop()


@virtual
async def test_a_refusal_is_reported_once_and_leaves_no_gap():
    a, *_ = relays = cluster()
    a.log += [
        signed(STAYS, "10"),
        false := signed(OUTSIDER, "99", seq=7),
        signed(STAYS, "20", seq=2),
    ]
    async with reading(relays) as reader:
        assert await reader.gets(1) == ["10", "20"]
        a.up = False  # the next relay has it too
        assert await reader.gets(120) == []
    (refused,) = reader.of(Refused, Gap, Withheld)
    assert (refused.topic, refused.sender) == (TOPIC, address(OUTSIDER))
    assert (refused.seq, refused.content_id) == (7, false.header.content_id)
    assert "version 1 " in refused.reason


@virtual
async def test_a_header_alone_is_not_refused_while_the_policy_is_hidden():
    short, long = (replace(signed(STAYS, "x" * size), blob=None) for size in (147, 148))
    async with client(cluster(versions=())) as core:
        owners = check.OwnerCheck(core)
        await owners.settle([short], trio.current_time())  # no ciphertext is so short
        assert owners.refusal(short)
        with pytest.raises(DecryptionError) as caught:
            await owners.settle([long], trio.current_time())
    assert caught.value.reason == "unknown_key"


@virtual
async def test_a_hole_between_refused_messages_is_not_reported():
    a, *_ = relays = cluster()
    a.log += [signed(OUTSIDER, "99", seq=seq) for seq in (1, 3)]
    async with reading(relays) as reader:
        assert await reader.gets(TURN_S) == []
    assert [type(each) for each in reader.of(Refused, Gap)] == [Refused] * 2


@virtual
async def test_a_witness_that_shows_its_own_message_gets_nobody_accused():
    honest, liar = cluster(2)
    liar.log = []
    async with reading([honest, liar]) as reader:
        liar.log += [signed(OUTSIDER, "99", seq=seq) for seq in (1, 2, 5)]
        assert await reader.gets(200) == []
    assert [type(each) for each in reader.of(Refused, Gap, Withheld)] == [Refused] * 3
    assert not any(name == "subscribe" for name, _ in liar.calls)


@virtual
async def test_a_new_writer_counts_at_once_although_the_stream_hides_the_version():
    liar, honest = relays = cluster(2)
    honest.delay_s = 2
    async with reading(relays) as reader:
        liar.log.append(signed(OUTSIDER, "99"))
        assert await reader.gets(2.5) == []
        honest.versions = ONE, TWO  # within the time for which a refusal is repeated unasked
        liar.log.append(signed(JOINS, "new", TWO))
        assert await reader.gets(3) == ["new"]


@virtual
async def test_a_new_writer_that_is_withheld_is_fetched():
    liar, honest = relays = cluster(2)
    liar.shows = lambda _: False
    async with reading(relays) as reader:
        honest.versions = ONE, TWO
        honest.log += [signed(JOINS, f"new {seq}", TWO, seq) for seq in (1, 2)]
        assert await reader.gets(4 * PERIOD_S) == ["new 1", "new 2"]


@pytest.mark.parametrize("apart_s", [0.5, 7, 16])
@pytest.mark.parametrize("delay_s", [0, 4])
@virtual
async def test_a_removal_is_learnt_within_three_periods(apart_s, delay_s):
    liar, honest = relays = cluster(2)
    honest.delay_s = delay_s
    async with reading(relays) as reader:
        honest.versions, removed_at, got = (ONE, TWO), trio.current_time(), []
        for seq in range(1, int(40 / apart_s)):
            liar.log.append(signed(LEAVES, str(trio.current_time() - removed_at), seq=seq))
            got += await reader.gets(apart_s)
        got += await reader.gets(PERIOD_S)
    assert got
    assert max(map(float, got)) <= 3 * PERIOD_S
    assert len(got) + len(reader.of(Refused)) == seq


@virtual
async def test_an_old_version_that_comes_first_decides_nothing():
    liar, honest = relays = cluster(2)
    liar.versions, honest.versions, honest.delay_s = (version(1),), (TWO,), 3
    liar.log += [signed(OUTSIDER, "99"), signed(STAYS, "10")]
    async with reading(relays) as reader:
        assert await reader.gets(10) == ["10"]


@virtual
async def test_the_version_is_saved_and_never_goes_back(tmp_path):
    (relay,), position = cluster(1), tmp_path / "position"
    async with reading([relay], position=position) as reader:
        relay.versions = ONE, TWO
        relay.log.append(signed(JOINS, "new", TWO))
        assert await reader.gets(1) == ["new"]
    core, _ = await opened(relay)  # a run without owners keeps it
    plain = _reader(core, Topics(TOPIC), latest=False, position=position)
    plain.load()
    await plain.open()
    await plain.stop()
    relay.versions = (ONE,)
    relay.log += [signed(LEAVES, "old"), signed(JOINS, "newer", TWO, 2)]
    async with reading([relay], position=position) as reader:
        assert await reader.gets(1) == ["newer"]

    relay.document = {"network": "other"}
    relay.versions = (replace(version(9), network="other").signed_by(signing_key()),)
    with pytest.raises(PolicyError, match="for the network 'test', not for 'other'"):
        async with reading([relay], position=position):
            pass
    relay.log.append(signed(OUTSIDER, "own"))
    relay.versions = ()
    async with reading([relay], OUTSIDER, position=position) as reader:
        assert await reader.gets(1) == ["own"]  # the former owner's version does not bind

    saved = json.loads(position.read_text().splitlines()[0])
    assert saved["version"] == 4
    saved["policies"][NAMESPACE.hex()][1] = "00"
    position.write_text(json.dumps(saved))
    with pytest.raises(ClientFileError):
        async with reading([relay], position=position):
            pass


@pytest.mark.slow
@pytest.mark.parametrize("third", ["healthy", "frozen", "slow"])
@pytest.mark.parametrize("flood", ["new keys", "a removed writer", "invented policies"])
@virtual
async def test_a_flood_costs_few_requests_and_stalls_nothing(flood, third, monkeypatch):
    monkeypatch.setattr(check, "REMEMBERED_MAX", 50)
    a, b, c = relays = cluster(versions=(ONE, TWO), pushes_heads=False)
    c.delay_s, rng = (
        {"healthy": 0, "frozen": 3600, "slow": 0.98 * PERIOD_S}[third],
        random.Random(1),
    )
    b.log = c.log = []

    def unwanted(seq):
        if flood == "a removed writer":
            return signed(LEAVES, "99", seq=seq)
        return signed(
            SigningKey.generate(), "99", TWO if flood == "new keys" else rng.randbytes(32)
        )

    async def publish():
        for step in range(100):
            a.log += [unwanted(5 * step + n + 1) for n in range(5)]
            a.log.append(signed(STAYS, str(trio.current_time()), TWO, step + 1))
            await trio.sleep(0.1)

    async with reading(relays) as reader, trio.open_nursery() as tasks:
        await trio.sleep(TURN_S if third == "frozen" else 0)  # refusals wait for it that long
        tasks.start_soon(publish)
        delays = []
        while each := await take(reader.reader, 3 * PERIOD_S):
            delays.append(trio.current_time() - float(each.text))
        owners = reader.reader._senders.owners
    assert (len(delays), len(reader.of(Refused))) == (100, 500)
    assert max(delays) < {"healthy": 0.5, "frozen": 1.5, "slow": 2.1 * PERIOD_S}[third]
    assert b.asked <= (52 if flood == "invented policies" else 12)
    assert max(len(owners._asked), len(owners._lanes)) <= 50


@pytest.mark.slow
@virtual
async def test_admitted_messages_cost_one_request_a_period_and_an_idle_topic_none():
    a, b = relays = cluster(2)
    async with reading(relays) as reader:
        await reader.gets(600)
        assert b.asked == 1
        b.delay_s = 0.8 * PERIOD_S
        for seq in range(1, 121):
            a.log.append(signed(STAYS, "10", seq=seq))
            assert await reader.gets(0.5 if seq > 1 else PERIOD_S) == ["10"]  # only one waits
    assert b.asked <= 1 + 65 / PERIOD_S + 1


@virtual
async def test_a_closure_of_many_pages_is_read_before_a_refusal():
    liar, honest = relays = cluster(2, versions=(ONE, TWO))
    liar.log += [listed := signed(LEAVES, "listed"), signed(LEAVES, "backdated", seq=3)]
    ids = {n.to_bytes(32) for n in range(20 * ENTRIES_MAX)} | {listed.header.content_id}
    honest.closures = Closure(TWO.digest, 0, {}, frozenset(ids)).sign(
        signing_key(), "test", NAMESPACE
    )
    honest.delay_s = 0.8 * PERIOD_S
    async with reading(relays) as reader:
        assert await reader.gets(60) == ["listed"]
    assert [each.seq for each in reader.of(Refused)] == [3]
    assert {each.first for each in reader.of(Gap)} == {2}  # the closure may list that one too


@pytest.mark.slow
@virtual
async def test_documents_without_an_end_delay_by_a_period():
    liar, _ = relays = cluster(2)

    async def endless(_topic, _cursor):
        await liar._call("policy")
        await trio.sleep(1)
        return PolicyPage([ONE.encode(), b"junk"], b"more", has_more=True)

    liar.policy_page = endless
    async with reading(relays):
        assert trio.current_time() < PERIOD_S + 2
        await trio.sleep(600)
    assert liar.asked == PAGES_MAX


def set_away(relay, how):
    relay.up, relay.is_silent = how != "dead", how == "silent"


@pytest.mark.parametrize("options", [{}, {"group": "g", "in_flight_max": 8}])
@pytest.mark.parametrize("known", [(), (ONE,)])
@pytest.mark.parametrize("how", ["dead", "silent"])
@virtual
async def test_a_refusal_waits_for_the_relay_that_has_the_version(how, known, options):
    near, away = relays = cluster(2, versions=known)
    away.versions = ONE, TWO
    near.log += [signed(JOINS, "new", TWO), signed(JOINS, "newer", TWO, 2)]
    set_away(away, how)
    async with reading(relays, **options) as reader:
        assert await reader.gets(TURN_S - 2 * PERIOD_S) == []
        set_away(away, "back")
        assert await reader.gets(3 * PERIOD_S) == ["new", "newer"]
    assert reader.of(Refused, Gap, Withheld) == []


@pytest.mark.slow
@pytest.mark.parametrize("how", ["dead", "silent"])
@virtual
async def test_an_absent_relay_costs_one_turn(how):
    near, away, _ = relays = cluster(3)
    away.log = []
    set_away(away, how)
    async with reading(relays) as reader:
        near.log += [signed(STAYS, "10"), signed(OUTSIDER, "99"), signed(STAYS, "20", seq=2)]
        assert await reader.gets(TURN_S - 1) == ["10"]
        assert await reader.gets(3) == ["20"]
        for seq in range(2, 5):
            await reader.gets(2 * TURN_S)
            near.log += [signed(OUTSIDER, "99", seq=seq), signed(STAYS, "30", seq=seq + 1)]
            assert await reader.gets(1) == ["30"]
        assert ["has not answered" in each.reason for each in reader.of(Refused)] == [True] * 4

        set_away(away, "back")  # and its next outage is waited for again
        for seq in (5, 6):
            await reader.gets(5 * TURN_S)
            near.log.append(signed(OUTSIDER, "99", seq=seq))
            await reader.gets(PERIOD_S)
        assert "has not answered" not in reader.of(Refused)[5].reason
        set_away(away, how)
        near.log.append(signed(OUTSIDER, "99", seq=7))
        await reader.gets(TURN_S - 1)
        assert len(reader.of(Refused, Gap, Withheld)) == 6


@pytest.mark.slow
@pytest.mark.parametrize(("away_s", "back_s"), [(55, 2), (3, 1), (20, 20)])
@virtual
async def test_a_relay_that_alternates_stalls_a_reader_for_little_of_its_time(away_s, back_s):
    near, liar = relays = cluster(2, pushes_heads=False)
    liar.log, stalled_s = [], 0

    async def alternate():
        while True:
            liar.up = not liar.up
            await trio.sleep(back_s if liar.up else away_s)

    async with reading(relays) as reader, trio.open_nursery() as tasks:
        tasks.start_soon(alternate)
        for seq in range(1, 301):
            near.log.append(signed(OUTSIDER, "99", seq=seq))
            await reader.gets(1)
            stalled_s += len(reader.of(Refused)) < seq
        tasks.cancel_scope.cancel()
    assert TURN_S / 2 < stalled_s <= TURN_S + 300 / 5


@pytest.mark.parametrize("how", ["dead", "silent"])
@virtual
async def test_a_page_does_not_wait_for_an_absent_relay_and_says_so(how):
    near, away = relays = cluster(2)
    near.versions = ()
    near.log.append(signed(STAYS, "10"))
    set_away(away, how)
    async with client(relays) as core:
        began = trio.current_time()
        page = await read_history(core, TOPIC, 10, None)
        assert trio.current_time() - began < 2 * PERIOD_S
        assert (len(page), len(page.refused)) == (0, 1)
        assert "has not answered" in page.incomplete
        set_away(away, "back")
        await trio.sleep(TURN_S)
        page = await read_history(core, TOPIC, 10, None)
        assert ([each.text for each in page], page.incomplete) == (["10"], "")


@virtual
async def test_a_position_of_another_owner_is_an_error_and_keeps_its_backlog(tmp_path):
    (relay,), position = cluster(1), tmp_path / "position"
    async with reading([relay], position=position):
        pass
    relay.log.append(signed(STAYS, "10"))
    relay.delay_s = 1  # the backlog arrives before the opening ends
    with pytest.raises(PolicyError, match=f"{address(OWNER).hex()}.*{address(OUTSIDER).hex()}"):
        async with reading([relay], OUTSIDER, position=position):
            pass
    async with reading([relay], position=position) as reader:
        assert await reader.gets(5) == ["10"]
    relay.versions += (listing(2, JOINS, start_ms=20, owner=JOINS),)
    relay.versions += (third := listing(3, LEAVES, start_ms=30, by=JOINS),)
    relay.log.append(signed(LEAVES, "20", third))
    async with reading([relay], JOINS, position=position) as reader:
        assert await reader.gets(5) == ["20"]


@pytest.mark.parametrize("has_own", [False, True])
@virtual
async def test_a_policy_of_another_owner_stops_no_reader(has_own, caplog):
    liar, honest = relays = cluster(2)
    liar.versions = (listing(1, OUTSIDER, start_ms=10, by=OUTSIDER),)
    honest.versions, honest.delay_s = (ONE,) * has_own, 1
    async with reading(relays) as reader:
        for seq in (1, 2):
            liar.log.append(signed(STAYS if has_own else OWNER, "10", seq=seq))
            assert await reader.gets(4 * PERIOD_S) == ["10"]
    warnings = [each for each in caplog.messages if address(OUTSIDER).hex() in each]
    assert [address(OWNER).hex() in each for each in warnings] == ([] if has_own else [True])


@virtual
async def test_relays_without_the_documents_are_passed_over_or_an_error():
    old, new = relays = cluster(2)
    old.lacks_route = True
    old.log += [signed(OUTSIDER, "99"), signed(STAYS, "10")]
    with pytest.raises(ClientRefusedError, match="no such path"):
        async with reading([old]):
            pass
    async with reading(relays) as reader:
        assert await reader.gets(60) == ["10"]
        new.up, new.versions = False, (ONE, TWO)
        old.log.append(signed(JOINS, "new", TWO))
        assert await reader.gets(60) == []
        new.up = True
        assert await reader.gets(10) == ["new"]
    assert len(reader.of(Refused)) == 1


@virtual
async def test_a_policy_that_needs_a_provider_is_an_error_and_loses_nothing(tmp_path):
    name = replace(ONE.policy.writers[0], type=type(ONE.policy.owner.type).ENS, value=b"a.eth")
    named = replace(TWO, policy=replace(TWO.policy, writers=(name,))).signed_by(signing_key())
    (relay,), position = cluster(1), tmp_path / "position"
    async with reading([relay], position=position) as reader:
        relay.versions = ONE, named
        relay.log.append(signed(JOINS, "new", named))
        with pytest.raises(PolicyError, match=r"version 2 of the policy has a name.*; /testing"):
            await reader.gets(10)
    relay.versions += (listing(3, JOINS, start_ms=30),)
    async with reading([relay], position=position) as reader:
        assert await reader.gets(10) == ["new"]


@virtual
async def test_a_refused_job_is_rejected_and_runs_no_handler():
    (relay,) = cluster(1)
    relay.log += [signed(STAYS, "10"), false := signed(OUTSIDER, "99"), signed(STAYS, "20", seq=2)]
    relay.log[1] = replace(false, parent=b"\1" * 20)  # the lane proves the topic, not this word
    async with reading([relay], group="g", in_flight_max=8) as reader:
        assert await reader.gets(5) == ["10", "20"]
    (report,) = (each for each in relay.frames if "reject" in each)
    assert report["reject"] == [false.header.content_id.hex()]
    assert "does not admit" in report["errors"][report["reject"][0]]
    assert len(reader.of(Refused)) == 1


@virtual
async def test_a_page_has_only_what_counts():
    liar, honest = relays = cluster(2, versions=(ONE, TWO))
    for sender, text, seq in ((LEAVES, "a", 1), (LEAVES, "b", 2), (OUTSIDER, "99", 1), (3, "c", 3)):
        honest.log.append(signed(sender, text, seq=seq))
        await trio.sleep(1)
    a, _, false, c = honest.log
    liar.log = [a, replace(false, parent=b"\1" * 20), c]
    async with client(relays) as core:
        assert len((await read_history(core, TOPIC, 10, None)).refused) == 3
        honest.closures = closing(TWO, a.header, c.header)
        page = await read_history(core, TOPIC, 10, None)  # b fills the hole, and is not listed
        assert ([each.text for each in page], page.gaps, page.incomplete) == (["a", "c"], [], "")
        assert [each.sender for each in page.refused] == [address(LEAVES), address(OUTSIDER)]
        newest = await read_history(core, TOPIC, 1, None)
        assert ([each.text for each in newest], newest.refused) == (["c"], [])


def test_a_cursor_brings_only_what_is_new():
    over, new = (
        listing(2, STAYS, start_ms=20, owner=JOINS),
        listing(4, JOINS, start_ms=40, by=JOINS),
    )
    relay = Relay(versions=(ONE, over, listing(3, start_ms=30, by=JOINS), new))
    first = page_of(relay.chain(), b"unknown")
    assert first.documents == [over.encode(), new.encode()]
    assert page_of(relay.chain(), first.cursor) == ([], first.cursor, False)
    relay.closures = closing(new, by=JOINS)
    second = page_of(relay.chain(), first.cursor)
    assert second.documents == [relay.closures[0].encode()]
    relay.versions += (fifth := listing(5, start_ms=50, by=JOINS),)
    assert page_of(relay.chain(), second.cursor).documents == [over.encode(), fifth.encode()]


@pytest.mark.parametrize(
    "owners",
    [[TOPIC], {1: address(1)}, {"/a/**": address(1)}, {TOPIC: None}, {TOPIC: "0x12"}, {TOPIC: []}],
)
def test_owners_that_would_check_nothing_are_refused(owners):
    with pytest.raises(ClientArgumentError, match="owners"):
        checked_owners(owners)
