"""In which topics a relay lets senders pack unasked."""

import json
import urllib.request

import pytest
from packed import signed_pack

from luxrelay import connect
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.policy import Identity, IdentityType, NamespacePolicy
from luxrelay.client import LaneSigner
from luxrelay.node.core.access.tokens import TokenFile

pytestmark = pytest.mark.slow

ROOM = "/chat/1/room"
TABLES = """
[[namespace]]
content_topic = "/own/on"
packs = true
[[namespace]]
content_topic = "/own/off"
compress = false
packs = false
[[namespace]]
content_topic = "/own/thinned"
thin_ratio = 10
[[namespace]]
content_topic = "/logs/listed"
[[namespace]]
pattern = "/logs/**"
packs = true
[[namespace]]
pattern = "/logs/raw/**"
compress = false
packs = false
"""
TOPICS = [ROOM, "/own/on", "/own/off", "/own/thinned", "/logs/listed", "/logs/a", "/logs/raw/a"]
EXPLICIT = ["/own/on", "/logs/listed", "/logs/a"]
RATES = {"/rate/messages": {"messages_per_second": 10}, "/rate/bytes": {"bytes_per_second": 10**6}}


def policy(topic, **rate):
    key = SigningKey.generate()
    rules = NamespacePolicy(owner=Identity(IdentityType.RAW_KEY, key.public_field), **rate)
    document = SignedPolicy(
        network="test", namespace_id=topic_namespace(topic), policy=rules, activation_ms=1
    )
    return document.signed_by(key).encode().hex()


def started(node, /, **sections):
    node.sections["gateway"] = {"listen": "127.0.0.1:0"}
    for name, values in sections.items():
        node.sections[name] = node.sections.get(name, {}) | values
    return node.start()


def announces(runtime, topic=ROOM, member="packs"):
    url = f"http://{runtime.gateway}/v1/namespaces/{topic_namespace(topic).hex()}/policy"
    request = urllib.request.Request(url, headers={"Luxrelay-Topic": topic})
    with urllib.request.urlopen(request, timeout=30) as answer:  # noqa: S310
        return json.load(answer)[member]


@pytest.mark.parametrize(
    ("sections", "expected"),
    [
        ({}, EXPLICIT),
        ({"node": {"packs": True}}, [ROOM, *EXPLICIT]),
        ({"node": {"packs": True}, "gossip": {"open": True}}, EXPLICIT),
        ({"node": {"packs": True}, "fees": {"prepaid_issuers": "ISSUER"}}, EXPLICIT),
        ({"node": {"packs": True}, "limits": {"sender_messages_per_s": 10}}, EXPLICIT),
    ],
    ids=["off", "on", "open network", "fees", "rate"],
)
def test_a_topics_own_word_comes_before_the_relays(new_node, sections, expected):
    if "fees" in sections:
        issuers = [SigningKey.generate().public_field.hex()]
        sections = sections | {"fees": {"prepaid_issuers": issuers}}
    node = new_node("one")
    node.tables = TABLES
    node.topics += RATES
    node.policies = {topic: policy(topic, **rate) for topic, rate in RATES.items()}
    runtime = started(node, **sections)
    assert [each for each in TOPICS if announces(runtime, each)] == expected
    assert [announces(runtime, each) for each in RATES] == [False, ROOM in expected]
    is_on = sections.get("node", {}).get("packs", False) and not sections.keys() & {
        "gossip",
        "fees",
    }
    for topic in ROOM, *RATES:
        assert announces(runtime, topic, "packsWithinBurst") == is_on
    assert announces(runtime, "/own/off", "packObstacle") == "the topic has packs = false"


@pytest.mark.parametrize(
    ("sections", "version"),
    [
        ({"node": {"pack_format": 1}}, 1),
        ({"node": {"pack_format": 2}}, 2),
        ({"node": {"pack_format": 2}, "gossip": {"open": True}}, 1),
    ],
    ids=["not switched", "switched", "open network"],
)
def test_only_a_switched_relay_offers_and_takes_the_new_format(new_node, sections, version):
    node = new_node("one")
    node.tables = TABLES
    runtime = started(node, **sections)
    topics = ROOM, "/own/off", "/logs/a", "/logs/raw/a"
    assert {announces(runtime, each, "packFormat") for each in topics} == {version}
    compressed = [each for each in topics if announces(runtime, each, "compress")]
    assert compressed == [ROOM, "/logs/a"] * (version == 2)
    signer = LaneSigner(SigningKey.generate(), topic_namespace(ROOM))
    token = TokenFile(node.folder / "data", 2).new("test", ("read", "publish"), 1)[0]
    with connect(runtime.gateway, token).client() as client:
        (receipt,) = client.publish([signed_pack(signer, b"a", b"b", version=2)])
    assert receipt.stored == (version == 2)
    assert receipt.stored or "node.pack_format" in receipt.reason
