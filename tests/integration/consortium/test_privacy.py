"""What a partner and a peer outside the roster can obtain of a firm's private topics: nothing.

A third mock is in the firm's ``gossip.peers``. It does the same and must get everything, which
shows that the questions and the search work.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from random import Random

import pytest
from mock_partner import MockPartner, peer_of
from partner_lies import frame, new_sender, signed
from partner_questions import Target, answers_about, ask_everything, count_compared
from tests.history.firms import SHARED, Firms, allowing
from tests.history.relays import wait_for
from traces import Traces

from luxrelay.bus import topic_namespace
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.replicas.wire import STORAGE
from luxrelay.node.cluster.seals import SEALS
from luxrelay.node.cluster.tables.wire import TABLES
from luxrelay.node.core.access.revocations import user_id
from luxrelay.node.net.blobs.wire import BLOB_CUT_THROUGH, BLOB_RANGES
from luxrelay.node.net.reconcile import RECONCILE
from luxrelay.sync.policy_exchange import POLICIES

pytestmark = pytest.mark.slow
ORDERS, JOBS = "/freight/1/orders", "/freight/1/jobs"
SALARIES = "/payroll/1/salaries"
PRIVATE = {
    "with a policy": SALARIES,
    "of a pattern": "/internal/1/minutes",
    "shared by the roster alone": "/customs/1/declarations",
    "shared by the firm alone": "/offers/1/prices",
}
WITH_TABLES = "/payroll/1/latest", "/customs/1/latest", "/offers/1/latest"
LETTERS = f"{JOBS}/dead-letters"
OF_MESSAGES = {"header", "sender", "lane", "message id", "commitment", "payload"}


class Scene:
    """One relay with its topics, jobs and orders, after three mocks have tried all they can."""

    def __init__(self, folder, stack):
        self.rng, self.private, self.shared = Random(1), Traces(), Traces()
        firms = stack.enter_context(closing(Firms(folder, (SHARED, "/customs/**"))))
        self.mocks = [stack.enter_context(closing(MockPartner(n))) for n in (1, 2, 3)]
        self.partner, self.outsider, self.insider = self.mocks
        patterns = "/internal/**", "/customs/**"
        (self.relay,) = firms.found("shipper", private=patterns, share=(SHARED, "/offers/**"))
        firms.steward("add", "liar", self.partner.address)
        self.relay.set("gossip", peers=[self.insider.address])
        self.relay.set("node", default_replicas=1)  # a mock signs no receipts
        self.relay.set("sync", refill_wait_ms=1, start_wait_ms=0)  # a mock completes no refill
        self.clerk, owner = new_sender(), new_sender()
        self.relay.carry(SALARIES, policy := allowing(SALARIES, owner, self.clerk))
        self.private.add("policy", policy.policy.policy_hash)
        self.private.add("policy", owner.public_field[1:])
        for topic in WITH_TABLES:
            self.relay.carry(topic, keep_latest=True)
        firms.start(self.relay)
        self._publish()  # these reach a subscriber by a comparison, and the next as commits
        for mock in self.mocks:
            mock.guesses = [*PRIVATE.values(), LETTERS]
            mock.table_guesses = WITH_TABLES
            mock.visit(self.relay.address)
        self._until_both(lambda mock: mock.compared)
        self._publish()
        self._work()
        self._fill_tables()
        self._note_traces()
        self._give_orders()
        with ThreadPoolExecutor() as threads:
            self.accepted = dict(zip(self.mocks, threads.map(self._ask, self.mocks), strict=True))
        with self.relay.application() as client:
            client.publish(ORDERS, last := self.rng.randbytes(40))
        self._until_both(lambda mock: last in mock.payloads())

    def _until_both(self, holds):
        wait_for(lambda: holds(self.partner) and holds(self.insider), "the mocks' links")

    def _publish(self):
        with self.relay.application(key=self.clerk) as clerk, self.relay.application() as other:
            for size in (40, 70_000):
                other.publish(ORDERS, b"p" + self.rng.randbytes(size))
                for topic in PRIVATE.values():
                    clerk.publish(topic, b"p" + self.rng.randbytes(size))

    def _work(self):
        """A group on a shared topic is private too, and so is its dead letter."""
        for topic in (JOBS, PRIVATE["of a pattern"]):
            self.private.add("group", group := f"workers-{self.rng.randbytes(6).hex()}")
            with self.relay.application() as client, client.subscribe(topic, group=group) as jobs:
                client.publish(topic, b"p" + self.rng.randbytes(40))
                self.private.add("job", why := f"failed-{self.rng.randbytes(8).hex()}")
                jobs.receive(60).reject(why)
                wait_for(lambda x=topic: self.relay.messages(f"{x}/dead-letters"), "a dead letter")

    def _fill_tables(self):
        with self.relay.application(key=self.clerk) as client:
            for topic in WITH_TABLES:
                key, value = self.rng.randbytes(8).hex(), self.rng.randbytes(40)
                client.publish(topic, value, key=key)
                self.private.add_topic(topic)
                self.private.add_message(client.get(topic, key).header, value)
                self.private.add("key", key)

    def _note_traces(self):
        self.targets = []
        for topic in (*PRIVATE.values(), LETTERS, ORDERS):
            traces = self.shared if topic == ORDERS else self.private
            traces.add_topic(topic)
            for each in (messages := self.relay.messages(topic)):
                if topic == LETTERS:  # it contains the shared job, and the relay's key signs it
                    traces.add("job", each.header.content_id)
                    traces.add("job", each.header.signature)
                else:
                    traces.add_message(each.header, each.payload)
            self.targets.append(Target(topic, max(messages, key=lambda x: len(x.payload)).header))

    def _give_orders(self):
        erased = min(self.relay.messages(SALARIES), key=lambda each: len(each.payload)).header
        self.relay.erase("--message", erased.content_id.hex(), "--wait-s", 0)
        wait_for(lambda: len(self.relay.messages(SALARIES)) == 3, "the erasure")
        self.private.add("revocation", user_id("dismissed"))
        assert self.relay.command("node", "token", "revoke-user", "dismissed").returncode == 0

    def _ask(self, mock):
        return ask_everything(mock, self.relay.address, self.targets[:2] + self.targets[-2:])


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    with ExitStack() as stack:
        yield Scene(tmp_path_factory.mktemp("privacy"), stack)


def test_a_partner_obtains_the_shared_topic_and_no_trace_of_the_others(scene):
    recording = scene.partner.recording()
    assert scene.private.found_in(recording) == {}
    found = scene.shared.found_in(recording)
    assert found.keys() >= {"name", "header", "sender", "lane", "commitment", "payload"}


def test_a_peer_outside_the_roster_obtains_not_a_byte(scene):
    assert scene.accepted[scene.outsider] == set()
    assert scene.outsider.recording() == {}


def test_the_same_questions_find_every_kind_of_trace_within_the_cluster(scene):
    found = scene.private.found_in(scene.insider.recording())
    assert found.keys() == scene.private.kinds
    assert found["payload"] >= {wire.LINK, RECONCILE, BLOB_RANGES, BLOB_CUT_THROUGH}
    assert POLICIES in found["policy"]
    assert {"name", "key", "payload"} <= {kind for kind in found if TABLES in found[kind]}
    assert SEALS in found["lane"]


def test_a_partner_has_only_the_protocols_that_keep_to_shared_topics(scene):
    """Whoever adds one here must first give `partner_questions` its widest question."""
    names = {each.rsplit("/", 2)[1] for each in scene.accepted[scene.partner]}
    known = {"id", "hello", "roster", "topics", "storage", "policies", "terms", "seals", "tables"}
    assert names <= known
    assert STORAGE in scene.accepted[scene.partner]


def test_the_relay_asks_a_partner_for_shared_topics_alone(scene):
    selection = scene.partner.subscriptions[peer_of(scene.relay.address)]
    assert selection.share(topic_namespace(ORDERS), ORDERS)
    assert not any(
        selection.share(topic_namespace(x), x) for x in PRIVATE.values() if "offers" not in x
    )


def test_answers_about_a_private_message_equal_those_about_none(scene):
    def answers(mock, target):
        return answers_about(mock, scene.relay.address, target, ORDERS)

    real = scene.targets[1]
    made_up = Target("/internal/1/nothing", signed("/internal/1/nothing", bytes(70_001)).header)
    cases = [(scene.partner, real), (scene.insider, real), (scene.insider, made_up)]
    of_private, known, unknown = (answers(*each) for each in cases)
    assert of_private == answers(scene.partner, made_up)
    assert all(known[each] != unknown[each] for each in known)


def test_a_comparison_counts_no_private_message(scene):
    shared = sum(len(scene.relay.messages(each)) for each in (ORDERS, JOBS))
    assert count_compared(scene.partner, scene.relay.address) <= shared
    assert count_compared(scene.insider, scene.relay.address) > shared


@pytest.mark.parametrize("size", [40, 70_000])
def test_a_shared_header_with_a_private_commitment_brings_no_payload(scene, size):
    """The store keeps equal payloads once, and would find this one for the partner's header."""
    relay, mock, topic = scene.relay, scene.partner, f"/freight/1/borrowed-{size}"
    private = next(x for x in relay.messages(PRIVATE["of a pattern"]) if len(x.payload) == size + 1)
    borrowed = signed(topic, private.payload)._replace(payload=b"")
    mock.call(relay.address, frame([borrowed]))
    ask_everything(mock, relay.address, [Target(topic, borrowed.header)])
    assert private.payload not in relay.payloads(topic)
    assert "payload" not in scene.private.found_in(mock.recording())
