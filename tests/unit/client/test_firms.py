"""Which of several firms' relays a limited topic may go to."""

from types import SimpleNamespace

import pytest

from luxrelay.client.core.firms import FRESH_S, ListedFirms
from luxrelay.client.io.no_loop import result_of
from luxrelay.client.state import known_relays, used_topics
from luxrelay.client.state.known_relays import KnownRelays
from luxrelay.client.state.used_topics import UsedTopics
from luxrelay.errors import ClientRefusedError, ClientUnreachableError
from luxrelay.node.core.membership import Firm, PeerMembership
from luxrelay.node.core.reports import firm_report

ORDERS = "/freight/north/orders"
LIMIT = {"pattern": "/freight/north/**", "members": ["north", "shipper"]}
DOWN = None


@pytest.fixture(autouse=True)
def _first_run(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


def relay(firm, peer_id="", cluster=(), limits=(LIMIT,)):
    stated = {"firm": firm, "limitedTopics": [*limits], "sharedTopics": ["/freight/**"]}
    stated = stated if firm is not None else {}
    return {"peerId": peer_id or firm, "replicaRelays": [peer_id or firm, *cluster], **stated}


class Listed:
    def __init__(self, *documents, tokens="abc"):
        self.documents, self.now, self.asked = [*documents], 0.0, 0
        count, self.timeout_s = len(documents), 0
        given = "xyz"[:count], tokens[:count], self.fetch, lambda: self.now
        self.firms = ListedFirms(*given, KnownRelays("firm"), used=UsedTopics("x"))
        for index, document in enumerate(documents):
            if document:
                self.firms.note(index, document)

    async def fetch(self, index):
        self.asked += 1
        if self.documents[index] is DOWN:
            self.now += self.timeout_s
            raise ClientUnreachableError("down")
        return self.documents[index]

    def allowed(self, check):
        def passes(index):
            try:
                result_of(check(index))
            except ClientRefusedError:
                return False
            return True

        return [x for x, document in enumerate(self.documents) if document and passes(x)]

    def for_topic(self, topic=ORDERS):
        return self.allowed(lambda index: self.firms.require_within_limits(index, [topic]))

    def publishes_at(self, index, after_s=0.001, topic=ORDERS):
        self.now += after_s
        try:
            result_of(self.firms.require_within_limits(index, [topic], publishes=True))
        except ClientRefusedError:
            return False
        return True


SHIPPER, NORTH, SOUTH = map(relay, ("shipper", "north", "south"))
SOUTH_1, SOUTH_2 = relay("south", "s1", ["s2"]), relay("south", "s2", ["s1"])
OLD_SHIPPER, OLD_SOUTH = relay("shipper", limits=()), relay("south", limits=())
TO_ITSELF = {"pattern": "**", "members": ["south"]}
CASES = {
    "a competitor": ((SHIPPER, SOUTH, NORTH), "abc", [0, 2]),
    "a competitor first": ((SOUTH, SHIPPER), "ab", [1]),
    "the own relay was never reached": ((DOWN, SOUTH), "ab", []),
    "one token at two firms": ((DOWN, SOUTH), "aa", []),
    "an older roster": ((SHIPPER, relay("south", limits=())), "ab", [0]),
    "an older release": ((SHIPPER, relay(None, "s1")), "ab", [0]),
    "an older own relay": ((relay("shipper", "a", "b"), relay(None, "b", "a")), "ab", [0, 1]),
    "it claims all topics": ((SHIPPER, relay("south", limits=[TO_ITSELF])), "ab", [0]),
    "it states nonsense": ((SHIPPER, SOUTH | {"firm": 1, "limitedTopics": [2, {}]}), "ab", [0]),
    "a firm's own relays": ((SOUTH_1, SOUTH_2), "ab", [0, 1]),
    "one of them is down": ((DOWN, SOUTH_2), "aa", [1]),
}


@pytest.mark.parametrize(("documents", "tokens", "allowed"), CASES.values(), ids=CASES)
def test_only_relays_within_the_limit_get_the_topic(documents, tokens, allowed):
    assert Listed(*documents, tokens=tokens).for_topic() == allowed


def test_a_relay_that_is_down_counts_for_the_firm_that_it_has_named_in_an_earlier_run():
    for first, allowed in (SOUTH_1, [1]), (SHIPPER, []):
        Listed(first, SOUTH_2)
        later = Listed(DOWN, SOUTH_2)
        assert later.for_topic() == later.allowed(later.firms.require_first_firm) == allowed
        assert later.asked == 2


def test_a_pattern_is_kept_away_only_if_the_limit_covers_all_of_it():
    topics = "/freight/north/*", "/freight/**", "/freight/north"
    assert [*map(Listed(SHIPPER, SOUTH).for_topic, topics)] == [[0], [0, 1], [0, 1]]


def test_a_new_limit_counts_within_seconds_and_one_firm_is_asked_nothing():
    listed = Listed(relay("shipper", limits=()), relay("south", limits=()))
    assert (listed.for_topic(), listed.for_topic(), listed.asked) == ([0, 1], [0, 1], 2)
    listed.documents, listed.now = [SHIPPER, SOUTH], FRESH_S
    assert listed.for_topic() == [0]
    assert (own := Listed(SOUTH_1, SOUTH_2, tokens="aa")).for_topic() == [0, 1]
    assert not own.asked


@pytest.mark.regression
def test_only_a_partners_relay_is_asked_before_each_publish():
    listed = Listed(OLD_SHIPPER, relay("shipper", "second", limits=()), OLD_SOUTH)
    assert all(map(listed.publishes_at, [0, 1, 0, 1, 2]))
    assert listed.asked == 3
    listed.documents[2] = SOUTH
    assert not listed.publishes_at(2)


@pytest.mark.regression
def test_a_client_at_a_partner_that_is_cut_off_learns_a_limit_from_its_own_relays():
    listed = Listed(OLD_SHIPPER, relay("shipper", "second", limits=()), OLD_SOUTH)
    assert listed.publishes_at(0)
    listed.documents[:2] = DOWN, relay("shipper", "second")
    listed.timeout_s = 5
    # It moves, waits for the frozen relay, leaves both alone for a minute, and asks the second.
    steps = [listed.publishes_at(2, after_s) for after_s in (1, FRESH_S, 59, 1)]
    assert steps == [True, True, True, False]


@pytest.mark.regression
@pytest.mark.parametrize("tokens", ["ab", "aa"])
def test_a_partner_gets_only_topics_that_the_own_firm_has_called_shared_in_use(tokens):
    def at_partner(listed):
        return [x for x in (news, ORDERS) if listed.publishes_at(1, FRESH_S, x)]

    news = "/freight/news"
    assert at_partner(Listed(DOWN, OLD_SOUTH, tokens=tokens)) == []
    running = Listed(OLD_SHIPPER, OLD_SOUTH, tokens=tokens)
    assert running.publishes_at(0, topic=news)
    running.documents[0] = DOWN  # it may have got a limit on the orders since
    assert at_partner(running) == at_partner(Listed(DOWN, OLD_SOUTH, tokens=tokens)) == [news]
    narrowed = OLD_SHIPPER | {"sharedTopics": ["/customs/**"]}
    assert Listed(narrowed, OLD_SOUTH, tokens=tokens).publishes_at(0, topic=news)
    assert at_partner(Listed(DOWN, OLD_SOUTH, tokens=tokens)) == []


@pytest.mark.regression
@pytest.mark.parametrize("change", [{"sharedTopics": []}, {"limitedTopics": [LIMIT]}])
@pytest.mark.parametrize("partner", [1, 2])
@pytest.mark.parametrize("is_first_changed", [True, False])
def test_the_newest_statement_of_any_own_relay_replaces_the_others(
    change, partner, is_first_changed
):
    documents = [OLD_SHIPPER, relay("shipper", "second", limits=())]
    documents.insert(partner, OLD_SOUTH)
    running, own = Listed(*documents), [0, 3 - partner]
    assert all(map(running.publishes_at, [*own, partner]))
    changed = own[not is_first_changed]
    running.documents[changed] = documents[changed] | change
    assert running.publishes_at(changed, FRESH_S)
    running.documents = [each if each is OLD_SOUTH else DOWN for each in documents]
    assert not running.publishes_at(partner)
    assert not Listed(*running.documents).publishes_at(partner)


@pytest.mark.regression
def test_a_partner_gets_no_topic_that_it_says_it_does_not_share():
    listed = Listed(OLD_SHIPPER, OLD_SOUTH | {"sharedTopics": []})
    assert [listed.publishes_at(0), listed.publishes_at(1)] == [True, False]


@pytest.mark.parametrize(("topic", "is_kept"), [("/customs/forms", True), (ORDERS, False)])
def test_a_token_withdraws_only_the_shared_patterns_that_it_can_see(topic, is_kept):
    assert Listed(OLD_SHIPPER, OLD_SOUTH).publishes_at(0)
    narrow = OLD_SHIPPER | {"topics": [topic], "sharedTopics": []}
    assert Listed(narrow, OLD_SOUTH).publishes_at(0, topic=topic)
    assert Listed(DOWN, OLD_SOUTH).publishes_at(1) == is_kept


@pytest.mark.regression
def test_new_topics_cost_no_sync_and_evict_none_that_is_in_use(monkeypatch, tmp_path):
    monkeypatch.setattr(used_topics, "TOPICS_MAX", 8)
    listed = Listed(OLD_SHIPPER, OLD_SOUTH)
    assert listed.publishes_at(0)
    monkeypatch.delattr(known_relays, "write_whole")
    topics = [f"/freight/{number}" for number in range(50)]
    for topic in topics:
        assert listed.publishes_at(0, 1, topic)
        assert listed.publishes_at(0)
    listed.documents[0] = DOWN
    for client in listed, Listed(DOWN, OLD_SOUTH):
        found = [client.publishes_at(1, FRESH_S, x) for x in (ORDERS, topics[-1], topics[0])]
        assert found == [True, True, False]
    assert sum(len(each.read_bytes().split()) for each in tmp_path.rglob("*topics")) <= 16


def test_a_client_without_a_state_folder_remembers_within_its_run(tmp_path):
    (tmp_path / "luxrelay").touch()
    listed = Listed(OLD_SHIPPER, OLD_SOUTH)
    assert listed.publishes_at(0)
    listed.documents[0] = DOWN
    assert listed.publishes_at(1, FRESH_S)
    assert not Listed(DOWN, OLD_SOUTH).publishes_at(1)


@pytest.mark.parametrize("topic", ["/payroll", "/freight/news/dead-letters"])
def test_a_private_topic_goes_to_the_own_firms_relays_only(topic):
    listed = Listed(SOUTH_1, SHIPPER, SOUTH_2)
    assert [listed.publishes_at(x, topic=topic) for x in range(3)] == [True, False, True]
    assert Listed(DOWN, SOUTH_2, tokens="aa").publishes_at(1, topic=topic)


@pytest.mark.regression
@pytest.mark.parametrize("tokens", ["ab", "aa"])
def test_the_limits_of_an_earlier_run_hold_beside_a_spare_with_an_older_roster(tokens):
    def later(topic=ORDERS):
        return Listed(DOWN, OLD_SOUTH, tokens=tokens).for_topic(topic)

    assert later() == [1]
    many = [{"pattern": f"/freight/{x}/**", "members": ["shipper"]} for x in range(100)]
    Listed(relay("shipper", limits=[LIMIT, *many]), DOWN, tokens=tokens).for_topic()
    assert (later(), later("/freight/news")) == ([], [1])
    Listed(OLD_SHIPPER, DOWN, tokens=tokens).for_topic()
    assert later() == [1]


@pytest.mark.parametrize(
    ("token", "allowed"),
    [
        ({"topics": ["/freight/news"], "topicPrefixes": ["/freight/south/"]}, []),
        ({"topics": [ORDERS]}, [1]),
        ({"topics": [], "readTopicPrefixes": ["/freight/"]}, [1]),
    ],
)
def test_a_token_withdraws_only_the_remembered_limits_that_it_can_see(token, allowed):
    Listed(SHIPPER, DOWN)
    Listed(OLD_SHIPPER | token, DOWN)
    assert Listed(DOWN, OLD_SOUTH).for_topic() == allowed


@pytest.mark.parametrize("record", ["shipper", "[]", '{"firm": 1, "limitedTopics": [2]}'])
def test_a_damaged_record_is_replaced(record):
    KnownRelays("firm").remember("x", record)
    assert Listed(DOWN, OLD_SOUTH).for_topic() == [1]
    Listed(SHIPPER | {"topics": [ORDERS]}, DOWN)
    assert Listed(DOWN, OLD_SOUTH).for_topic() == []


def test_a_relay_states_a_limit_while_it_drains_the_topics():
    members = [Firm("south", (), frozenset({b"own"}))]
    membership = PeerMembership(b"own", (), ["/freight/**"])
    membership.update(members, ["/freight/**"])
    limits = {LIMIT["pattern"]: frozenset(LIMIT["members"])}
    membership.draining = membership, membership.preview(members, ["/freight/**"], limits)
    assert firm_report(membership, SimpleNamespace(topics=None))["limitedTopics"] == [LIMIT]


def test_a_relay_that_shares_nothing_says_so():
    report = firm_report(PeerMembership(b"own", (), []), SimpleNamespace(topics=None))
    assert report["sharedTopics"] == []


@pytest.mark.parametrize(
    ("documents", "allowed"),
    [
        ((SOUTH_1, SHIPPER, SOUTH_2), [0, 2]),
        ((DOWN, SOUTH), []),
        ((DOWN, relay(None, "old")), [1]),
        ((SHIPPER, relay(None, "old")), [0]),
        ((DOWN, relay("", "without a roster", limits=())), [1]),
    ],
)
def test_only_the_first_relays_firm_is_asked_about_a_period(documents, allowed):
    listed = Listed(*documents)
    assert listed.allowed(listed.firms.require_first_firm) == allowed
