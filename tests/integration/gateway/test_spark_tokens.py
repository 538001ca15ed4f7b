"""The Spark source reads at a gateway's gRPC port, with a token for each relay; without a JVM."""

import json
import pickle
import threading
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from mixed_traffic import Pack, busy_senders, signed
from planned_stream import PlannedStream

from luxrelay.base.limits.cost import CostConfig
from luxrelay.base.limits.metering import SharedMeter
from luxrelay.bus import topic_namespace
from luxrelay.errors import (
    ArchiveArgumentError,
    LuxRelayError,
    SyncRemoteError,
    SyncUnreachableError,
)
from luxrelay.spark import tokens
from luxrelay.spark.source import LuxRelaySource, outage
from luxrelay.spark.source.connection import connect
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.survey import Surveyor
from luxrelay.sync import RelaySyncClient

from .conftest import GENEROUS, TOPIC, RunningGateway, now_ms
from .end_users import Issuer
from .test_topic_limits import Topic

pytestmark = pytest.mark.slow
SHARED, PRIVATE = "/freight/1/orders", "/firm/1/wages"
CONFIG = replace(GENEROUS, anonymous="nobody", grpc_listen="127.0.0.1:0")
SMALL = [[7, Pack(3)], [0, 70_000]]


@pytest.fixture
def relay(tmp_path):
    started = []

    def start(config=CONFIG, meter=None):
        folder = tmp_path / str(len(started))
        folder.mkdir()
        started.append(RunningGateway(folder, config, meter, named=[SHARED, PRIVATE]))
        return started[-1]

    yield start
    for stand in started:
        stand.stop()


def store(stands, topic, shapes):
    """Store some traffic at relays; return its records."""
    sent = [x for lane in signed(topic_namespace(topic), shapes, now_ms() - 1_000) for x in lane]
    for stand in stands:
        stand.store.put_many([x.stored for x in sent], now_ms())
    return [(topic, record) for x in sent for record in x.records]


def token_file(stand, text=None, **limits):
    path = stand.folder / f"token{len(list(stand.folder.glob('token*')))}"
    path.write_text(f"{text or stand.token('read', **limits)}\n")
    return str(path)


def read(*, stream=False, **options):
    source = LuxRelaySource({"rows": "records"} | options)
    if stream:
        reader = source.streamReader(source.schema())
        start = reader.initialOffset()
        parts = reader.partitions(start, reader.latestOffset(start, None))
    else:
        reader = source.reader(source.schema())
        parts = reader.partitions()
    rows = (row for part in parts for found in reader.read(part) for row in found.to_pylist())
    return sorted((row["topic"], row["payload"]) for row in rows)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("selection", [{"subscribe": SHARED}, {"subscribePattern": "/*/1/*"}, {}])
@pytest.mark.parametrize("limit", [{"topics": [SHARED]}, {"topic_prefixes": ["/freight/"]}])
def test_a_limited_token_reads_its_topics_and_no_other(relay, limit, selection, stream):
    partner = relay(replace(CONFIG, heads_max=1))
    shared = store([partner], SHARED, SMALL)
    store([partner], PRIVATE, SMALL)

    options = {"relays": partner.grpc, "tokenFile": token_file(partner, **limit)}

    assert read(stream=stream, **options, **selection) == sorted(shared)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("mode", ["all", "any"])
@pytest.mark.parametrize("order", [1, -1])
def test_each_relay_is_read_with_its_own_token_for_what_that_allows(
    relay, caplog, order, mode, stream
):
    """Either relay has a sender that the other lacks."""
    own, partner = relay(), relay()
    expected = store([own, partner], SHARED, SMALL) + store([own], PRIVATE, SMALL)
    expected += store([partner], SHARED, [[], [], [5, 6]]) + store([own], SHARED, [[], [], [], [8]])
    store([partner], PRIVATE, [[], [], [9]])
    files = {own.grpc: token_file(own), partner.grpc: token_file(partner, topics=[SHARED])}
    relays = ",".join([own.grpc, partner.grpc][::order])

    found = read(
        stream=stream,
        relays=relays,
        tokenFile=json.dumps(files),
        subscribe=f"{PRIVATE},{SHARED}",
        readMode=mode,
    )

    assert found == sorted(expected)
    (said,) = caplog.messages
    assert f"the token for {partner.grpc} does not allow reading the topic {PRIVATE!r}" in said


