"""What subscribers, workers and history make of a partner's marks."""

import signal
import time
from contextlib import ExitStack, suppress
from itertools import product

import pytest
from partner_lies import frame, mark, new_sender, now_ms, signed
from tests.history.relays import wait_for

from luxrelay import Group, Missed
from luxrelay.bus import topic_namespace
from luxrelay.node.cluster.link.wire import Kind
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.following import SubscribeWanted

pytestmark = pytest.mark.slow
ORDERS, SCANS, PRIVATE = "/freight/1/orders", "/freight/1/scans", "/carrier/1/own"


def say(partner, relay, time_ms=None, lost=(), **fields):
    for each in (bytes([Kind.MARK]), mark(["shipper"], time_ms or now_ms(), lost, **fields)):
        assert partner.call(relay.address, each)


class Reader:
    def __init__(self, stack, relay, topic, **options):
        self.events, self.payloads, self._is_worker = [], [], "group" in options
        client = stack.enter_context(relay.application())
        options |= {"pattern" if "*" in topic else "topics": topic}
        subscriber = client.subscribe(on_event=self.events.append, **options)
        self._subscriber = stack.enter_context(subscriber)

    def read(self, wait_s=0.2):
        with suppress(TimeoutError):
            while message := self._subscriber.receive(wait_s):
                self.payloads.append(message.payload)
                if self._is_worker:
                    message.ack()
        return self

    @property
    def missed(self):
        return [each.source for each in self.events if isinstance(each, Missed)]


@pytest.mark.parametrize("lost", [ORDERS, pytest.param("**", marks=pytest.mark.long)])
def test_running_readers_hear_of_a_loss_in_their_topics_and_go_on(firms, new_partner, lost):
    (carrier,), shipper = firms.found("carrier"), new_partner("shipper")
    firms.start(carrier)
    with ExitStack() as stack:
        told = [Reader(stack, carrier, each) for each in (ORDERS, "/freight/**")]
        told.append(Reader(stack, carrier, ORDERS, group="packers"))
        others = [Reader(stack, carrier, each) for each in (PRIVATE, "/carrier/**")]
        (told if lost == "**" else others).append(Reader(stack, carrier, SCANS))
        say(shipper, carrier, lost=[lost, PRIVATE])

        wait_for(lambda: all(each.read().missed for each in told), "the notices", 60)
        shipper.call(carrier.address, frame([signed(x, b"next") for x in (ORDERS, SCANS)]))
        wait_for(lambda: all(each.read().payloads for each in told), "the next message", 60)
        assert [each.missed for each in told] == [["shipper"]] * len(told)
        assert {type(x).__name__ for each in told for x in each.events} == {"Live", "Missed"}
        assert not any(each.read().missed for each in others)


@pytest.mark.long
def test_readers_that_were_away_hear_of_it_once_after_a_restart(firms, new_partner, tmp_path):
    (carrier,), shipper = firms.found("carrier"), new_partner("shipper")
    firms.start(carrier)
    shipper.call(carrier.address, frame([signed(ORDERS, b"first")]))

    def visit():
        with ExitStack() as stack:
            kinds = {"group": "packers"}, {"position": tmp_path / "position"}
            return [Reader(stack, carrier, ORDERS, **x).read(3).missed for x in kinds]

    def restart():
        carrier.end(signal.SIGTERM)
        firms.start(carrier)

    assert visit() == [[], []]
    say(shipper, carrier, lost=[ORDERS])
    with carrier.application() as client:
        wait_for(lambda: client.resolved(ORDERS, now_ms() - 600_000).losses, "the record")
    restart()
    assert (visit(), visit()) == ([["shipper"]] * 2, [[], []])
    restart()
    assert visit() == [[], []]


@pytest.mark.long
def test_the_workers_at_each_relay_of_a_cluster_hear_of_it(firms, new_partner):
    relays, shipper = firms.found("carrier", 2), new_partner("shipper")
    firms.start(*relays)
    with ExitStack() as stack:
        workers = [Reader(stack, each, ORDERS, group="packers").read(3) for each in relays]
        for relay in relays:
            say(shipper, relay, lost=[ORDERS])
        wait_for(lambda: all(each.read().missed for each in workers), "the notices", 60)


