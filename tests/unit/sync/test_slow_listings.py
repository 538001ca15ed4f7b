"""A listing that the caller's budget slows ends in time, with a cursor, and lacks nothing."""

from types import SimpleNamespace

import pytest

from luxrelay.base.limits.cost import CostConfig, Payer
from luxrelay.base.limits.metering import SharedMeter
from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.node.sync.calls import ServedCall
from luxrelay.node.sync.listing_answers import ListingAnswers
from luxrelay.node.sync.stats import SyncCounters
from luxrelay.sync.rpc.config import SyncServerConfig
from luxrelay.sync.rpc.listing_frames import listing_entries

IDS = [n.to_bytes(20) for n in range(1, 2_501)]
PAYER = Payer.at("192.0.2.1")
DEADLINE_S = 10


class Relay:
    """Answers with the default budget on a slow machine; its time passes only in waits."""

    cursor_key = bytes(32)

    def __init__(self):
        self.now = self.in_debt_s = 0.0
        config = CostConfig(stranger_burst_us=10_000)
        self.meter = SharedMeter(config, lambda: self.now, pace=lambda: 5.0, cpu_clock=lambda: 0.0)

    def heads(self, _parent, cursor, limit):
        rest = [each for each in IDS if each > cursor]
        return rest[:limit], rest[limit - 1] if len(rest) > limit else b""

    def wait(self, seconds):
        self.in_debt_s += min(seconds, self.meter.take(PAYER, 0.0))
        self.now += seconds + 1e-6

    def page(self, **request):
        until = self.now + DEADLINE_S
        context = SimpleNamespace(time_remaining=lambda: until - self.now)
        call = ServedCall(context, SimpleNamespace(payer=PAYER), self.meter)
        call.ended.wait = self.wait
        frames = ListingAnswers(SyncServerConfig(), SyncCounters()).frames(
            pb.ListHeadsRequest(**request),
            self,
            call,
            lambda head: pb.NamespaceHeadResponse(namespace_id=head),
            lambda _: 0,
        )
        return listing_entries(frames)


@pytest.mark.parametrize(("batched", "short"), [(False, True), (True, False)])
def test_every_page_ends_within_its_deadline(batched, short):
    relay, cursor, pages = Relay(), b"", []
    while cursor or not pages:
        began = relay.now
        pages.append(list(relay.page(cursor=cursor, limit=1_000, batched=batched)))
        assert relay.now - began < DEADLINE_S
        cursor = pages[-1][-1].next_cursor
    assert [entry.namespace_id for page in pages for entry in page] == IDS
    assert (len(pages[0]) < 1_000) == short


def test_a_page_ends_in_time_although_a_neighbour_takes_the_whole_budget():
    relay = Relay()
    page = relay.page(limit=1_000)
    entries = [next(page)]
    relay.meter.settle(PAYER, 1e9)
    entries += page
    assert relay.now < DEADLINE_S
    assert [entry.namespace_id for entry in entries] == IDS[: len(entries)]
    assert entries[-1].next_cursor


def test_a_caller_without_a_limit_gets_no_short_page():
    assert [entry.namespace_id for entry in Relay().page()] == IDS


def test_a_page_that_has_begun_is_not_refused_for_a_neighbour_s_debt():
    relay, count = Relay(), 0
    for entry in relay.page(limit=100):
        count += 1
        if count == 64:
            assert entry.next_cursor  # the next read is due
            relay.meter.settle(PAYER, 24_000)  # three seconds of the budget
    assert count == 100


def test_a_slowed_page_leaves_its_address_out_of_debt_for_most_of_the_time():
    relay = Relay()
    list(relay.page(limit=200))
    assert 0 < relay.in_debt_s < relay.now / 4
