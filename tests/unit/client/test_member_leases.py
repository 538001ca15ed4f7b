"""What a member does with the leases of a relay that the test speaks for, in virtual time."""

import json
import random
import sys
import threading

import pytest
import trio

from luxrelay.bus.model.groups import REPORTED_MAX, id_of_job
from luxrelay.bus.records.fields import encode_fields
from luxrelay.bus.records.index_sets import bits_of, indexes_of
from luxrelay.bus.records.pack import pack
from luxrelay.client.core.activity import Receiving
from luxrelay.client.core.groups.job_queue import JobQueue
from luxrelay.client.core.groups.lease import Lease
from luxrelay.client.core.message import MessageSource
from luxrelay.client.wire.groups import JobDelivered, Joined, Revoked

from .test_core import TOPIC, reading, take, virtual
from .test_moving import message
from .virtual import EPOCH_MS, MemoryRelay, opened

ACK_WAIT_S = 30


def pack_of(keys):
    """Return a pack with a record for each letter; a space is a record without a key."""
    return message(pack([(b"job", encode_fields(key=key.strip() or None)) for key in keys]))


class Coordinator(MemoryRelay):
    """Delivers only what the test gives it, and confirms reports only while ``saves``."""

    leases = saves = True

    async def open_stream(self, request):
        self.stream = stream = await super().open_stream(request)
        stream.events = [Joined(EPOCH_MS, ACK_WAIT_S, 0, "", records=True, leases=self.leases)]
        stream.news = list
        send = stream.send

        async def answer(frame):
            await send(json.loads(json.dumps(frame)))
            if not self.saves and "id" in frame:
                stream.events.pop()

        stream.send = answer
        return stream

    def lease(self, keys, order="key"):
        self.pack = pack_of(keys)
        self.stream.events.append(JobDelivered(self.pack, 1, range(len(keys)), order))

    def id_of(self, index):
        return id_of_job(self.pack.header.content_id, index)

    def sets(self, name):
        """Return the indexes that each report with this field has named."""
        own = self.pack.header.content_id.hex()
        return [list(indexes_of(int(x[name][own], 16))) for x in self.frames if name in x]


async def joined(*, leases=True, slots=0, **options):
    relay = Coordinator()
    relay.leases = leases
    core, _ = await opened(relay)
    member = await reading(core, TOPIC, group="workers", **options)
    member.holdings.prefetch.slots = slots
    return relay, member


async def all_ready(member):
    """Return the jobs that the member hands out without any being settled, by index."""
    jobs = {}
    while job := await take(member, 0.15 if not jobs else 0):
        jobs[job.index] = job
    return jobs


@virtual
async def test_one_job_at_a_time_runs_a_lease_in_order_and_acknowledges_it_once():
    relay, member = await joined()
    relay.lease("aab ba")
    assert (await take(member)).index == 0
    assert [member.take_here(Receiving()).index for _ in range(5)] == [1, 2, 3, 4, 5]
    await member.ack()
    assert relay.sets("ackRecords") == [list(range(6))]


@pytest.mark.parametrize(("order", "sizes"), [("key", [120]), (None, [80, 40])])
@virtual
async def test_half_a_window_is_acknowledged_at_once_except_in_a_lease_of_chains(order, sizes):
    relay, member = await joined()
    member.holdings.prefetch.job_time.samples = 100
    member.holdings.prefetch.job_time.mean_s = 0.0004
    relay.lease("abc" * 40, order)
    await take(member)
    for count in (80, 40):
        for _ in range(count):
            member.take_here(Receiving())
        await trio.sleep(0.001)
    assert list(map(len, relay.sets("ackRecords"))) == sizes


@pytest.mark.parametrize(
    ("order", "first"), [("key", [0, 2, 3, 5]), ("all", [0]), (None, range(7))]
)
@virtual
async def test_an_application_never_holds_two_jobs_of_a_chain(order, first):
    relay, member = await joined(in_flight_max=16)
    relay.lease("aab b a", order)
    jobs = await all_ready(member)
    assert list(jobs) == list(first)
    if order is not None:
        jobs[0].ack()
        assert list(await all_ready(member)) == [1]


@pytest.mark.parametrize("end", ["nak", "reject", "_release", "revoked"])
@virtual
async def test_a_job_that_does_not_succeed_gives_back_the_rest_of_its_chain_only(end):
    relay, member = await joined(in_flight_max=16)
    relay.lease("ababab")
    jobs = await all_ready(member)
    if end == "revoked":
        relay.stream.events.append(Revoked(frozenset([relay.id_of(0)])))
        await trio.sleep(0.11)
        jobs[0].ack()
    else:
        getattr(jobs[0], end)()
    jobs[1].ack()
    assert list(await all_ready(member)) == [3]
    assert relay.sets("releaseRecords") == [[2, 4]]
    (report,) = [each for each in relay.frames if "releaseRecords" in each]
    assert end == "revoked" or end.removeprefix("_") in report


@virtual
async def test_a_chain_behind_a_slow_job_goes_back_although_the_application_waits():
    relay, member = await joined(in_flight_max=16)
    relay.lease("aaa")
    slow = await take(member)
    assert await take(member, 1) is None
    assert relay.sets("releaseRecords") == [[1, 2]]
    slow.ack()
    assert await take(member, 1) is None


