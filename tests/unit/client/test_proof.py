"""A sender believes signatures, and goes on where an honest relay has none to show."""

from dataclasses import dataclass, replace

import pytest
import trio

from luxrelay.bus import Code, MsgHeader, SigningKey, VerdictKind, topic_namespace
from luxrelay.bus.verdict import Receipt
from luxrelay.channel.runtime.lanes import _not_stored
from luxrelay.client import LaneSigner
from luxrelay.client.core.lanes.inline import InlineLane
from luxrelay.client.core.lanes.lane import close_lanes
from luxrelay.client.core.lanes.table import PublishLaneTable
from luxrelay.client.core.network import ChosenChecks
from luxrelay.errors import ClientRefusedError, ClientRemoteError, PublishError

from .test_core import TOPIC, virtual
from .virtual import MemoryRelay, opened, true_ms

PARENT = topic_namespace(TOPIC)
BOUND = {"network": "live", "signing": "bound"}
LITERAL = {"network": "live", "signing": "literal"}


@dataclass(eq=False)
class Relay(MemoryRelay):
    """Honest, unless it has ``denials`` or a ``head_seq``."""

    denials: int = 0
    """So many messages get ``code`` for an answer."""
    code: int = Code.CONTENTION
    stores: bool = True
    """Whether it stores those too."""
    reads: str = "all"
    """Or ``forbidden``, ``expired`` or ``hidden``."""
    head_seq: int = 0

    def _store(self, outgoing):
        if not self.denials:
            return super()._store(outgoing)
        self.denials -= 1
        if self.stores:
            super()._store(outgoing)
        stored = self.code == Code.DUPLICATE
        return Receipt(verdict=VerdictKind.IGNORE, code=self.code, stored=stored, reason="no")

    def _head(self, lane):
        head = super()._head(lane)
        head = replace(head, latest_seq=self.head_seq or head.latest_seq)
        return replace(head, messages=0) if self.reads == "expired" else head

    async def page(self, query):
        page = await super().page(query)
        if self.reads == "forbidden":
            raise refusal(403, "gateway.scope")
        return page if self.reads == "all" else replace(page, messages=[])


def refusal(status, code):
    error = ClientRefusedError(code)
    error.status, error.problem = status, {"code": code}
    return error


async def with_key_file(*relays):
    """Return the lane of a key that other processes may have."""
    core, lanes = await opened(*relays)
    sender = replace(lanes.sender, key_is_new=False, lanes_were_new=False)
    return PublishLaneTable(core, sender).lane(TOPIC), sender.key


def put(relay, key, seq, payload=b"theirs"):
    relay._store(LaneSigner(key, PARENT, next_seq=seq).sign(payload, true_ms()))


def numbers(*relays):
    """Return the sequences with which these relays were given the order."""
    return sorted({each.seq for relay in relays for each in relay.sent if each.blob_len == 5})


@pytest.mark.parametrize("code", [Code.CONTENTION, Code.POLICY_VIOLATION, Code.STORE_FULL])
@virtual
async def test_a_refused_message_that_the_relay_shows_is_stored(code):
    lane, _ = await with_key_file(liar := Relay(denials=3, code=code))
    receipt = await lane.publish(b"order")
    assert (receipt.seq, receipt.stored, numbers(liar)) == (1, True, [1])


@pytest.mark.parametrize("stores", [True, False])
@pytest.mark.parametrize("reads", ["all", "forbidden", "expired", "hidden"])
@pytest.mark.parametrize(
    "code", [Code.CONTENTION, Code.POLICY_VIOLATION, Code.TIMESTAMP_INVALID, Code.STORE_FULL]
)
@virtual
async def test_without_proof_the_same_bytes_go_to_the_next_relay(code, reads, stores):
    honest = Relay()
    liar = Relay(honest.log, denials=99, code=code, reads=reads, stores=stores)
    lane, _ = await with_key_file(liar, honest)
    await lane.publish(b"order")
    await lane.publish(b"next")
    assert [each.blob for each in honest.log] == [b"order", b"next"]
    assert len({each for each in (*liar.sent, *honest.sent) if each.blob_len == 5}) == 1


