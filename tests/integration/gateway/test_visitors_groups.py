"""A group that a JWT has made shows in the metrics, and raises no alarm."""

import time
from pathlib import Path

import trio

from luxrelay.node.core.groups import registry
from luxrelay.node.health.groups import group_problems
from luxrelay.node.metrics.groups import group_metrics

from .conftest import TOPIC, TTL_MS, now_ms
from .end_users import Issuer
from .test_consumer_groups import one, refusal, relays  # noqa: F401

# ruff: noqa: F811  the fixtures are imported


def test_it_raises_no_alarm(relays, tmp_path, eventually):
    relay = relays(**(issuer := Issuer(tmp_path)).settings)
    relay.publish(b"news")
    one(relay.subscriber(token=issuer.token(), group="mine", ack="explicit")).reject()
    eventually(lambda: relay.status().blocked)
    assert list(group_problems(relay.stand.relay.groups, now_ms)) == []
    alerts = (Path(__file__).parents[3] / "deploy/prometheus/alerts.yml").read_text()
    assert not [x.name for x in samples(relay) if x.name in alerts]
    assert ("luxrelay_user_groups_blocked", 1) in [(x.name, x.value) for x in samples(relay)]


def samples(relay):
    families = group_metrics(relay.stand.relay.groups.statuses())
    return [sample for family in families for sample in family.samples]


def test_all_are_summed_in_series_that_no_user_can_multiply(relays, tmp_path):
    relay = relays(**(issuer := Issuer(tmp_path)).settings)
    series = [(x.name, x.labels) for x in samples(relay)]
    relay.publish(b"first", b"second")
    for user in ("alice", "bob", "carol"):
        relay.subscriber(token=issuer.token(user), group=user, ack="explicit")
    assert [(x.name, x.labels) for x in samples(relay)] == series

    relay.member()
    found = {x.name: x.value for x in samples(relay)}
    assert [found[f"luxrelay_user_groups{x}"] for x in ("", "_members", "_lag")] == [3, 3, 6]
    assert found["luxrelay_group_lag"] == 2


def test_it_takes_no_place_of_a_service(relays, tmp_path):
    relay = relays(groups_max=2, **(issuer := Issuer(tmp_path)).settings)
    relay.subscriber(token=issuer.token("alice"), group="a")
    refused = refusal(lambda: relay.subscriber(token=issuer.token("bob"), group="b"))
    assert refused.where == "gateway.groups_max"
    relay.subscriber(token=relay.stand.token("read", topics=[TOPIC]), group="restricted")
    relay.member()


def test_it_goes_when_it_has_had_no_member_for_the_horizon(
    relays, tmp_path, eventually, monkeypatch
):
    monkeypatch.setattr(registry, "ABANDONED_CHECK_S", 0.01)
    relay = relays(**(issuer := Issuer(tmp_path)).settings)
    relay.member().close()
    relay.subscriber(token=issuer.token(), group="mine").close()
    eventually(lambda: not any(x.members for x in relay.stand.relay.groups.statuses()))
    offer = relay.stand.relay.groups.offer((TOPIC, "mine"))
    relay.stand.stop()
    later_ns = time.time_ns() + 2 * TTL_MS * 1_000_000
    monkeypatch.setattr(time, "time_ns", lambda: later_ns)
    relay.start()
    groups = relay.stand.relay.groups
    eventually(lambda: list(groups.runners) == [(TOPIC, "billing")])
    assert len(list(relay.folder.glob("groups/*.sqlite"))) == 1
    assert trio.from_thread.run(groups.merge, offer, trio_token=relay.stand._token) is None
