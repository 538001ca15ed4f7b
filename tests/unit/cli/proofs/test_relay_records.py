"""`prove` declares what was erased, and claims no more than the relay's records show."""

from contextlib import ExitStack, nullcontext
from dataclasses import replace
from types import SimpleNamespace
from urllib.parse import parse_qsl, urlsplit

import pytest
import trio
from tests.unit.node.core.seals import world
from tests.unit.node.core.seals.world import MIDNIGHT_MS, PRIVATE, SHARED, Holdings, key_of, sent

from luxrelay.bus import topic_namespace
from luxrelay.bus.erasure.listing import ListedMessage, encode_lists
from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.bus.model.resolution import Resolution
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.bus.seals.orders import OrderQuery
from luxrelay.bus.seals.seal import DAY_MS, SealPeriod
from luxrelay.cli.main import main
from luxrelay.cli.proofs import prove as _prove
from luxrelay.cli.proofs.relay_records import RelayRecords
from luxrelay.node.api.http.period_routes import _orders, _seal
from luxrelay.node.cluster.erasure.book import OrderAuthority, OrderBook
from luxrelay.node.cluster.erasure.lookup import OrderLookup
from luxrelay.node.cluster.erasure.order_file import OrderFile

DAY = SealPeriod(MIDNIGHT_MS, MIDNIGHT_MS + DAY_MS)
SMALL = {"max_storage_bytes": 1_280_000, "namespace_quota_bytes": 1_280_000}
ERASER = key_of(77)
END = '{"end":true}\n'


class Client:
    """Gives the calls of an export to the first relay, with the HTTP route for seals."""

    def __init__(self, relays, has_expired, book):
        self._lookup = OrderLookup(book, relays[0].store._seals)
        self._relays, self.heads = {each.id: each for each in relays}, 0
        self._own, self._has_expired = relays[0], has_expired

    def name_topic(self, _):
        pass

    def call(self, call):
        if call.target.startswith("/v1/resolved"):
            return Resolution(state="complete", expired=self._has_expired)
        if call.target.startswith("/v1/erasure-orders"):
            return self._orders(call)
        if not call.target.startswith("/v1/seals"):
            self.heads += 1
            return self._own.store.head(bytes.fromhex(call.target[-40:]))
        asked = dict(parse_qsl(urlsplit(call.target).query, keep_blank_values=True))
        values = asked | DAY._asdict() | {"start": bytes.fromhex(asked["start"]), "exact": False}
        relay, request = SimpleNamespace(queries=lambda _: self), SimpleNamespace(values=values)
        request.caller = None
        return call.read(trio.run(_seal, relay, request))

    def _orders(self, call):
        asked = dict(parse_qsl(urlsplit(call.target).query))
        numbers = {name: int(asked[name]) for name in ("first", "last", "time_ms")}
        values = asked | numbers | {"lane": bytes.fromhex(asked["lane"]), "pack": b""}
        request = SimpleNamespace(values=values, caller=None)
        return call.read(trio.run(_orders, SimpleNamespace(queries=lambda _: self), request))

    async def erasure_orders(self, query):
        return self._lookup.find(query)

    async def seal(self, request):
        signer = self._relays.get(request.signer, self._own)
        answer = signer.signer.sign(request)._replace(signers=dict.fromkeys(self._relays, ""))
        return answer if signer is self._own else answer._replace(erased=(), lacks_erased=False)


@pytest.fixture
def clock():
    return SimpleNamespace(now_ms=MIDNIGHT_MS)


@pytest.fixture
def new_relay(tmp_path, clock):
    with ExitStack() as stack:
        yield lambda number=0, **limits: stack.enter_context(
            world.opened(tmp_path, number, clock, **{"cold_store_ttl_ms": 9 * DAY_MS} | limits)
        )


@pytest.fixture
def book(tmp_path, clock):
    authority = OrderAuthority([ERASER.public_field], "model/0")
    return OrderBook(OrderFile(tmp_path / "erasures.jsonl"), authority, lambda: clock.now_ms)


@pytest.fixture
def prove(clock, monkeypatch, capfd, book):
    def run(held, *relays, has_expired=False):
        clock.now_ms = max(clock.now_ms, DAY.until_ms + 60_000)
        client = Client(relays, has_expired, book)
        chosen = SimpleNamespace(client=lambda: nullcontext(client))
        monkeypatch.setattr(_prove, "chosen_relays", lambda _: chosen)
        monkeypatch.setattr(RelayRecords, "messages", Holdings({}, held).messages)
        code = main(["prove", SHARED, f"--since={DAY.since_ms}", f"--until={DAY.until_ms}"])
        export, said = capfd.readouterr()
        return SimpleNamespace(code=code, export=export, said=said, heads=client.heads)

    return run