@pytest.mark.parametrize("code", [Code.TIMESTAMP_INVALID, Code.EXPIRED, Code.CONTENTION])
@virtual
async def test_what_one_relay_calls_erased_is_not_signed_again_for_another(code):
    """The second relay has no order, and would take a new header."""
    knowing = Relay(denials=1, code=Code.ERASED, stores=False)
    other = Relay(denials=2, code=code, stores=False)
    lane, _ = await with_key_file(knowing, other)

    def goes_away():
        knowing.up = False

    knowing.fate = goes_away
    other.fate = lambda: trio.lowlevel.current_clock().jump(11)  # so that the header has aged
    await lane.send(b"order")
    await lane.drain()

    assert len({each for each in (*knowing.sent, *other.sent) if each.blob_len == 5}) == 1
    state = lane._backlog.state()
    assert state["signed"] == state["unsigned"] == []
    with pytest.raises(PublishError) as refused:
        await lane.raise_failed()
    assert (refused.value.verdict_code, refused.value.payloads) == (Code.ERASED, (b"order",))


@virtual
async def test_a_later_date_that_is_only_claimed_gains_no_second_signature():
    class Postdating(Relay):
        def _head(self, lane):
            return replace(super()._head(lane), latest_timestamp=true_ms() + 200 * bool(self.sent))

    liar, honest = Postdating(code=Code.TIMESTAMP_INVALID), Relay()
    lane, key = await with_key_file(liar, honest)
    for relay in liar, honest:
        put(relay, key, 1)
    liar.denials, liar.stores = 1, False
    await lane.publish(b"order")
    assert len({*liar.sent, *honest.sent}) == 1
    assert numbers(honest) == [2]


@virtual
async def test_a_channel_gives_up_what_is_erased():
    _, lanes = await opened(Relay(denials=9, code=Code.ERASED, stores=False))
    lane = lanes.lane(TOPIC)
    await lane.send(b"order")
    await lane.drain()
    assert _not_stored(*lane._backlog.failed).code == "channel.refused"


@pytest.mark.parametrize("whole_request", [False, True])
@pytest.mark.parametrize("pause_ms", [500, 86_400_000])
@virtual
async def test_a_relay_that_limits_the_rate_for_ever_is_left(pause_ms, whole_request):
    honest = Relay()
    liar = Relay(honest.log)

    def store_and_refuse(outgoing):
        honest._store(outgoing)
        if whole_request:
            error = refusal(429, "gateway.rate")
            error.retry_after = pause_ms / 1000
            raise error
        return Receipt(verdict=VerdictKind.IGNORE, code=Code.RATE_LIMITED, retry_after_ms=pause_ms)

    liar._store = store_and_refuse
    lane, _ = await with_key_file(liar, honest)
    await lane.publish(b"order")
    assert 15 <= trio.current_time() < 17
    assert (numbers(liar, honest), len(honest.log)) == ([1], 1)


@virtual
async def test_a_channel_or_a_command_does_the_same():
    honest = Relay()
    liar = Relay(honest.log, denials=99, reads="forbidden")
    core, lanes = await opened(liar, honest)
    lane = InlineLane(core, replace(lanes.sender, key_is_new=False), TOPIC, PARENT)
    message = lane.add(b"order")
    assert await lane.send() is None
    assert (message.outcome, numbers(liar, honest)) == ("stored", [1])


@pytest.mark.parametrize(
    ("lie", "signed"),
    [
        ({"reads": "hidden"}, [1]),
        ({"reads": "expired"}, [1, 2]),
        ({"code": Code.DUPLICATE}, [1, 2]),
    ],
    ids=["nothing shown", "expired", "duplicate"],
)
@virtual
async def test_a_lone_liar_gains_one_copy_at_most(lie, signed):
    lane, _ = await with_key_file(liar := Relay(denials=99, **lie))
    with pytest.raises(PublishError, match="may have been stored"):
        await lane.publish(b"order")
    assert numbers(liar) == signed