def test_both_messages_of_a_contested_sequence_are_read_with_a_limited_token(relay):
    partner = relay()
    own, other = Topic(TOPIC).store(partner), Topic(PRIVATE).store(partner)
    file = token_file(partner, topic_prefixes=["/chat/"])

    found = [payload for _, payload in read(relays=partner.grpc, tokenFile=file)]

    assert {own.winner.blob, own.loser.blob} <= set(found)
    assert not any(other.text in payload for payload in found)


def test_a_stream_waits_for_a_topic_under_its_prefix_that_the_relay_does_not_know(relay):
    partner, topic = relay(), "/freight/1/later"
    options = {"relays": partner.grpc, "subscribe": topic, "rows": "messages"}
    file = token_file(partner, topic_prefixes=["/freight/"])
    stream = PlannedStream(options | {"tokenFile": file, "failOnUnknown": "false"})

    assert stream.run() == []
    assert stream.position.horizon_ms
    store([partner], topic, [[1]])  # as a client that does not name its topic
    assert stream.run() == [(1, "r")]


def test_the_names_of_a_limited_token_are_listed_page_by_page(relay):
    partner, names, cursor = relay(), [], b""
    token = partner.token("read", topics=[SHARED, TOPIC])
    with RelaySyncClient(partner.grpc, token=token) as client:
        for has_more in (True, False):
            page = client.list_topics(cursor=cursor, limit=1)
            assert page.has_more is has_more
            names, cursor = names + [x.name for x in page.topics], page.next_cursor

    assert names == [TOPIC, SHARED]


def test_a_stored_token_has_the_budget_of_the_operator_and_a_jwt_that_of_a_user(relay, tmp_path):
    issuer = Issuer(tmp_path)
    meter = SharedMeter(CostConfig(stranger_us_per_s=1, stranger_burst_us=30_000))
    partner = relay(replace(CONFIG, **issuer.settings), meter)
    expected = store([partner], SHARED, busy_senders())
    options = {"relays": partner.grpc, "subscribe": SHARED}

    found = read(**options, tokenFile=token_file(partner, topics=[SHARED]))

    assert (found, meter.stats().refused) == (sorted(expected), 0)
    with pytest.raises(LuxRelayError, match=r"sync\.stranger_ms_per_s"):
        read(**options, tokenFile=token_file(partner, issuer.token(topics=[SHARED])))


def test_one_relay_is_reached_with_tls_and_another_without(relay, certificate):
    secure = relay(replace(CONFIG, tls_certificate=certificate[0], tls_key=certificate[1]))
    plain = relay()
    expected = store([secure], SHARED, SMALL) + store([plain], SHARED, [[], [], [5]])
    named = secure.grpc.replace("127.0.0.1", "localhost")
    files = {named: token_file(secure), plain.grpc: token_file(plain)}
    options = {"relays": ",".join(files), "tokenFile": json.dumps(files)}

    assert read(**options, tlsCa=json.dumps({named: certificate[0]})) == sorted(expected)


@pytest.mark.parametrize(
    ("text", "says"),
    [("", "is empty"), ("two words", "more than a token"), ("wrong", "UNAUTHENTICATED")],
)
def test_a_bad_token_is_an_error_that_does_not_show_it(relay, tmp_path, monkeypatch, text, says):
    monkeypatch.setattr(tokens, "_REWRITE_S", 0)
    partner = relay()
    (tmp_path / "token").write_text(text)

    with pytest.raises(LuxRelayError, match=says) as raised:
        read(relays=partner.grpc, tokenFile=str(tmp_path / "token"))

    assert not text or text not in str(raised.value)


@pytest.mark.parametrize("form", ["{token}", '{{"a:1": "{token}"}}', "{{{token}"])
def test_a_token_in_place_of_its_file_is_not_repeated(relay, monkeypatch, form):
    monkeypatch.setattr(tokens, "_REWRITE_S", 0)
    partner = relay()
    token = partner.token("read")

    with pytest.raises(ArchiveArgumentError, match="tokenFile") as raised:
        read(relays=partner.grpc, tokenFile=form.format(token=token))

    assert token not in str(raised.value)


def test_an_open_connection_follows_its_token_file(relay, monkeypatch, caplog):
    monkeypatch.setattr(tokens, "_REWRITE_S", 0)
    partner = relay()
    file = Path(token_file(partner, old := partner.token("read")))
    options = SourceOptions.parse({"relays": partner.grpc, "tokenFile": str(file)})
    with connect(partner.grpc, options) as client:
        file.write_text("")
        assert client.list_topics().topics
        partner.revoke(old)
        with pytest.raises(SyncUnreachableError, match="revoked"):
            client.list_topics()
        assert caplog.text.count("tokenFile is empty; its last token stays in use") == 1
        file.write_text(partner.token("read"))
        assert client.list_topics().topics


