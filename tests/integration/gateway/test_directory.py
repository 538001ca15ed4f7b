"""A relay learns the names of topics from publishers, keeps them, and lists them."""

import shutil
from dataclasses import replace
from urllib.parse import quote

import pytest

from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.errors import SyncRemoteError
from luxrelay.node.api.grpc.server import RelaySyncServer
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.core.topics.listing import SEARCHED_MAX
from luxrelay.node.store import RelayStore
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.rpc.config import SyncServerConfig

from .conftest import GENEROUS, TOPIC, TTL_MS, RunningGateway, now_ms

A, B, OTHER = "/fleet/1/a", "/fleet/1/b", "/shop/1/\x1b[2J<b>"


@pytest.fixture
def relay(tmp_path):
    config = replace(GENEROUS, grpc_listen="127.0.0.1:0")
    stand = RunningGateway(tmp_path / "relay", config, unnamed=[A, B, OTHER])
    yield stand
    stand.stop()


def post(relay, topic, named=None, *, forged=False):
    message = LaneSigner(SigningKey.generate(), topic_namespace(topic)).sign(b"on", now_ms())
    return relay.fetch(
        "/v1/messages",
        method="POST",
        body=(replace(message, blob=b"no") if forged else message).encode(),
        Content_Type="application/vnd.luxrelay.messages",
        Authorization=f"Bearer {relay.token('publish')}",
        Luxrelay_Topic=quote(topic if named is None else named),
    ).status


def listed(relay, query="", **headers):
    return [
        each["topic"] for each in relay.fetch(f"/v1/directory{query}", **headers).json["topics"]
    ]


def test_published_names_are_listed_with_counts_and_the_others_are_counted(relay):
    assert [post(relay, A), post(relay, A), post(relay, OTHER), post(relay, B, "")] == [200] * 4
    answer = relay.fetch("/v1/directory?pattern=/fleet/**").json
    (topic,) = answer["topics"]
    assert (topic["topic"], topic["messages"], topic["lanes"]) == (A, 2, 2)
    assert 0 <= now_ms() - topic["lastTimestamp"] < TTL_MS
    assert answer["unnamed"] == 1
    assert listed(relay) == [TOPIC, A, OTHER]
    assert listed(relay, f"?namespace={topic_namespace(A).hex()}") == [A]
    assert relay.fetch("/v1/directory?pattern=/fleet/a*").status == 400


def test_a_name_needs_a_stored_message_of_its_own_topic(relay):
    assert post(relay, A, B) == 200
    assert post(relay, B, forged=True) == 422
    assert listed(relay) == [TOPIC]


@pytest.mark.parametrize(("path", "member"), [("", "topics"), ("/heads", "heads")])
def test_pages_add_up_to_the_whole_list(relay, path, member):
    for topic in (A, A, A, B, OTHER):
        post(relay, topic)
    found, cursor = [], ""
    while not found or cursor:
        page = relay.fetch(f"/v1/directory{path}?limit=2&cursor={cursor}").json
        found, cursor = found + page[member], page["nextCursor"]
    whole = relay.fetch(f"/v1/directory{path}").json[member]
    assert [each["namespaceId"] for each in found] == [each["namespaceId"] for each in whole]
    assert len(found) >= 4


def test_a_limited_token_sees_only_its_topics(relay):
    for topic in (A, B, OTHER):
        post(relay, topic)
    post(relay, TOPIC)
    user = {"Authorization": f"Bearer {relay.token('read', topic_prefixes=['/fleet/1/a'])}"}
    assert listed(relay, **user) == [A]
    assert listed(relay, f"?namespace={topic_namespace(B).hex()}", **user) == []
    heads = relay.fetch("/v1/directory/heads", **user).json["heads"]
    assert {each["parentId"] for each in heads} == {"0x" + topic_namespace(A).hex()}
    assert relay.fetch("/v1/directory?pattern=/shop/**", **user).status == 403


