"""Members at three relays are one group, also when relays and links fail."""

import signal
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count

import pytest
from forked import run_command
from tests.history.relays import Cluster
from tests.integration.gateway.test_multiplexing import Client as Socket

from luxrelay import Client, connect
from luxrelay.bus import topic_namespace
from luxrelay.bus.model.groups import LEASE_S
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import read_runtime

pytestmark = pytest.mark.slow
TOPICS = [f"/jobs/1/{number}" for number in range(9)]
DEAD, REJECTED = "/jobs/1/dead", "/jobs/1/rejected"
_unused = iter(TOPICS)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("groups") / "cluster"
    with closing(Cluster(folder, [*TOPICS, DEAD, REJECTED])) as made:
        made.start()
        yield made


class Worker(Socket):
    """A member that does only what a test says."""

    def __init__(self, address, token, **join):
        super().__init__(address, token)
        self._join, self._reports, self.stream = join, count(1), 0

    def ask_to_join(self, **more):
        self.stream += 1
        self.send(type="open", stream=self.stream, join=self._join | more)

    def has_joined(self):
        self.wait(lambda: self.of(self.stream, "joined") or self.stream in self.closed)
        return self.stream not in self.closed

    def enter(self, window=0, **more):
        """Join, as often as the relay says to."""
        self.ask_to_join(**more)
        while not self.has_joined():
            assert self.closed[self.stream]["status"] == 503, self.closed
            time.sleep(0.2)
            self.ask_to_join(**more)
        self.report(window=window)
        return self

    def report(self, **members):
        """Return once the group has saved it."""
        number = next(self._reports)
        self.send(type="report", stream=self.stream, id=number, sync=True, **members)
        self.wait(lambda: any(x["id"] == number for x in self.of(self.stream, "saved")))

    def jobs(self, least=0):
        """Return the content ids of its deliveries, by the first word of their payloads."""
        words = (x.split()[0].decode() for x in self.payloads(self.stream, least))
        return {word: x["contentId"] for word, x in zip(words, self.of(self.stream), strict=True)}

    def wait_until_ended(self):
        self.wait(lambda: self.stream in self.closed)
        return self.closed[self.stream]["code"]


class Jobs:
    """One topic and its group."""

    def __init__(self, cluster, stack):
        self.relays, self._token, self._stack = cluster.relays, cluster.token, stack
        self.topic = next(_unused)

    def worker(self, site, token=None, **join):
        address, token = self.relays[site].gateway, token or self._token
        worker = Worker(address, token, topic=self.topic, group="workers", **join)
        self._stack.callback(worker.close)
        return worker

    def submit(self, words, site=0, size=0, replicas=3):
        with Client(connect(self.relays[site].url, self._token), replicas=replicas) as client:
            for word in words:
                client.send(self.topic, f"{word} ".encode() + bytes(size))

    def status(self, site):
        groups = self.relays[site].get("/v1/groups")["groups"]
        return next((x for x in groups if x["topic"] == self.topic), {})

    @contextmanager
    def explained(self, *workers):
        """Add the group's state at each relay to a failure, and why workers were ended."""
        try:
            yield
        except AssertionError as error:
            for site, relay in enumerate(self.relays):
                error.add_note(f"relay {site}: {self.status(site)}; health: {relay.health()}")
            for worker in workers:
                with suppress(Exception):  # to read what has come meanwhile
                    worker.ask("watch")
                error.add_note(f"ended streams of a worker: {worker.closed}")
            raise

    def tokens(self, site):
        return TokenFile(self.relays[site].folder / "keys", 99)

    def token(self, site, *scopes, **limits):
        """Return a token that only one relay knows, and its id."""
        now_ms = time.time_ns() // 1_000_000
        text, made = self.tokens(site).new("app", scopes or ["read", "publish"], now_ms, **limits)
        time.sleep(1.1)  # a relay reads the file once a second
        return text, made.id

    def is_split(self, site):
        return any(x["check"] == "group-split" for x in self.relays[site].health()[1])


@pytest.fixture
def jobs(cluster):
    for relay in cluster.relays:
        if not relay.runs:
            relay.launch()
    for relay in cluster.relays:
        relay.wait_ready()
    with ExitStack() as stack:
        yield Jobs(cluster, stack)


