"""The frames in which relays pass members on."""

import json
from dataclasses import replace

import pytest

from luxrelay.bus.answers import Gap
from luxrelay.bus.model.groups import JoinRequest, MemberReport
from luxrelay.errors import FrameError
from luxrelay.node.core.access.auth import Caller, Scope
from luxrelay.node.core.access.topic_limit import TopicLimit
from luxrelay.node.core.groups.coordination import frames
from luxrelay.node.core.groups.coordination.election import Candidacy, GroupRoute
from luxrelay.node.core.groups.jobs.dispatch import Output

CALLER = Caller(
    key=b"jwt-alice",
    scopes=frozenset({Scope.READ}),
    name="alice",
    topics=TopicLimit.of(["/jobs"], ["/users/alice/"]),
    token_digest=b"\xff",
    senders=frozenset(),
)
REQUEST = JoinRequest(topic="/jobs", group="workers", holding=[bytes(32)], max_attempts=0)
ROUTE = b'["routes",{"routes":[[["/jobs","workers"],{"claim":{"relay":"YQ==","since_ms":7,"fit":true,"serving":true,"support":2},"path":["YQ=="],"agreed":false}]]}]'  # noqa: E501


def joining(**changes):
    return frames.encode(frames.JoinFrame(1, CALLER, replace(REQUEST, **changes), 1))


@pytest.mark.parametrize(
    "frame",
    [
        frames.JoinFrame(1, CALLER, REQUEST, 1),
        frames.ReportFrame(1, MemberReport(ack=[], nak={b"a": 5}, progress=[], reject=[]), 0, True),
        frames.OutputFrame(1, Output(revoked=True, gaps=[Gap(bytes(20), 1, 2, "evicted")]), None),
    ],
)
def test_a_frame_arrives_as_it_was_sent(frame):
    assert frames.decode(frames.encode(frame)) == frame


def test_the_names_on_the_wire_stay():
    route = GroupRoute(Candidacy(b"a", 7, serving=True, support=2), (b"a",))
    assert frames.encode(frames.RoutesFrame([(("/jobs", "workers"), route)])) == ROUTE


def test_only_a_member_that_uses_leases_has_their_fields_on_the_wire():
    plain = frames.ReportFrame(1, MemberReport(window=5), None, False)
    assert (
        json.loads(frames.encode(plain))[1]["report"]
        .keys()
        .isdisjoint({"chained", "release_records"})
    )
    report = MemberReport(ack=[], progress=[], reject=[], chained=0, release_records={b"a": 6})
    assert frames.decode(frames.encode(sent := plain._replace(report=report))) == sent


def test_a_limit_on_a_token_is_never_dropped():
    name, value = json.loads(joining())
    value["caller"]["topics"]["of_a_later_release"] = ["/jobs"]
    with pytest.raises(FrameError):
        frames.decode(json.dumps([name, value]).encode())


@pytest.mark.parametrize(
    "data",
    [
        b"\xff",
        b"[" * 100_000,
        b'["other",{}]',
        b'[["join"],{}]',
        b'["leave",{}]',
        b'["leave",{"number":"1"}]',
        ROUTE.replace(b"YQ==", b"Y"),
        joining(group="../other"),
        joining(topic="\ud800"),
        joining(ack_wait_ms=0),
        frames.encode(frames.ReportFrame(1, MemberReport(window=10**6), None, False)),
        frames.encode(frames.ReportFrame(1, MemberReport(ack_records={b"a": -1}), None, False)),
    ],
    ids=range(12),
)
def test_a_malformed_frame_is_refused(data):
    with pytest.raises(FrameError):
        frames.decode(data)
