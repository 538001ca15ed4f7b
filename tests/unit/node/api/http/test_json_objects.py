"""One declaration gives an object's decoder, its errors and its schema."""

from dataclasses import replace

import pytest

from luxrelay.errors import GatewayError
from luxrelay.node.api.http.group_frames import JoinMessage
from luxrelay.node.api.http.json_objects import JsonObject, json_field, undecoded
from luxrelay.node.api.http.json_types import HEX, TOPIC, array, enum, integer, mapping
from luxrelay.node.api.http.request_bodies import NewFollowed, NewToken
from luxrelay.node.api.http.subscribe_request import decode_subscribe
from luxrelay.node.core.config import GatewayConfig

LANE = "ab" * 20


class Job(JsonObject):
    topic: str = json_field(TOPIC)
    ack_wait_ms: int = json_field(integer(1, 9).or_null(0), 5)
    latest: bool = json_field(enum("old", "new").then(lambda x: x == "new"), False, name="start")
    ids: tuple = json_field(array(HEX, 2, indexed=True), ())
    delays: dict = json_field(mapping(HEX, integer(0, 9), 1, "ids"), {})


def refusal(decode, *values):
    with pytest.raises(GatewayError) as caught:
        decode(*values)
    assert caught.value.code == "gateway.request"
    return caught.value.where, caught.value.what


def test_members_become_fields():
    given = {"topic": "/a", "ackWaitMs": None, "start": "new", "ids": ["0x0A"], "delays": {"": 9}}
    assert Job.decode(given) == Job(
        topic="/a", ack_wait_ms=0, latest=True, ids=(b"\n",), delays={b"": 9}
    )
    first, second = (Job.decode({"topic": "/a"}) for _ in range(2))
    assert (first.ack_wait_ms, first.delays) == (5, {})
    assert first.delays is not second.delays


@pytest.mark.parametrize(
    ("members", "where", "what"),
    [
        ({"z": 1, "latest": True}, "job.latest", "an unknown member"),
        ({"\x1b[0m": 1}, "job.·[0m", "an unknown member"),
        ({"topic": None}, "job.topic", "expected a topic"),
        *(({"ackWaitMs": x}, "job.ackWaitMs", "expected a whole") for x in (0, 10, True, 1.0, "1")),
        ({"start": []}, "job.start", "expected old or new"),
        ({"ids": ["00", 0]}, "job.ids[1]", "expected hex digits"),
        ({"ids": [0, 0, 0]}, "job.ids", "expected a list of 2 at most"),
        ({"delays": {"x": 1, "y": 1}}, "job.delays", "expected an object of 1 ids at most"),
    ],
)
def test_an_error_names_the_member(members, where, what):
    found = refusal(Job.decode, {"topic": "/a"} | members, "job")
    assert (found[0], found[1][: len(what)]) == (where, what)


def test_an_object_and_its_required_members_are_needed():
    assert refusal(Job.decode, [], "job") == ("job", "expected an object")
    assert refusal(Job.decode, {}, "job") == ("job.topic", "a member is missing")


def test_the_schema_follows_from_the_declaration():
    schema = Job.schema()
    assert (schema["required"], schema["additionalProperties"]) == (["topic"], False)
    assert list(schema["properties"]) == ["topic", "ackWaitMs", "start", "ids", "delays"]
    assert schema["properties"]["ackWaitMs"] == {
        "anyOf": [{"type": "null"}, {"type": "integer", "minimum": 1, "maximum": 9}]
    }


def test_members_may_be_left_to_a_later_step():
    class Some(JsonObject):
        job: dict = undecoded(Job)

    class Others(JsonObject):
        id: int = json_field(integer(0, 9))
        rest: dict = undecoded()

    assert Some.decode({"ackWaitMs": "x"}).job == {"ackWaitMs": "x"}
    assert refusal(Some.decode, {"x": 1}, "some") == ("some.x", "an unknown member")
    assert Others.decode({"id": 1, "x": 2}).rest == {"x": 2}
    assert refusal(Others.decode, {"x": 2}, "others") == ("others.id", "a member is missing")


def test_an_unknown_member_is_named_before_other_faults():
    """Released clients omit the member that is named, and ask again."""
    newer = {"after": -1, "novel": 1, "recent": 1}
    assert refusal(decode_subscribe, newer, GatewayConfig())[0] == "subscribe.novel"
    assert refusal(JoinMessage.decode, {"novel": 1}, "join") == ("join.novel", "an unknown member")
    assert refusal(JoinMessage.decode, {"topic": "/a"}, "join")[0] == "join.group"


def test_a_setting_limits_a_list_before_its_items_are_read():
    config = replace(GatewayConfig(), subscription_namespaces_max=1)
    assert decode_subscribe({"namespaces": [LANE]}, config).namespaces == (bytes.fromhex(LANE),)
    assert refusal(decode_subscribe, {"namespaces": [0, 0]}, config)[1] == "more than 1 namespaces"


def test_a_body_says_which_members_it_has():
    assert refusal(NewToken.parse, b"[]") == ("body", "expected an object with name and scopes")
    assert refusal(NewToken.parse, b'{"name":"a"}') == ("body", "the member 'scopes' is missing")
    with pytest.raises(GatewayError, match="the members are namespaceId, contentTopic, documents"):
        NewFollowed.parse(b'{"topic":"/a"}')


def test_null_topics_are_not_taken_for_an_unlimited_token():
    assert NewToken.parse(b'{"name":"a","scopes":[]}').limit == {}
    assert NewToken.parse(b'{"name":"a","scopes":[],"topics":null}').limit == {"topics": None}