def test_members_that_join_at_three_relays_at_once_share_the_jobs(jobs, eventually):
    jobs.submit(range(30))
    workers = [jobs.worker(site, member=f"worker-{site}") for site in range(3)]
    for worker in workers:
        worker.ask_to_join()
    for worker in workers:
        (worker if worker.has_joined() else worker.enter()).report(window=10)
    assert sorted(int(word) for each in workers for word in each.jobs(10)) == list(range(30))

    (holder,) = (f"worker-{site}" for site, each in enumerate(workers) if "0" in each.jobs())
    for site in range(3):
        eventually(lambda site=site: jobs.status(site).get("unacknowledged") == 30)
        status = jobs.status(site)
        assert (status["members"], status["peerMembers"]) == (1, 2)
        eventually(lambda site=site: jobs.status(site)["running"] == 30)
        assert status["oldest"]["holder"] == holder
    assert len({jobs.status(site)["coordinator"] for site in range(3)}) == 1

    for worker in workers:
        worker.report(ack=list(worker.jobs().values()))
    eventually(lambda: [jobs.status(site)["lag"] for site in range(3)] == [0, 0, 0])


@pytest.mark.long
def test_a_member_that_does_not_read_stops_no_other(jobs):
    jobs.worker(0, ackWaitMs=600_000).enter()  # a timeout would close the windows for good
    slow, other = jobs.worker(1).enter(), jobs.worker(1).enter()
    jobs.submit(range(24), size=1_000_000, replicas=1)
    slow.send(type="report", stream=slow.stream, window=256)
    other.report(window=256)
    assert other.jobs(4)  # the slow one has what its socket holds, and two outputs

    jobs.submit(["last"], replicas=1)
    other.wait(lambda: "last" in other.jobs())


def test_a_reset_and_a_deletion_work_at_a_relay_that_forwards(jobs, eventually):
    jobs.submit(range(5))
    worker = jobs.worker(0).enter(window=1)
    eventually(lambda: jobs.status(1).get("peerMembers"))
    reader = jobs.relays[1].folder.parent / "app.token"
    admin = ["--gateway", read_runtime(jobs.relays[1].data).admin, "--token-file"]
    (file := jobs.relays[1].folder / "admin.token").write_text(jobs.token(1, "admin")[0])

    assert (
        "connected members"
        in run_command("group", "delete", *admin, file, jobs.topic, "workers").stderr
    )
    listing = ["--gateway", jobs.relays[1].gateway, "--token-file", reader, jobs.topic]
    assert "0 of 1" in run_command("group", "list", *listing).stdout
    done = run_command("group", "reset", *admin, file, jobs.topic, "workers", "--to", "latest")
    assert done.returncode == 0, done.stderr
    assert jobs.status(0)["lag"] == 0
    worker.report(window=5)
    jobs.submit(["new"])
    assert list(worker.jobs(2)) == ["0", "new"]


def test_a_forwarded_member_has_the_rights_of_its_token(jobs, eventually):
    limits = {"topics": [jobs.topic, DEAD]}
    settings = {"maxAttempts": 1, "deadLetters": DEAD}
    jobs.submit(["renewed", "revoked"])
    first = jobs.worker(0, jobs.token(0, "read", topics=[jobs.topic])[0]).enter()
    (own, own_id), (foreign, _) = jobs.token(1, **limits), jobs.token(1, **limits)

    other = jobs.worker(2)
    other.ask_to_join()
    assert other.wait_until_ended() == "gateway.scope"

    worker = jobs.worker(1, own, **settings).enter(window=2)
    held = worker.jobs(2)
    # Each token of the file is a user of its own, so only the same one renews a connection.
    assert worker.ask("refresh", token=foreign)["problem"]["code"] == "gateway.conflict"
    assert worker.ask("refresh", token=own)["type"] == "result"
    worker.report(reject=[held["renewed"]])
    with jobs.explained(first, worker):
        eventually(lambda: jobs.status(1)["deadLettered"] == 1)

    jobs.tokens(1).revoke(own_id)  # that ends its connection, and so fails its job
    eventually(lambda: jobs.status(1)["blocked"] or jobs.status(1)["deadLettered"] > 1)
    with jobs.relays[0].client() as client:
        assert sum(each.messages for each in client.heads(topic_namespace(DEAD))) == 1
    assert not first.closed