def erase_every_other(relay, sender, count):
    """Return the messages that are left."""
    messages = [sent(sender, seq + 1, relay.clock_ms()) for seq in range(2 * count)]
    relay.offer(messages), relay.erase(*(x.header.content_id for x in messages[::2]))
    return messages[1::2]


def obey(relay, book, *orders):
    signed = [each._replace(network="model/0").signed(ERASER) for each in orders]
    assert not book.merge([each.encode() for each in signed])
    relay.store.eraser.enforce(signed)
    relay.store.eraser.sweep(signed)


def order_for(message):
    header = message.header
    return Order(OrderScope.MESSAGE, header.content_id, header.timestamp, slot=header.message_id)


def test_an_export_has_the_orders_that_explain_it_and_no_other(new_relay, clock, book, prove):
    relay, now_ms = new_relay(), clock.now_ms
    ours, theirs = ([sent(x, seq, now_ms) for seq in (1, 2, 3)] for x in (1, 2))
    private = sent(3, 1, now_ms, topic=PRIVATE)
    relay.offer([*ours, *theirs, private])
    senders = (x.header.sender_address for x in (theirs[0], private))
    obey(relay, book, order_for(ours[1]), *(Order(OrderScope.SENDER, x, now_ms) for x in senders))
    clock.now_ms += 1
    relay.offer([later := sent(2, 4, clock.now_ms)])

    found = prove([*ours[::2], later], relay)

    assert (found.code, found.export.count('{"order":')) == (0, 2), found.said
    assert found.said.endswith(f"--erased-by {ERASER.public_field.hex()}\n")
    assert "erased     4 messages\n" in found.said


@pytest.mark.parametrize(("listed", "code"), [(2, 0), (1, 6)])
def test_an_order_for_a_key_explains_only_what_it_lists(
    new_relay, clock, book, prove, *, listed, code
):
    relay, keys = new_relay(), ["bob", "ann", "bob", "ann", "bob"]
    blobs = (wrap(b"x", MessageEnvelope(key=each)) for each in keys)
    messages = [sent(1, seq, clock.now_ms, blob) for seq, blob in enumerate(blobs, 1)]
    relay.offer(messages)
    (listing,) = encode_lists(ListedMessage.of(x.header) for x in messages[1::2][:listed])
    order = Order.of_record_key(topic_namespace(SHARED), "ann", clock.now_ms)
    obey(relay, book, order._replace(listing=listing))

    found = prove(messages[::2], relay)

    assert (found.code, found.export.count('{"order":')) == (code, 1), found.said


def test_a_reader_gets_no_order_of_another_topic(new_relay, clock, book):
    relay = new_relay()
    relay.offer([private := sent(3, 1, clock.now_ms, topic=PRIVATE)])
    obey(
        relay, book, order_for(private), Order(OrderScope.SENDER, private.header.sender_address, 1)
    )
    lookup, place = (
        OrderLookup(book, relay.store._seals),
        (private.header.namespace_id, DAY.day, 1, 1),
    )

    found = [lookup.find(OrderQuery(topic_namespace(x), b"", *place)) for x in (PRIVATE, SHARED)]

    assert list(map(len, found)) == [2, 0]


def assert_refused(found, cause):
    assert (found.code, found.export.endswith(END)) == (5, False), found.said
    assert found.said.startswith("unknown: ")
    assert cause in found.said


@pytest.mark.parametrize(
    ("erased_by_day", "heads"),
    [([10], 0), ([240], 1), ([100, 100, 100], 1)],
    ids=["recorded", "too many on the day", "pushed out by later days"],
)
def test_an_export_of_erased_messages_is_partial(new_relay, clock, prove, erased_by_day, heads):
    relay, days = new_relay(**SMALL), []
    for sender, count in enumerate(erased_by_day, 1):
        days.append(erase_every_other(relay, sender, count))
        clock.now_ms += DAY_MS + 60_000
        relay.store.expire(clock.now_ms)
    relay.restart()

    found = prove(days[0], relay)

    assert (found.code, found.heads, found.export.endswith(END)) == (6, heads, True)