@pytest.mark.long
def test_a_relay_that_takes_over_repeats_no_loss_that_a_worker_has_confirmed(firms, new_partner):
    relays, shipper = firms.found("carrier", 2), new_partner("shipper")
    firms.start(*relays)
    with ExitStack() as stack:
        worker = Reader(stack, relays[0], ORDERS, group="packers").read(3)
        for lost in [], [ORDERS]:
            said = mark(["shipper"], now_ms(), lost)
            for relay, each in product(relays, (bytes([Kind.MARK]), said)):
                assert shipper.call(relay.address, each)
            worker.read(2)
        wait_for(lambda: worker.read().missed, "the notice", 60)
        worker.read(6)  # each relay has checked for losses
        (group,) = relays[0].get("/v1/groups")["groups"]
    (coordinator,) = (each for each in relays if each.peer_id == group["coordinator"])
    (other,) = (each for each in relays if each is not coordinator)
    with other.application() as client:
        client.publish(ORDERS, b"next")
    coordinator.end(signal.SIGTERM)
    with ExitStack() as stack:
        worker = Reader(stack, other, ORDERS, group="packers")
        wait_for(lambda: worker.read().payloads, "the next job", 60)
        assert worker.missed == []
        say(shipper, other, lost=[ORDERS])
        wait_for(lambda: worker.read().missed, "the notice of a later loss", 60)


@pytest.mark.long
def test_an_ordered_group_waits_for_a_new_senders_backlog_alone(firms, new_partner):
    (carrier,), shipper, key = firms.found("carrier"), new_partner("shipper"), new_sender()
    carrier.set("gateway", gap_wait_ms=100)
    firms.start(carrier)
    *older, newest = (signed(ORDERS, b"%d" % seq, key, seq=seq) for seq in (1, 2, 3))
    with ExitStack() as stack, carrier.application() as client:
        worker = Reader(stack, carrier, ORDERS, group=Group("packers", ordered=True))
        say(shipper, carrier, behind=True)
        shipper.call(carrier.address, frame([newest]))
        client.publish(ORDERS, b"own")
        wait_for(lambda: worker.read(3).payloads, "the firm's own job")
        shipper.call(carrier.address, frame(older, Kind.HISTORY))
        wait_for(lambda: len(worker.read().payloads) == 4, "all jobs")
        assert worker.payloads == [b"own", b"1", b"2", b"3"]


@pytest.mark.long
def test_a_page_is_marked_only_if_it_reaches_into_what_is_owed(firms, new_partner):
    (carrier,), _ = map(firms.found, ("carrier", "absent"))
    shipper = new_partner("shipper")
    firms.start(carrier)
    with carrier.application() as client:
        assert "partner" in client.history(ORDERS).incomplete
        assert not client.history(PRIVATE).incomplete
        firms.steward("remove", "absent")
        firms.hand_to(carrier)
        for each in (b"first", b"second"):
            client.publish(ORDERS, each)
        time.sleep(31)
        wait_for(lambda: say(shipper, carrier) or not client.history(ORDERS).incomplete, "no mark")

        say(shipper, carrier, behind=True)
        newest = client.history(ORDERS, limit=1)
        assert newest.incomplete
        wait_for(lambda: not client.history(ORDERS, before=newest.cursor).incomplete, "the past")


@pytest.mark.long
@pytest.mark.parametrize("lost", [[], [ORDERS]])
def test_a_later_mark_settles_the_hole_of_a_queue_unless_jobs_were_lost(firms, new_partner, lost):
    (carrier,), shipper = firms.found("carrier"), new_partner("shipper")
    carrier.carry(ORDERS, queue_groups=["drivers"], quota_bytes=2**20)
    firms.start(carrier)
    with ExitStack() as stack, carrier.application() as client, carrier.client() as relay:
        worker = Reader(stack, carrier, ORDERS, group="drivers")
        shipper.call(carrier.address, frame([job := signed(ORDERS, b"fifth", seq=5)]))
        worker.read(62)
        say(shipper, carrier, lost=lost)
        worker.read(12)
        for _ in range(8):
            client.publish(ORDERS, bytes(300_000))
            worker.read(2)
        assert relay.head(job.header.namespace_id).floor_seq == (0 if lost else 5)


@pytest.mark.long
def test_grpc_subscribers_hear_of_new_losses_and_of_those_of_an_absence(firms, new_partner):
    (carrier,), shipper = firms.found("carrier"), new_partner("shipper")
    firms.start(carrier)
    with RelaySyncClient(carrier.sync) as client:

        def subscribe(**more):
            return client.subscribe(SubscribeWanted(namespaces=[topic_namespace(ORDERS)], **more))

        live = next(events := subscribe(missed_since_ms=(left_ms := now_ms())))
        say(shipper, carrier, lost=[ORDERS])
        assert (missed := next(events)).source == "shipper"
        assert [next(subscribe()), next(subscribe(missed_since_ms=left_ms))] == [live, missed]