def test_changes_list_the_lanes_since_a_cursor_and_no_idle_one(relay, monkeypatch):
    def changes(query, cursor, **headers):
        said = relay.fetch(f"/v1/changes?{query}&cursor={cursor}", **headers).json
        topics = [
            relay.store.head(bytes.fromhex(x["namespaceId"][2:])).parent for x in said["lanes"]
        ]
        return [*map(relay.relay.parts.names.name_of, topics)], said["complete"], said["nextCursor"]

    post(relay, A)
    *found, cursor = changes("pattern=/fleet/**", "")
    assert found == [[A], False]
    assert changes("pattern=/fleet/**", cursor)[:2] == ([], True)
    for topic in (A, OTHER, B):
        post(relay, topic)
    ids = "namespaces=" + ",".join(topic_namespace(each).hex() for each in (A, B))
    user = {"Authorization": f"Bearer {relay.token('read', topic_prefixes=['/fleet/1/a'])}"}
    for query in ("pattern=/fleet/**", ids):
        assert changes(query, cursor)[:2] == ([B, A], True)
        assert changes(query, cursor, **user)[:2] == ([A], True)
        assert changes(f"{query}&limit=1", cursor)[:2] == ([B], False)
        assert changes(query, "00" * 32)[:2] == ([B, A, A], False)
    monkeypatch.setattr("luxrelay.node.core.topics.changes.SCANNED_MAX", 2)
    assert changes(ids, cursor)[:2] == ([B], False)
    assert relay.fetch("/v1/changes?namespaces=" + ",".join(["00" * 20] * 65)).status == 400


def test_a_name_costs_no_sync_and_is_on_disk_with_its_message(relay, tmp_path):
    post(relay, TOPIC)
    before = relay.store.stats().syncs
    post(relay, A)
    assert relay.store.stats().syncs == before + 1
    shutil.copytree(relay.folder / "store", tmp_path / "killed")
    with RelayStore.open(tmp_path / "killed", relay.store.config, now_ms=now_ms()) as store:
        assert TopicDirectory(store).name_of(topic_namespace(A)) == A


def test_a_name_is_listed_until_its_last_message_goes_and_kept_as_long_as_a_head(relay):
    post(relay, A)
    names = relay.relay.parts.names
    names.sweep()
    names.sweep()
    assert listed(relay) == [TOPIC, A]
    relay.store.expire(now_ms() + 2 * TTL_MS)
    names.sweep()
    names.sweep()
    assert listed(relay) == [TOPIC]
    names.learn([B])
    assert set(relay.store.topic_rows.read().values()) == {TOPIC, A, B}
    names.sweep()
    names.sweep()
    assert set(relay.store.topic_rows.read().values()) == {TOPIC, A}


def test_relay_sync_lists_names_from_a_cursor(relay):
    post(relay, B)
    with RelaySyncClient(relay.grpc) as client:
        first = client.list_topics(["/fleet/*/*"], counts=True)
        assert [(each.name, each.messages) for each in first.topics] == [(B, 1)]
        post(relay, OTHER)
        post(relay, A)
        later = client.list_topics(["/fleet/*/*"], first.next_cursor)
        assert ([each.name for each in later.topics], later.has_more) == ([A], False)
        assert not client.list_topics([], later.next_cursor).topics
        assert len(client.list_topics([], b"of another relay").topics) == 4
        assert client.list_topics([], limit=3).has_more
        assert client.list_topics(namespace_ids=[topic_namespace(A), bytes(20)]).topics[0].name == A


def test_a_server_without_a_directory_answers_unimplemented(relay):
    server = RelaySyncServer(relay.store, SyncServerConfig(port=0), clock_ms=now_ms)
    try:
        with (
            RelaySyncClient(f"127.0.0.1:{server.start()}") as client,
            pytest.raises(SyncRemoteError) as raised,
        ):
            client.list_topics()
    finally:
        server.stop()
    assert raised.value.unimplemented


def test_a_search_among_20_000_names_looks_at_a_bounded_number_in_each_request(relay, monkeypatch):
    names, read = relay.relay.parts.names, []
    names.learn(f"/orders/1/Order-{number:05}" for number in range(20_000))
    matching = names.matching
    monkeypatch.setattr(names, "matching", lambda *x: read.extend(y := matching(*x)) or y)
    found, cursor, costs = [], "", []
    while not costs or cursor:
        read.clear()
        page = relay.fetch(f"/v1/directory?contains=ORDER-1999&limit=7&cursor={cursor}").json
        found, cursor = found + [each["topic"] for each in page["topics"]], page["nextCursor"]
        costs.append(len(read))
    assert found == [f"/orders/1/Order-1999{number}" for number in range(10)]
    assert (max(costs), len(costs)) == (SEARCHED_MAX, 6)


def test_a_search_finds_only_the_topics_of_its_token(relay):
    for topic in (A, B):
        post(relay, topic)
    token = relay.token("read", topics=[B])
    assert listed(relay, "?contains=fleet") == [A, B]
    assert listed(relay, "?contains=fleet", Authorization=f"Bearer {token}") == [B]