@pytest.mark.parametrize("state", ["expired", "empty", "half written", "missing"])
def test_a_task_waits_for_a_late_token(relay, tmp_path, state):
    issuer = Issuer(tmp_path)
    partner = relay(replace(CONFIG, **issuer.settings))
    expected = store([partner], SHARED, SMALL)
    file = Path(token_file(partner, valid := issuer.token(topics=[SHARED])))
    options = {
        "relays": partner.grpc,
        "subscribe": SHARED,
        "rows": "records",
        "tokenFile": str(file),
    }
    source = LuxRelaySource(options | {"outageTimeoutMs": "60000"})
    reader = source.reader(source.schema())
    parts = reader.partitions()

    tokens._shared.cache_clear()  # as in a new Python worker
    texts = {"expired": issuer.token(seconds=-60, topics=[SHARED]), "half written": valid[:90]}
    file.write_text(texts.get(state, ""))
    if state == "missing":
        file.unlink()
    threading.Timer(0.5, file.write_text, [valid]).start()

    assert sum(len(rows) for part in parts for rows in reader.read(part)) == len(expected)


def test_each_relay_gets_the_token_of_its_variable(relay, monkeypatch):
    own, partner = relay(), relay()
    expected = store([own], SHARED, SMALL) + store([partner], SHARED, [[], [], [5]])
    monkeypatch.setenv("OUR_TOKEN", ours := own.token("read"))
    monkeypatch.setenv("THEIR_TOKEN", partner.token("read"))
    names = {own.grpc: "OUR_TOKEN", partner.grpc: "THEIR_TOKEN"}

    assert read(relays=",".join(names), tokenVariable=json.dumps(names)) == sorted(expected)

    fixed = SourceOptions.parse({"relays": own.grpc, "tokenVariable": "THEIR_TOKEN"})
    with connect(own.grpc, fixed) as client, pytest.raises(SyncRemoteError, match="UNAUTHENT"):
        client.list_topics()
    monkeypatch.setenv("OURS", ours)
    with pytest.raises(ArchiveArgumentError, match="must contain TOKEN"):
        read(relays=own.grpc, tokenVariable="OURS")
    with pytest.raises(ArchiveArgumentError, match="tokenVariable") as raised:
        read(relays=own.grpc, tokenVariable=ours)
    assert ours not in str(raised.value)


def test_a_task_whose_token_does_not_allow_the_topic_fails(relay):
    """The planner has seen the messages, so an empty read would lose them."""
    partner = relay()
    store([partner], SHARED, SMALL)
    file, token = token_file(partner), partner.token("read", topics=[PRIVATE])
    source = LuxRelaySource({"relays": partner.grpc, "subscribe": SHARED, "tokenFile": file})
    reader = source.reader(source.schema())
    parts = reader.partitions()
    assert Path(file).read_bytes().strip() not in pickle.dumps((reader, parts))
    Path(file).write_text(token)

    with pytest.raises(LuxRelayError, match="PERMISSION_DENIED"):
        [*reader.read(parts[0])]


@pytest.mark.parametrize("stream", [False, True])
def test_a_refused_token_beside_another_relay_is_a_warning_with_the_cause(relay, caplog, stream):
    own, partner = relay(), relay()
    expected = store([own], SHARED, SMALL)
    files = {own.grpc: token_file(own), partner.grpc: token_file(partner, "wrong")}

    found = read(stream=stream, relays=",".join(files), tokenFile=json.dumps(files))

    assert found == sorted(expected)
    (said,) = (x.message for x in caplog.records if x.name == "luxrelay.archive")
    assert f"relay {partner.grpc} cannot be read" in said
    assert "UNAUTHENTICATED" in said


def test_a_refused_token_at_the_only_relay_does_not_blame_the_address(relay):
    partner = relay()

    with pytest.raises(LuxRelayError) as raised:
        read(relays=partner.grpc, tokenFile=token_file(partner, "wrong"))

    assert raised.value.what.startswith("the relay refused the call with UNAUTHENTICATED")
    assert "Check the address" not in str(raised.value)


def test_a_new_token_that_lacks_a_topic_shows_in_the_offsets_and_fails_the_stream(relay):
    own, partner = relay(), relay()
    store([own, partner], SHARED, [[1]])
    store([partner], PRIVATE, [[1]])
    files = {each.grpc: token_file(each) for each in (own, partner)}
    options = {"relays": ",".join(files), "tokenFile": json.dumps(files)}
    stream = PlannedStream(options | {"subscribe": f"{SHARED},{PRIVATE}"})
    stream.run()
    Path(files[partner.grpc]).write_text(partner.token("read", topics=[SHARED]))

    assert (stream.run(), stream.status.refused) == ([], {partner.grpc})
    stream.options["outageTimeoutMs"] = "0"
    with pytest.raises(LuxRelayError, match="wages': the token does not allow"):
        stream.run()