@pytest.mark.regression
@pytest.mark.parametrize("call", ["publish", "flush", "close"])
@virtual
async def test_no_error_advises_to_repeat_a_message_that_may_be_stored(call):
    lane, _ = await with_key_file(liar := Relay(denials=99, reads="hidden"))
    if call == "publish":
        ending = lane.publish(b"order")
    else:
        await lane.send(b"order")
        await lane.drain()
        ending = lane.raise_failed() if call == "flush" else close_lanes([lane], None)
    with pytest.raises(PublishError, match="only if a duplicate is harmless") as caught:
        await ending
    assert "again" not in caught.value.hint
    assert (caught.value.payloads, caught.value.withdrawn) == ((b"order",), False)
    assert numbers(liar) == [1]


@pytest.mark.parametrize("reads", ["forbidden", "expired"])
@virtual
async def test_it_gains_none_of_a_key_that_nobody_shares(reads):
    _, lanes = await opened(liar := Relay(denials=99, reads=reads))
    lanes.sender.key_is_new = True
    with pytest.raises(PublishError, match="may have been stored"):
        await lanes.lane(TOPIC).publish(b"order")
    assert numbers(liar) == [1]


@pytest.mark.parametrize("denials", [1, 99])
@virtual
async def test_a_relay_that_keeps_reporting_duplicates_is_left(denials):
    honest = Relay()
    lane, _ = await with_key_file(liar := Relay(honest.log, code=Code.DUPLICATE), honest)
    for _ in range(5):
        liar.denials = denials
        await lane.publish(b"order")
    assert len(honest.log) == 5 + 2


@virtual
async def test_a_message_of_another_key_proves_nothing():
    lane, _ = await with_key_file(liar := Relay(denials=99, stores=False))
    put(forger := Relay(), SigningKey.generate(), 1)
    (forged,) = forger.log
    header = replace(forged.header, namespace_id=lane.id)

    def forge():
        liar.log[:] = [replace(forged, header=header)]

    liar.fate = forge
    with pytest.raises(PublishError, match="may have been stored"):
        await lane.publish(b"order")
    assert numbers(liar) == [1]


@virtual
async def test_an_earlier_header_of_the_payload_is_recognised():
    """A relay calls itself full and then the header old, and stores it behind the next one."""
    honest = Relay()
    lane, _ = await with_key_file(honest)
    kept, store = [], honest._store

    def withhold(outgoing):
        kept.append(outgoing)
        if outgoing.header == kept[0].header:
            code = Code.STORE_FULL if len(kept) == 1 else Code.TIMESTAMP_INVALID
            return Receipt(verdict=VerdictKind.IGNORE, code=code)
        store(kept[0])
        return store(outgoing)

    honest._store = withhold
    receipt = await lane.publish(b"order")
    assert len(set(honest.sent)) == 2
    assert (numbers(honest), receipt.content_id) == (
        [1],
        MsgHeader.decode(kept[0].header).content_id,
    )


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("reads", ["all", "forbidden", "expired"])
@virtual
async def test_processes_with_one_key_lose_nothing_at_honest_relays(reads, count):
    log = []
    relays = [Relay(log, reads=reads) for _ in range(count)]
    lane, key = await with_key_file(*relays)
    for round_ in range(3):
        assert (await lane.publish(b"order")).seq == 4 * round_ + 1
        for seq in (2, 3, 4):
            put(relays[0], key, 4 * round_ + seq)
    assert lane._courier.relays.current is relays[0]
    assert any(each.sent for each in relays[1:]) == (count > 1 and reads != "all")


