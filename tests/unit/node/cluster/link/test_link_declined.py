"""The warnings of what partners have sent in vain."""

from types import SimpleNamespace

from luxrelay.bus import topic_namespace
from luxrelay.node.cluster.link.declined import (
    FINAL_REPORTED_S,
    MEMBER_TOPICS_MAX,
    REPORTED_S,
    Declined,
    LinkRefusal,
    RefusalCause,
)


def texts(declined):
    problems = list(declined.problems())
    assert not any(each.failing for each in problems)
    return [each.text for each in problems]


def test_a_lacking_policy_is_reported_until_the_operator_gives_it():
    policies = SimpleNamespace(chains={})
    declined = Declined(policies)
    declined.policy("carrier", "/freight/\x1b[2J")
    declined.message(
        "carrier",
        "/freight/\x1b[2J",
        LinkRefusal(b"", 0, RefusalCause.POLICY, True, "unknown policy"),
    )
    for number in range(10 * MEMBER_TOPICS_MAX):
        declined.policy("liar", f"/freight/{number}")

    first, second = texts(declined)
    assert "carrier has a signed policy for /freight/" in first
    assert "\x1b" not in first
    assert f"and {MEMBER_TOPICS_MAX - 1} more" in second

    declined.forget("liar")
    policies.chains = {topic_namespace("/freight/\x1b[2J"): object()}
    assert "signed policy" not in "".join(texts(declined))


def test_a_refusal_is_reported_while_it_is_repeated():
    now = [0.0]
    declined = Declined(SimpleNamespace(chains={}), lambda: now[0])
    declined.message(
        "carrier", "/freight/own", LinkRefusal(b"", 0, RefusalCause.POLICY, True, "not a writer")
    )

    (text,) = texts(declined)
    assert "carrier has messages of /freight/own that this relay does not admit: not a" in text
    now[0] = REPORTED_S
    assert not texts(declined)


def test_a_refusal_that_is_not_repeated_outlasts_later_ones():
    now = [0.0]
    declined = Declined(SimpleNamespace(chains={}), lambda: now[0])
    declined.message("carrier", "/freight/lost", LinkRefusal(b"", 0, RefusalCause.FULL))
    declined.message(
        "carrier", "/freight/queue", LinkRefusal(b"", 0, RefusalCause.FULL, again=True)
    )

    now[0] = REPORTED_S
    assert declined.causes("carrier") == {RefusalCause.FULL: "/freight/lost"}
    assert not declined.causes("shipper")
    now[0] = FINAL_REPORTED_S
    assert not texts(declined)