@pytest.mark.long
def test_the_members_of_a_killed_relay_resume_their_jobs_at_another(jobs):
    jobs.submit(["held", "next"])
    idle, worker = jobs.worker(0).enter(), jobs.worker(1, member="mover").enter(window=1)
    held = worker.jobs(1)
    jobs.relays[1].end()
    idle.report(window=2)

    worker = jobs.worker(2, member="mover").enter(holding=list(held.values()))
    worker.report(ack=list(held.values()))
    idle.report()
    assert list(idle.jobs(1)) == ["next"]
    assert jobs.status(0)["redelivered"] == 0


@pytest.mark.long
def test_a_killed_coordinator_is_replaced_and_takes_nothing_back(jobs, eventually):
    jobs.submit(["dead", "held", "next"])
    jobs.worker(0, ackWaitMs=600_000).enter()  # the worker sends no heartbeat during the restart
    worker = jobs.worker(1, member="worker", deadLetters=REJECTED).enter(window=2)
    given = worker.jobs(2)
    worker.report(reject=[given["dead"]], window=1)
    eventually(lambda: jobs.status(1).get("lag") == 2)
    jobs.relays[0].end()

    assert worker.wait_until_ended() == "gateway.busy"
    assert list(worker.enter(window=2, holding=[given["held"]]).jobs(1)) == ["next"]
    successor = jobs.status(1)["coordinator"]
    jobs.relays[0].launch()
    jobs.relays[0].wait_ready()
    returned = jobs.worker(0).enter(window=3)
    jobs.submit(["new"], site=1)
    assert list(returned.jobs(1)) == ["new"]
    assert jobs.status(0)["coordinator"] == successor

    returned.report(reject=list(returned.jobs().values()))
    eventually(lambda: [jobs.status(site)["deadLettered"] for site in range(3)] == [2, 2, 2])


@pytest.mark.long
def test_the_successor_of_a_stopped_coordinator_waits_for_a_member_that_has_a_job(jobs):
    jobs.submit(["held", "next"])
    held = jobs.worker(0, member="slow").enter(window=1).jobs(1)
    jobs.relays[0].end(signal.SIGTERM)
    new = jobs.worker(1, member="new").enter(window=2)
    time.sleep(LEASE_S / 2)
    jobs.worker(2, member="slow").enter(holding=list(held.values()))
    assert list(new.jobs(1)) == ["next"]
    assert [each["attempt"] for each in new.of(new.stream)] == [1]


@pytest.mark.long
def test_a_thawed_coordinator_repeats_nothing_that_was_finished_meanwhile(jobs):
    jobs.submit(range(5))
    stayer, worker = jobs.worker(0).enter(), jobs.worker(1).enter()
    jobs.relays[0].send_signal(signal.SIGSTOP)
    try:
        stayer.send(type="report", stream=stayer.stream, window=5)
        assert worker.wait_until_ended() == "gateway.busy"
        worker.report(ack=list(worker.enter(window=5).jobs(5).values()), window=0)
    finally:
        jobs.relays[0].send_signal(signal.SIGCONT)

    assert stayer.wait_until_ended() == "gateway.busy"
    assert not stayer.jobs()
    stayer.enter(window=5)
    jobs.submit(["new"], site=1)
    assert list(stayer.jobs(1)) == ["new"]


@pytest.mark.long
def test_a_group_splits_only_when_no_way_is_left_and_becomes_one_again(jobs, cluster, eventually):
    first, far = jobs.worker(0).enter(window=5), jobs.worker(2).enter()
    coordinator = jobs.status(0)["coordinator"]
    try:
        for link in cluster.links(0, 2):
            link.cut(silently=False)
        far.wait_until_ended()
        far.enter()
        assert jobs.status(2)["coordinator"] == coordinator

        for link in cluster.peer_links(2):
            link.cut(silently=False)
        far.wait_until_ended()
        far.enter(window=1)
        jobs.submit(["apart"], site=2, replicas=1)
        far.report(ack=list(far.jobs(1).values()))
        eventually(lambda: jobs.is_split(2))
    finally:
        for link in cluster.links():
            link.heal()

    far.wait_until_ended()
    far.enter()
    assert jobs.status(2)["coordinator"] == coordinator
    eventually(lambda: not jobs.is_split(2))
    first.report()