@pytest.mark.parametrize("leases", [True, False])
@virtual
async def test_jobs_that_have_become_slower_are_given_back_within_a_second(leases):
    relay, member = await joined(leases=leases)
    relay.lease(" " * 50, None)
    begun = []
    while job := await take(member, 1):
        begun.append(job.index)
        await trio.sleep(0.2)
    assert begun == [0, 1, 2]
    if leases:
        assert relay.sets("releaseRecords") == [list(range(3, 50))]
    else:
        (released,) = [each["release"] for each in relay.frames if "release" in each]
        assert released == {relay.id_of(index).hex(): 0 for index in range(3, 50)}
        assert not any("chained" in each for each in relay.frames)


@virtual
async def test_a_thread_begins_nothing_of_an_overdue_lease_while_the_loop_is_blocked():
    relay, member = await joined(in_flight_max=256, slots=1)
    relay.lease("abc")
    await take(member)
    assert member.holdings.take_ready(trio.current_time() + 0.1).index == 1
    assert member.holdings.take_ready(trio.current_time() + 1) is None


@virtual
async def test_a_new_stream_names_the_running_job_and_its_chain_does_not_go_on():
    relay, member = await joined(in_flight_max=16)
    relay.lease("aaa")
    (await take(member)).ack()
    running = (await all_ready(member))[1]
    relay.stream.closed = True
    await trio.sleep(0.2)
    assert await take(member, 2) is None
    running.ack()
    assert await take(member, 1) is None
    assert [x for x in relay.frames if x["type"] == "join"][-1]["holding"] == [relay.id_of(1).hex()]


@pytest.mark.parametrize("fate", ["lost", "saved", "delivered again"])
@virtual
async def test_a_new_stream_repeats_a_nak_that_the_relay_may_not_have(fate):
    relay, member = await joined(in_flight_max=16)
    relay.lease("a")
    job = await take(member)
    await trio.sleep(0.2)  # the stream's first report is confirmed in any order of the tasks
    relay.saves = fate == "saved"
    job.nak(5)
    if fate == "delivered again":
        relay.stream.events.append(JobDelivered(relay.pack, 2, [0]))
        assert (await take(member)).attempt == 2
    await trio.sleep(0.2)
    assert [each["sync"] for each in relay.frames if "nak" in each] == [True]
    relay.stream.closed = True
    relay.frames.clear()
    await trio.sleep(2)
    join, first, *_ = relay.frames
    assert ("holding" in join, "nak" in first) == (fate != "saved", fate == "lost")


@virtual
async def test_a_lease_with_a_job_that_the_application_still_has_does_not_overtake_it():
    relay, member = await joined(in_flight_max=16)
    relay.pack = pack_of("aab")
    relay.stream.events.append(JobDelivered(relay.pack, 1, [0]))
    await take(member)
    relay.stream.events.append(JobDelivered(relay.pack, 2, [0, 1, 2], "key"))
    assert list(await all_ready(member)) == [2]
    assert relay.sets("releaseRecords") == [[1]]


@pytest.mark.parametrize(
    ("job_s", "slots", "window", "chained"), [(0.3, 1, 1, 0), (0.3, 4, 4, 0), (0.012, 1, 5, 8)]
)
@virtual
async def test_a_worker_asks_for_what_it_will_soon_begin(job_s, slots, window, chained):
    relay, member = await joined(in_flight_max=256, slots=slots)
    for _ in range(20):
        relay.lease("a")
        job = await take(member)
        await trio.sleep(job_s)
        job.ack()
    await trio.sleep(0.1)
    assert (relay.frames[-1]["window"], relay.frames[-1]["chained"]) == (window, chained)


@pytest.mark.parametrize(("leases", "window"), [(True, 2048), (False, 512)])
@virtual
async def test_the_first_report_of_a_stream_repeats_the_latest_acknowledgements(leases, window):
    relay, member = await joined(leases=leases)
    relay.saves = False
    for _ in range(9):
        relay.lease(" " * 500, None)
        await take(member)
        while member.take_here(Receiving()):
            pass
    await trio.sleep(0.1)
    assert relay.frames[-1]["window"] == window
    relay.stream.closed = True
    relay.frames.clear()
    await trio.sleep(2)
    repeated = relay.frames[1]["ackRecords"]
    assert (
        REPORTED_MAX - 500 < sum(int(x, 16).bit_count() for x in repeated.values()) <= REPORTED_MAX
    )
    assert int(repeated[relay.pack.header.content_id.hex()], 16) == bits_of(range(500))


@virtual
async def test_threads_that_share_a_queue_run_each_key_in_order():
    keys = random.Random(1).choices("abc", k=3000)
    delivered = pack_of(keys)
    lease = Lease(JobDelivered(delivered, 1, range(len(keys)), "key"), 0)
    lease.supply(MessageSource(delivered.header, delivered.blob, TOPIC, ""), 1)
    queue, events = JobQueue(), {key: [] for key in "abc"}
    queue.ready.extend(lease.jobs())

    def work():
        while job := queue.take(0):
            for _ in ("begin", "end"):
                events[keys[job[1]]].append(job[1])
            queue.succeed(job)

    threads = [threading.Thread(target=work) for _ in range(4)]
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        for each in threads:
            each.start()
        for each in threads:
            each.join()
    finally:
        sys.setswitchinterval(interval_s)
    for key, seen in events.items():
        assert seen == [index for index, own in enumerate(keys) if own == key for _ in range(2)]