def test_erasures_that_neither_the_records_nor_a_head_have_room_for(new_relay, prove, monkeypatch):
    monkeypatch.setattr("luxrelay.node.store.namespaces.ERASED_RANGES_MAX", 8)
    held = erase_every_other(relay := new_relay(**SMALL), 1, 240)

    assert_refused(prove(held, relay), "records of erasures for 2027-01-02 are incomplete")


def test_incomplete_records_explain_no_other_fault(new_relay, prove, monkeypatch):
    monkeypatch.setattr("luxrelay.node.store.namespaces.ERASED_RANGES_MAX", 8)
    held = erase_every_other(relay := new_relay(**SMALL), 1, 240)

    for changed in [*held, sent(2, 1, MIDNIGHT_MS)], [replace(held[0], blob=b"y"), *held[1:]]:
        found = prove(changed, relay)
        assert (found.code, found.export.endswith(END)) == (1, True)


def test_a_loss_fails_while_the_records_are_whole(new_relay, prove):
    held = erase_every_other(relay := new_relay(), 1, 3)

    assert prove(held[1:], relay).code == 1


def test_a_head_excuses_no_message_from_before_its_lane_began_again(new_relay, clock, prove):
    relay = new_relay(cold_store_ttl_ms=120_000)
    relay.offer([sent(1, 1, clock.now_ms)]), relay.upgrade()
    clock.now_ms += DAY_MS
    relay.store.expire(clock.now_ms)
    erase_every_other(relay, 1, 1)

    assert prove([], relay, has_expired=True).said.startswith("expired: ")


@pytest.mark.parametrize("is_full", [False, True])
def test_what_0_7_0_has_erased_is_declared(new_relay, prove, monkeypatch, is_full):
    held = erase_every_other(relay := new_relay(), 1, 3)
    relay.forget_deletions()
    with monkeypatch.context() as patch:
        if is_full:
            patch.setattr("luxrelay.node.store.rocks._free_bytes", lambda _: -1)
        relay.restart()
    relay.store.recover()

    assert [prove(each, relay).code for each in (held, [], held[1:])] == [6, 5, 5]


@pytest.mark.parametrize("is_other_lost", [False, True])
def test_0_7_0_has_erased_one_of_two_messages_with_a_sequence(new_relay, prove, is_other_lost):
    """A head lists only an empty slot, and not which of its messages was erased."""
    relay = new_relay()
    relay.offer(twins := [sent(1, 1, MIDNIGHT_MS, each) for each in (b"one", b"other")])
    winner, loser = sorted(twins, key=relay.serves, reverse=True)
    relay.erase((winner if is_other_lost else loser).header.content_id), relay.upgrade()

    assert_refused(prove([] if is_other_lost else [winner], relay), "are incomplete")


@pytest.mark.parametrize("shift_ms", [-25, -1, 1, 25])
def test_a_signer_takes_a_rival_for_a_copy_of_what_0_7_0_has_deleted(
    new_relay, clock, prove, shift_ms
):
    queue = {"queues": frozenset({topic_namespace(SHARED)}), "forgets_jobs": True}
    own, other = new_relay(), new_relay(1, **queue)
    jobs = [sent(1, seq, MIDNIGHT_MS + 10 * seq) for seq in range(1, 7)]
    rival = sent(1, 4, jobs[3].header.timestamp + shift_ms, b"other")
    clock.now_ms += 100
    own.offer([*jobs, rival]), other.offer(jobs), other.finish_jobs(), other.upgrade()
    other.offer([rival])

    found = prove([*jobs, rival], own, other)

    if shift_ms < 0:
        assert_refused(found, "signed a sequence twice")
    else:  # the run is rebuilt, and the other relay of the firm lists the rival
        assert found.code == 0


def test_a_partner_does_not_list_a_rival_of_what_0_7_0_has_erased(
    new_relay, clock, prove, monkeypatch
):
    own, partner = new_relay(), new_relay(1)
    held = [sent(1, seq, MIDNIGHT_MS + 10 * seq) for seq in range(1, 4)]
    rival = sent(1, 2, held[1].header.timestamp + 1, b"other")
    order = Order(OrderScope.TOPIC, topic_namespace(SHARED), MIDNIGHT_MS + 100)
    clock.now_ms += 100
    own.offer([*held, rival]), partner.offer(held), partner.obey(order), partner.upgrade()
    partner.obey(order), partner.offer([rival])
    monkeypatch.setattr(
        _prove, "_required", lambda records, day: [[records.survey(day)], [partner.id]]
    )

    assert_refused(prove([*held, rival], own, partner), "signed a sequence twice")