@virtual
async def test_a_relay_that_lags_is_not_given_a_rival_for_a_slot():
    first, second = Relay(reads="forbidden"), Relay(reads="forbidden")
    lane, key = await with_key_file(first, second)
    await lane.publish(b"first!")
    put(first, key, 2)
    await lane.send(b"order")
    await trio.sleep(1)
    second.log = first.log
    await lane.drain()
    assert [each.blob for each in first.log] == [b"first!", b"theirs", b"order"]


@virtual
async def test_a_refusal_of_all_relays_that_answer_leaves_no_gap_and_moves_nobody():
    log = []
    relays = [Relay(log, denials=n, code=Code.POLICY_VIOLATION, stores=False) for n in (2, 0, 1)]
    relays[1].up = False
    lane, _ = await with_key_file(*relays)
    with pytest.raises(PublishError, match="was refused"):
        await lane.publish(b"order")
    assert ((await lane.publish(b"next")).seq, relays[0].sent[-1].blob_len) == (1, 4)
    assert trio.current_time() < 1


@pytest.mark.parametrize(
    ("stored", "heads", "reads", "seq"),
    [
        (2, (0, 5), "all", 3),
        (2, (5, 0), "all", 3),
        (2, (10**6,), "all", 3),
        (2, (2**64 - 2, 0), "forbidden", 3),
        (0, (0, 10**6), "all", 1),
        (0, (0, 5, 0), "all", 1),
        (0, (10**6,), "expired", 10**6 + 1),
        (0, (10**6, 10**6 + 2, 10**6), "forbidden", 10**6 + 3),
        (0, (0, 5), "expired", 6),
    ],
)
@virtual
async def test_where_a_new_run_continues(stored, heads, reads, seq):
    log = []
    relays = [Relay(log, head_seq=each, reads=reads) for each in heads]
    lane, key = await with_key_file(*relays)
    for each in range(stored):
        put(relays[0], key, each + 1)
    assert (await lane.publish(b"order")).seq == seq


@virtual
async def test_a_running_sender_follows_no_head_without_proof():
    first = Relay()
    lane, _ = await with_key_file(first, liar := Relay(first.log))
    await lane.publish(b"first!")
    first.up, liar.head_seq, liar.reads = False, 9, "expired"
    assert (await lane.publish(b"order")).seq == 2


@pytest.mark.parametrize(
    "first", [LITERAL, BOUND | {"network": "test"}, BOUND | {"networkId": "x"}]
)
@virtual
async def test_most_relays_decide_on_network_and_signatures(first):
    ours = BOUND | {"networkId": "a"}
    relays = [Relay(document=each) for each in (first, ours, ours)]
    core, lanes = await opened(*relays)
    await lanes.lane(TOPIC).publish(b"order")
    assert (str(core.network), relays[0].sent) == ("live/a", [])
    assert {each.checks.bound_network for each in relays} == {"live"}


@virtual
async def test_a_tie_names_both_sides():
    with pytest.raises(ClientRemoteError, match="not bound at relay-0; bound to 'live' at relay-1"):
        await opened(Relay(document=LITERAL), Relay(document=BOUND))


@pytest.mark.parametrize("chosen", ["", "live"])
@virtual
async def test_the_clients_own_setting_decides_and_asks_no_other(chosen):
    checks = ChosenChecks(bound_network=chosen)
    relays = [Relay(document=LITERAL if chosen else BOUND, checks=checks) for _ in range(2)]
    core, _ = await opened(*relays)
    assert (core.bound_network, relays[0].checks, relays[1].calls) == (chosen, checks, [])


@pytest.mark.parametrize(("count", "wait_s"), [(2, 1.1), (3, 0.1)])
@virtual
async def test_a_frozen_relay_delays_opening_briefly(count, wait_s):
    relays = [Relay(document=BOUND) for _ in range(count)]
    relays[1].limits = trio.sleep_forever
    core, _ = await opened(*relays)
    assert core.bound_network == "live"
    assert trio.current_time() < wait_s