@pytest.mark.parametrize("stream", [False, True])
def test_a_read_that_starts_with_a_revoked_token_waits_for_the_next(relay, monkeypatch, stream):
    partner, other = relay(), relay()
    expected, file = store([partner], SHARED, [[1]]), Path(token_file(other))
    clock = SimpleNamespace(monotonic=lambda: 0, sleep=lambda _: file.write_text(renewed))
    renewed = partner.token("read")
    monkeypatch.setattr(outage, "time", clock)
    options = {"relays": partner.grpc, "tokenFile": str(file), "outageTimeoutMs": "1000"}

    assert read(stream=stream, **options) == expected


@pytest.mark.parametrize("count", [1, 2])
def test_a_pattern_does_not_hide_that_new_tokens_lack_a_topic(relay, count):
    def renew(stand, *topics):
        Path(files[stand.grpc]).write_text(stand.token("read", topics=topics))

    stands = [relay() for _ in range(count)]
    for topic in (SHARED, PRIVATE):
        store(stands, topic, [[1]])
    files = {each.grpc: token_file(each) for each in stands}
    options = {"relays": ",".join(files), "tokenFile": json.dumps(files)}
    stream = PlannedStream(options | {"subscribePattern": "/*/1/*"})
    reader = stream.reader()
    for stand in reversed(stands):
        stream.run(reader=reader)
        assert not stream.status.refused
        renew(stand, SHARED)
        stream.run(reader=reader)  # a cursor of the former token gives a partial list

    assert (stream.run(reader=reader), stream.status.refused) == ([], {stands[0].grpc})
    stream.options["outageTimeoutMs"] = "0"
    with pytest.raises(LuxRelayError, match=f"no longer allows the topic '{PRIVATE}'"):
        stream.run()
    assert not PlannedStream(
        stream.options | {"subscribePattern": "/freight/**"}, stream.offset
    ).run()
    renew(stands[0], SHARED, PRIVATE)
    assert (stream.run(reader=reader), stream.status.refused) == ([], set())


def test_some_topics_that_the_relay_has_forgotten_are_checked_with_each_token(relay, monkeypatch):
    monkeypatch.setattr("luxrelay.spark.source.relays.token_topics.QUIET_MAX", 1)
    stand = relay()
    options = {"relays": stand.grpc, "tokenFile": token_file(stand, topic_prefixes=["/freight/"])}
    stream = PlannedStream(options | {"subscribePattern": "/freight/**", "outageTimeoutMs": "0"})
    stream.run()
    stream.offset |= {f"token:{stand.grpc} /freight/1/old: {number}": 0 for number in (1, 2)}
    store([stand], SHARED, [[1]])
    reader = stream.reader()
    assert len(stream.run(reader=reader)) == 1
    assert stream.position.status.token_topics.keys() == {SHARED, "/freight/1/old: 2"}

    Path(options["tokenFile"]).write_text(stand.token("read", topics=[SHARED]))
    with pytest.raises(LuxRelayError, match="no longer allows the topic '/freight/1/old: 2'"):
        stream.run(reader=reader)


@pytest.mark.parametrize("selection", [{"subscribe": SHARED}, {"subscribePattern": "/*/1/*"}, {}])
def test_a_limited_token_polls_without_learning_of_other_topics(relay, selection):
    partner = relay()
    store([partner], SHARED, SMALL)
    path = token_file(partner, topic_prefixes=["/freight/"])
    options = SourceOptions.parse({"relays": partner.grpc, "tokenFile": path} | selection)
    surveyor, cursors = Surveyor(options), set()
    first = surveyor.survey()
    for shapes in ([], [], SMALL):
        store([partner], PRIVATE, shapes)
        assert surveyor.survey() is first
        cursors.add(surveyor._listings[partner.grpc]._mirror._cursor)
    assert (len(cursors), len({*map(len, cursors)})) == (3, 1)

    store([partner], SHARED, [[], [], [5]])
    assert len(surveyor.survey().reach) == len(first.reach) + 1

    Path(path).write_text(partner.token("read", topics=[PRIVATE]))
    if "subscribe" in selection:
        with pytest.raises(SyncUnreachableError, match="PERMISSION_DENIED"):
            surveyor.survey()
    else:
        assert {*surveyor.survey().parents.values()} == {topic_namespace(PRIVATE).hex()}
