"""What partners tell each other of their settings, and what they make of it."""

import json

import pytest

from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import FrameError
from luxrelay.node.cluster.link.declined import ADVICE, RefusalCause
from luxrelay.node.cluster.link.pack_consent import PackConsent
from luxrelay.node.cluster.link.selection import Selection
from luxrelay.node.cluster.link.terms import SAMPLES_MAX, OwnTerms, StatedTerms

SHARED = ("/freight/**",)
WANTS_ALL = Selection(patterns=("/**",), within=lambda name: name.startswith("/freight/"))


def firm(ttls=(), **settings):
    """Return a configuration whose first matching pattern gives the time to live."""

    def of_topic(name):
        return {"ttl_ms": next((ttls[x] for x in ttls if TopicPattern.parse(x).matches(name)), 10)}

    return OwnTerms(settings, of_topic, list(ttls), [], lambda _: True)


def differences(*firms):
    """Return what each of two firms reports once neither has more to say."""
    said, before = [StatedTerms(), StatedTerms()], None
    for _ in range(3):
        told = (x.told(SHARED, WANTS_ALL, y, {}) for x, y in zip(firms, said[::-1], strict=True))
        before, said = said, [StatedTerms.decode(each.encode()) for each in told]
    assert said == before
    return said[0].differences(said[1]), said[1].differences(said[0])


def test_both_firms_see_a_rule_that_only_one_has():
    assert differences(firm({"/*/north/**": 5}), firm()) == (
        ["ttl_ms for /freight/north/** is 10 there and 5 here"],
        ["ttl_ms for /freight/north/** is 5 there and 10 here"],
    )


def test_other_rules_with_the_same_effect_are_no_difference():
    one, other = firm({"/**": 7}), firm({"/payroll/**": 1, "/freight/**": 7, "/freight/1/*": 7})
    assert differences(one, other) == ([], [])


@pytest.mark.parametrize(("jobs_ms", "differs"), [(70, False), (5, True)])
def test_a_queue_may_keep_its_jobs_for_longer(jobs_ms, differs):
    queue = OwnTerms({}, lambda _: {"ttl_ms": jobs_ms, "queue": True}, [], [], lambda _: True)
    assert list(map(bool, differences(queue, firm()))) == [differs] * 2


def test_a_partner_learns_nothing_of_topics_that_it_may_not_read():
    own, asked = firm({"/payroll/**": 1}, signing="bound"), StatedTerms(topics={"/payroll/1": {}})
    refused = {RefusalCause.FULL: "/payroll/1"}
    assert b"payroll" not in own.told(SHARED, WANTS_ALL, asked, refused).encode()
    assert own.told(SHARED, Selection(patterns=("/customs/**",)), asked, refused) == StatedTerms()


def test_what_a_partner_says_is_bounded_and_stays_text():
    topics = {f"/freight/{number}": {"ttl_ms": []} for number in range(5 * SAMPLES_MAX)}
    said = {"settings": {"signing": "\x1b[2J" * 999}, "topics": topics, "refused": {"new": "/a"}}
    theirs = StatedTerms.decode(json.dumps(said).encode())
    ours = firm(signing="bound").told(SHARED, WANTS_ALL, theirs, {})
    (text,) = ours.differences(theirs)
    assert text.isprintable()
    assert len(text) < 200
    assert (len(ours.topics), theirs.refused) == (2 * SAMPLES_MAX, {RefusalCause.OTHER: "/a"})
    assert ADVICE.keys() == set(RefusalCause)


@pytest.mark.parametrize("frame", [b"\xff", b"[]", b'{"settings":{},"topics":[],"refused":{}}'])
def test_a_malformed_frame_is_an_error(frame):
    with pytest.raises(FrameError):
        StatedTerms.decode(frame)


def test_the_most_specific_sample_says_whether_a_partner_allows_packs():
    samples = {"/f/**": True, "/f/raw/**": False, "/f/raw/new": True, "/f/*/old": False, "/f*": 0}
    consent = PackConsent(StatedTerms.decode(StatedTerms(packs=samples).encode()).packs)
    names = "/f/orders", "/f/raw/scans", "/f/raw/new", "/f/eu/old", "/other"
    assert list(filter(consent.allows, names)) == ["/f/orders", "/f/raw/new"]
