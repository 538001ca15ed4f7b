"""The sink's writers against a real relay; the test plays Spark's part, without a JVM."""

import pickle
import random
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from itertools import count

import pyarrow as pa
import pytest
from ports import held_port
from pyspark import TaskContext, cloudpickle
from pyspark.sql.datasource import WriterCommitMessage
from pyspark.sql.types import (
    BinaryType,
    BooleanType,
    LongType,
    MapType,
    StringType,
    StructField,
    StructType,
)
from sink_relay import SinkRelay

from luxrelay.archive import task_key
from luxrelay.bus import SignatureScheme, SigningKey
from luxrelay.bus.records.envelope import MARKER, MessageEnvelope, wrap
from luxrelay.bus.records.pack import PACK_BYTES_MAX, format_of, rows_of
from luxrelay.bus.records.record import records_of
from luxrelay.client.connection import Contexts, RelayContext
from luxrelay.errors import (
    ArchiveArgumentError,
    ClientUnreachableError,
    LuxRelayError,
    PublishError,
    ReplicationError,
)
from luxrelay.keyfile import create_key_file
from luxrelay.spark.jvm_errors import recover
from luxrelay.spark.sink import columns as sink_columns
from luxrelay.spark.sink import publishing
from luxrelay.spark.source import LuxRelaySource

pytestmark = pytest.mark.slow
QUERY = {"sql.streaming.queryId": "5d1c"}
_attempts = count()
_running = threading.local()


def schema(**types):
    return StructType([StructField(name, kind()) for name, kind in types.items()])


PAYLOAD = schema(payload=BinaryType)


def as_batch(row):
    """Return a tuple as a batch of one row, and a batch as it is."""
    if isinstance(row, pa.RecordBatch):
        return row
    return pa.record_batch({str(place): [cell] for place, cell in enumerate(row)})


@dataclass
class Task:
    partition: int = 0
    attempt: int = 0
    properties: dict = field(default_factory=dict)

    def run(self, writer, rows):
        """Write as an executor does: with a copy of the writer."""
        unique = next(_attempts)
        _running.task = type(
            "Context",
            (),
            {
                "partitionId": lambda _: self.partition,
                "attemptNumber": lambda _: self.attempt,
                "taskAttemptId": lambda _: unique,
                "getLocalProperty": lambda _, key: self.properties.get(key),
            },
        )()
        done = pickle.loads(cloudpickle.dumps(writer)).write(map(as_batch, rows))  # noqa: S301  our bytes
        assert isinstance(done, WriterCommitMessage)
        return pickle.loads(pickle.dumps(done))  # noqa: S301  our bytes


@pytest.fixture(autouse=True)
def _task_context(monkeypatch):
    monkeypatch.setattr(TaskContext, "get", lambda: _running.task)


@pytest.fixture(scope="module")
def relay(module_node):
    return SinkRelay(module_node)


@pytest.fixture
def topic(request):
    return f"/sink/1/{request.node.name}"


def batch(relay, columns=PAYLOAD, /, **options):
    return LuxRelaySource(relay.options | options).writer(columns, False)


def stream(relay, /, **options):
    given = relay.options | {"checkpointLocation": "here", "queryName": "q"} | options
    return LuxRelaySource(given).streamWriter(PAYLOAD, False)


def rows(prefix, number):
    return [(b"%s %04d" % (prefix, n),) for n in range(number)]


def flat(*parts):
    return [payload for part in parts for (payload,) in part]


def side_by_side(*runs):
    with ThreadPoolExecutor(len(runs)) as pool:
        for done in [pool.submit(task.run, writer, part) for task, writer, part in runs]:
            done.result()


def test_tasks_that_may_run_together_have_lanes_of_their_own(relay, topic):
    """Partitions, a speculative copy, another query, and batch writes with the same options."""
    once = batch(relay, topic=topic)
    tasks = [
        (Task(0, 0, QUERY), stream(relay, topic=topic)),
        (Task(1, 0, QUERY), stream(relay, topic=topic)),
        (Task(1, 1, QUERY), stream(relay, topic=topic)),
        (Task(0, 0, {"sql.streaming.queryId": "other"}), stream(relay, topic=topic)),
        (Task(), once),
        (Task(), once),  # a stage that Spark has started again
        (Task(), batch(relay, topic=topic)),
    ]
    parts = [rows(b"task %d" % n, 40) for n in range(len(tasks))]

    side_by_side(*((*each, part) for each, part in zip(tasks, parts, strict=True)))

    lanes = relay.lanes(topic)
    assert sorted(lanes.values()) == [flat(part) for part in parts]
    assert relay.key.public_field not in lanes


def test_rows_are_packed_on_request(relay, topic):
    Task().run(batch(relay, topic=topic, pack="true"), given := rows(b"a", 500))
    (blobs,) = relay.lanes(topic).values()
    assert [payload for blob in blobs for payload, _ in rows_of(blob)] == flat(given)


def mixed_batch(rng, topics):
    """Mostly records, with stretches that a job, an invalid row or a large one interrupts."""
    odd = [
        {"id": "7"}, {"wait": 1}, {"wait": -1}, {"payload": None}, {"payload": bytes(60_000)},
        {"topic": None}, {"topic": ""}, {"headers": {"k=": ""}}, {"headers": {"k": "\0"}},
    ]  # fmt: skip
    given = [
        {
            "topic": rng.choice(topics),
            "payload": rng.choice([b"", MARKER, b"%d" % n, rng.randbytes(300)]),
            "headers": rng.choice([None, {}, {"no": None}, {"k": "é", "n": str(n)}]),
            "id": None,
            "wait": rng.choice([None, 0]),
        }
        for n in range(3_000)
    ]
    for place, change in zip(rng.sample(range(len(given)), 2 * len(odd)), odd * 2, strict=True):
        given[place] |= change
    types = pa.string(), pa.binary(), pa.map_(pa.string(), pa.string()), pa.string(), pa.int64()
    return pa.RecordBatch.from_pylist(given, pa.schema(zip(given[0], types, strict=True)))


def test_packs_of_columns_have_what_single_rows_would_give(relay, topic):
    """With the same order in each topic, and the same rows skipped."""
    text_map = partial(MapType, StringType(), StringType())
    columns = schema(
        topic=StringType, payload=BinaryType, headers=text_map, id=StringType, wait=LongType
    )
    names = {"attributesColumn": "headers", "idColumn": "id", "delayColumn": "wait"}
    writer = batch(relay, columns, pack="true", skipInvalidRows="true", **names)
    given = mixed_batch(random.Random(1), [f"{topic}/a", f"{topic}/b"])
    single = [given[n : n + 1] for n in range(len(given))]

    skipped = Task(0).run(writer, [given[:1_000], given[1_000:]]), Task(1).run(writer, single)

    assert (skipped[0].counts, skipped[0].counts.total()) == (skipped[1].counts, 12)
    for name in "ab":
        first, second = (
            [row for blob in blobs for row in rows_of(blob) or [blob]]
            for blobs in relay.lanes(f"{topic}/{name}").values()
        )
        assert (first, len(first) > 1_000) == (second, True)


def test_records_are_not_handled_one_by_one_and_fill_their_packs(relay, topic, monkeypatch):
    monkeypatch.delattr(sink_columns, "MessageContent")
    payloads = [b"%0100d" % n for n in range(4_000)]
    given = pa.table({"payload": payloads}).to_batches(100)

    Task().run(batch(relay, topic=topic, pack="true"), given)

    (blobs,) = relay.lanes(topic).values()
    assert [payload for blob in blobs for payload, _ in rows_of(blob)] == payloads
    assert len(blobs) <= 1 + sum(map(len, payloads)) // (PACK_BYTES_MAX * 0.9)
    assert max(map(len, blobs)) <= PACK_BYTES_MAX


def test_many_rows_are_packed_unasked_where_the_topic_allows_it(relay, topic, new_node):
    (node := new_node("relay")).sections["node"]["packs"] = True
    allowing, payloads = SinkRelay(node), [b"%d" % n for n in range(1_100)]
    columns = schema(payload=BinaryType, labels=partial(MapType, StringType(), StringType()))
    labels = pa.array([[("a", "1")]] * len(payloads), pa.map_(pa.string(), pa.string()))
    table = pa.table({"payload": payloads, "labels": labels})

    def stored(relay, name, count, **options):
        writer = batch(relay, columns, topic=topic + name, attributesColumn="labels", **options)
        Task().run(writer, table.slice(0, count).to_batches())
        (blobs,) = relay.lanes(topic + name).values()
        return blobs

    plain = [wrap(each, MessageEnvelope({"a": "1"})) for each in payloads]
    (blob,) = stored(allowing, "many", 1_100)
    assert [payload for payload, _ in rows_of(blob)] == payloads
    assert stored(allowing, "few", 100) == plain[:100]
    assert stored(allowing, "never", 1_100, pack="false") == plain
    assert stored(relay, "not allowed", 1_100) == plain


def test_refused_packs_are_cut_again_or_counted_by_their_records(new_node, monkeypatch):
    """The relay takes only small messages, and does not carry one of the topics."""
    monkeypatch.setattr(publishing, "CHUNK_BYTES", 100_000)
    (node := new_node("relay")).sections["store"]["blob_bytes_max"] = 10_000
    relay, payloads = SinkRelay(node, ["/known"]), [b"%0100d" % n for n in range(10_000)]
    given = pa.table({"topic": ["/known", "/typo"] * 5_000, "payload": payloads}).to_batches(500)
    columns = schema(topic=StringType, payload=BinaryType)

    skipped = Task().run(batch(relay, columns, pack="true", skipInvalidRows="true"), given)

    (blobs,) = relay.lanes("/known").values()
    assert [payload for blob in blobs for payload, _ in rows_of(blob)] == payloads[::2]
    assert max(map(len, blobs)) <= 10_000
    assert skipped.counts == {" of topic '/typo': the relay does not carry the topic": 5_000}


def test_micro_batches_and_named_writes_continue_their_lanes(relay, topic):
    first, second = rows(b"a", 3), rows(b"b", 3)

    for part in (first, second):
        Task(2, 0, QUERY).run(stream(relay, topic=topic), part)
        Task(2).run(batch(relay, topic=topic, writerId="hourly"), part)

    senders = [task_key(relay.key, name, 2).public_field for name in ("5d1c", "hourly")]
    assert relay.lanes(topic) == {sender: flat(first, second) for sender in senders}


def test_a_task_that_spark_gave_up_but_still_runs_loses_nothing(relay, topic):
    parts = rows(b"old", 200), rows(b"new", 200)

    side_by_side(*((Task(0, 0, QUERY), stream(relay, topic=topic), part) for part in parts))

    assert relay.payloads(topic) == sorted(flat(*parts))


@pytest.mark.long
def test_the_packs_of_a_retried_stage_are_stored_once_in_a_shared_lane(relay, topic):
    """Their order may change: a pack that loses its sequence follows the rest of its batch."""
    parts = rows(b"old", 30_000), rows(b"new", 30_000)
    writer = stream(relay, topic=topic, pack="true")

    side_by_side(*((Task(0, 0, QUERY), writer, part) for part in parts))

    (blobs,) = relay.lanes(topic).values()
    stored = [payload for blob in blobs for payload, _ in rows_of(blob)]
    assert sorted(stored) == sorted(flat(*parts))


def test_a_failed_task_is_repeated_whole_and_leaves_no_thread(relay, topic, monkeypatch):
    monkeypatch.setattr(publishing, "CHUNK_ROWS", 10)
    part, before = rows(b"row", 30), set(threading.enumerate())

    def failing():
        yield from part[:25]
        raise RuntimeError("upstream")

    with pytest.raises(RuntimeError, match="upstream"):
        Task(0, 0, QUERY).run(stream(relay, topic=topic), failing())
    Task(0, 1, QUERY).run(stream(relay, topic=topic), part)

    assert relay.lanes(topic)[task_key(relay.key, "5d1c", 0, 1).public_field] == flat(part)
    assert not [each for each in set(threading.enumerate()) - before if "luxrelay" in each.name]


def test_without_derived_keys_one_task_signs_with_the_key_itself(relay, topic):
    writer = batch(relay, topic=topic, deriveKeys="false")

    Task().run(writer, rows(b"a", 2))
    Task(1).run(writer, [])
    with pytest.raises(ArchiveArgumentError, match=r"repartition\(1\)"):
        Task(1).run(writer, rows(b"b", 1))
    with pytest.raises(ArchiveArgumentError, match="speculative"):
        Task(properties={"spark.speculation": "TRUE"}).run(writer, rows(b"c", 1))

    assert relay.lanes(topic) == {relay.key.public_field: flat(rows(b"a", 2))}


def test_a_column_names_the_topic_unless_the_option_does(relay, topic, monkeypatch):
    """Several topics, mixed, over several chunks; text goes as UTF-8."""
    monkeypatch.setattr(publishing, "CHUNK_ROWS", 20)
    columns = schema(id=LongType, Value=StringType, TOPIC=StringType)
    topics = [f"{topic}/{n}" for n in range(6)]
    mixed = [(n, f"é{n}", topics[n % len(topics)]) for n in range(48)]

    Task().run(batch(relay, columns), mixed)
    Task().run(batch(relay, columns, topic=topic), [*mixed[:2], (0, "", None)])

    for name in topics:
        texts = [text.encode() for _, text, to in mixed if to == name]
        assert list(relay.lanes(name).values()) == [texts]
    assert list(relay.lanes(topic).values()) == [["é0".encode(), "é1".encode(), b""]]


def test_text_that_is_no_utf8_goes_out_as_its_bytes(relay, topic):
    """Spark does not check its strings, and hands them over in Arrow as they are."""
    payloads = ["é".encode(), b"\xff\xfe", b""]
    given = pa.record_batch([pa.array(payloads).view(pa.string())], ["payload"])

    Task().run(batch(relay, schema(payload=StringType), topic=topic), [given])

    assert list(relay.lanes(topic).values()) == [payloads]


def test_rows_that_cannot_be_published_are_skipped_and_counted_on_request(new_node, caplog):
    """Whether the sink sees it or the relay; the rows around them keep their order."""
    relay = SinkRelay(new_node("relay"), ["/known"])
    writer = batch(relay, schema(topic=StringType, payload=BinaryType), skipInvalidRows="true")
    bad = [(b"/known", None), (b"/known", bytes(2**21 + 1)), (None, b"x"), (b"/\xff", b"x")]
    bad += [(b"/typo", b"x")] * 3
    topics, payloads = zip((b"/known", b"a"), *bad, (b"/known", b"b"), strict=True)
    given = pa.record_batch({"topic": pa.array(topics).view(pa.string()), "payload": payloads})

    writer.commit([Task().run(writer, [given]), Task(1).run(writer, [])])

    assert list(relay.lanes("/known").values()) == [[b"a", b"b"]]
    assert "skipped 7 rows" in caplog.text
    assert "3 rows of topic '/typo': the relay does not carry" in caplog.text


def test_columns_that_options_name_become_the_envelope(relay, topic, caplog):
    text_map = partial(MapType, StringType(), StringType())
    columns = schema(payload=BinaryType, headers=text_map, id=StringType, wait=LongType)
    good = [(b"a", {"k": "é", "no": None}, "7", 2), (b"b", None, None, None), (MARKER, {}, None, 0)]
    bad = [(b"x", {"k=": ""}, None, 0), (b"x", None, "", 0), (b"x", None, None, -1)]
    given = [*bad, (bytes(2**21), None, "7", 0), (b"x", None, None, 10**6), *good]
    types = pa.binary(), pa.map_(pa.string(), pa.string()), pa.string(), pa.int64()
    arrays = list(map(pa.array, zip(*given, strict=True), types, strict=False))
    given = [pa.record_batch(arrays, names=columns.names)]
    names = {"attributesColumn": "headers", "idColumn": "ID", "delayColumn": "wait"}
    writer = batch(relay, columns, topic=topic, skipInvalidRows="true", **names)

    writer.commit([Task().run(writer, given)])

    first = wrap(b"a", MessageEnvelope({"k": "é"}, "7", 2000))
    assert list(relay.lanes(topic).values()) == [[first, b"b", wrap(MARKER)]]
    assert "skipped 5 rows" in caplog.text


@pytest.mark.parametrize("count", [2, 600], ids=["plain", "packed"])
def test_keys_deletions_and_ids_are_sent_in_the_format_that_the_relay_offers(new_node, count):
    (node := new_node("relay")).sections["node"] |= {"packs": True, "pack_format": 2}
    relay = SinkRelay(node)
    columns = schema(payload=BinaryType, id=StringType, Key=StringType, deleted=BooleanType)
    good = [(b"value %d" % n, f"i{n}", f"é{n % 7}", None) for n in range(count)]
    good += [(None, None, "gone", True), (b"no key", None, None, False)]
    bad = [(b"x", None, "k", True), (None, None, "k", False), (b"", None, None, True)]
    bad += [(b"x", None, key, False) for key in ("", "a\0", "k" * 1025)]
    given = pa.record_batch([*map(pa.array, zip(*good, *bad, strict=True))], names=columns.names)
    writer = batch(relay, columns, topic="/feed", idColumn="id", skipInvalidRows="true")

    assert Task().run(writer, [given]).counts.total() == len(bad)

    (blobs,) = relay.lanes("/feed").values()
    found = [(x.payload, x.id, x.key, x.deleted) for blob in blobs for x in records_of(blob)]
    assert found == [(payload or b"", x, key, bool(gone)) for payload, x, key, gone in good]
    assert [*map(format_of, blobs)] == ([2] if count > 2 else [0] * len(good))


@pytest.mark.parametrize("pack", ["true", "false"])
def test_a_task_publishes_in_the_order_of_key_order(relay, topic, pack):
    numbers = random.Random(1).sample(range(300), 300)
    columns = schema(payload=BinaryType, key=StringType, Key_Order=BinaryType)
    cells = [(b"%d" % n, f"k{n % 7}", n.to_bytes(2)) for n in numbers]
    given = pa.record_batch([*map(pa.array, zip(*cells, strict=True))], names=columns.names)

    Task().run(batch(relay, columns, topic=topic, pack=pack), [given[:100], given[100:]])

    (blobs,) = relay.lanes(topic).values()
    assert [int(x.payload) for blob in blobs for x in records_of(blob)] == sorted(numbers)


def test_a_copy_of_attributes_keeps_the_key_and_the_deletion_among_them(relay, topic):
    columns = schema(payload=BinaryType, more=partial(MapType, StringType(), StringType()))
    more = pa.array([{"luxrelay.key": "k", "luxrelay.deleted": ""}], pa.map_("string", "string"))
    given = pa.record_batch({"payload": [b""], "more": more})

    Task().run(batch(relay, columns, topic=topic, attributesColumn="more"), [given])

    assert relay.payloads(topic) == [wrap(b"", MessageEnvelope(key="k", deleted=True))]


def test_a_column_id_alone_changes_no_message(relay, topic):
    Task().run(batch(relay, schema(payload=BinaryType, id=StringType), topic=topic), [(b"a", "7")])
    assert relay.payloads(topic) == [b"a"]


def test_a_context_of_the_executor_is_the_default(relay, topic, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    with Contexts.changed() as contexts:
        contexts.put("dev", RelayContext(relay.options["gateway"], relay.token))
        contexts.current = "dev"
    options = {"keyFile": relay.options["keyFile"], "topic": topic}

    for more in ({}, {"context": "dev"}):
        Task().run(LuxRelaySource(options | more).writer(PAYLOAD, False), [(b"hi",)])

    assert relay.payloads(topic) == [b"hi", b"hi"]


def test_only_tasks_with_rows_read_secrets(relay, topic, tmp_path):
    """The driver needs no file, and what travels to the tasks holds neither key nor token."""
    absent = {"keyFile": str(tmp_path / "no.pem"), "tokenFile": str(tmp_path / "no")}
    Task().run(batch(relay, topic=topic, **absent), [])

    source = LuxRelaySource(relay.options | {"topic": topic})
    travels = cloudpickle.dumps((source, source.writer(PAYLOAD, False)))

    assert relay.key.seed not in travels
    assert relay.token.encode() not in travels
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("option", ["token", "key", "keyFile", "tokenFile", "gateway"])
def test_a_secret_in_the_wrong_place_is_not_repeated(relay, topic, option):
    value = {"keyFile": "-----BEGIN hush", "gateway": "https://me:hush@127.0.0.1"}.get(option)

    with pytest.raises(ArchiveArgumentError) as caught:
        Task().run(batch(relay, topic=topic, **{option: value or "lrt_hush"}), [(b"",)])

    assert "hush" not in str(caught.value) + "".join(caught.value.__notes__)
    assert caught.value.__cause__ is None


def test_what_a_task_cannot_do_reaches_the_driver_with_its_remedy(relay, topic, tmp_path):
    create_key_file(tmp_path / "sealed.pem", relay.key, b"hush", cost=14)
    (tmp_path / "wrong").write_text("lrt_wrong")
    (tmp_path / "empty").write_text("\n")
    one = [(b"",)]
    for options, part, words in (
        ({"keyFile": str(tmp_path / "no.pem")}, one, "on every executor"),
        ({"keyFile": str(tmp_path / "sealed.pem")}, one, "without a passphrase"),
        ({"tokenFile": str(tmp_path / "wrong")}, one, "token"),
        ({"tokenFile": str(tmp_path / "empty")}, one, "tokenFile is empty"),
        ({"tlsCa": str(tmp_path / "empty")}, one, "tlsCa cannot be read"),
        ({}, [(None,)], f"{topic}.*payload is null.*skipInvalidRows"),
        ({}, [(bytes(2 * 1024 * 1024 + 1),)], "2,097,152|2097152|2 MiB"),
    ):
        with pytest.raises(LuxRelayError, match=words) as caught:
            Task().run(batch(relay, topic=topic, **options), part)
        printed = "".join(traceback.format_exception(caught.value))
        assert str(recover(printed)) == str(caught.value)
    with pytest.raises(ArchiveArgumentError, match="topic is null"):
        Task().run(batch(relay, schema(topic=StringType, payload=BinaryType)), [(None, b"")])

    assert not relay.payloads(topic)
    assert not (tmp_path / "no.pem").exists()


@pytest.mark.parametrize(
    ("options", "columns", "words"),
    [
        ({"relays": "127.0.0.1:9641"}, PAYLOAD, "give gateway"),
        ({"topci": "/a"}, PAYLOAD, "known: .*topic"),
        ({"topic": ""}, PAYLOAD, "option topic cannot be used"),
        ({"topic": "é" * 2049}, PAYLOAD, "1 to 4096 bytes"),
        ({"topic": None}, PAYLOAD, "no topic is given"),
        ({"keyFile": None}, PAYLOAD, "keyFile is missing"),
        ({"keyFile": "s3://keys/a.pem"}, PAYLOAD, "local file"),
        ({"gateway": "a:1", "context": "b"}, PAYLOAD, "exclude each other"),
        ({"replicas": "17"}, PAYLOAD, "from 1 to 16"),
        ({"deriveKeys": "no"}, PAYLOAD, "true or false"),
        ({"deriveKeys": "false", "writerId": "w"}, PAYLOAD, "no effect"),
        ({"outageTimeoutMs": "5"}, PAYLOAD, "from 1000"),
        ({}, schema(text=StringType), "no column payload"),
        ({}, schema(payload=LongType), "is bigint, not string or binary"),
        ({}, schema(payload=StringType, value=StringType), "select one"),
        ({}, schema(headers=StringType, value=StringType), "no place for the column 'headers'"),
        ({}, schema(key=LongType, value=StringType), "'key' is bigint, not string or binary"),
        ({"topic": None}, schema(topic=BinaryType, payload=StringType), "is binary, not string"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_mistakes_are_refused_at_planning(options, columns, words):
    given = {"keyFile": "a.pem", "topic": "/a"} | options
    source = LuxRelaySource({name: value for name, value in given.items() if value is not None})

    for make in (source.writer, source.streamWriter):
        with pytest.raises(ArchiveArgumentError, match=words):
            make(columns, False)


def test_only_a_stream_may_overwrite():
    """Spark asks for that in the output mode complete."""
    source = LuxRelaySource({"keyFile": "a.pem", "topic": "/a"})

    source.streamWriter(PAYLOAD, True)
    with pytest.raises(ArchiveArgumentError, match="append"):
        source.writer(PAYLOAD, True)


@pytest.mark.parametrize("scheme", SignatureScheme, ids=lambda scheme: scheme.name)
def test_derived_keys_keep_the_scheme_and_depend_on_the_secret(scheme):
    keys = [SigningKey.generate(scheme) for _ in range(2)]

    derived = [task_key(key, "w", 0) for key in keys]

    assert {each.scheme for each in derived} == {scheme}
    assert len({each.public_field for each in (*keys, *derived)}) == 4


def test_the_derivation_is_hkdf_and_never_changes():
    """Operators list these keys in policies."""
    import hmac

    seed = bytes(range(32))
    info = b"luxrelay.spark.sink.v1\x01" + (3).to_bytes(8) + (1).to_bytes(8) + b"hourly"
    expected = hmac.digest(hmac.digest(bytes(32), seed, "sha256"), info + b"\x01", "sha256")

    assert (
        task_key(SigningKey.from_seed(SignatureScheme.ED25519, seed), "hourly", 3, 1).seed
        == expected
    )


def test_a_refused_message_fails_the_task_and_an_outage_does_not(new_node, eventually, caplog):
    relay = SinkRelay(new_node("relay"), ["/known"])
    with pytest.raises(PublishError, match="does not carry /typo"):
        Task().run(batch(relay, topic="/typo"), [(b"",)])
    relay.node.stop()

    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(Task(0, 0, QUERY).run, stream(relay, topic="/known"), rows(b"a", 3))
        eventually(lambda: "retrying for up to" in caplog.text or done.done())
        relay.node.start()
        done.result()

    assert relay.payloads("/known") == flat(rows(b"a", 3))


def test_the_next_gateway_is_used_when_one_is_away(relay, topic):
    gateways = f"127.0.0.1:{held_port()}, {relay.options['gateway']}"

    Task().run(batch(relay, topic=topic, gateway=gateways), rows(b"a", 3))

    assert relay.payloads(topic) == flat(rows(b"a", 3))


def test_a_task_with_too_few_replicas_fails(relay, topic):
    writer = batch(relay, topic=topic, replicas="2", outageTimeoutMs="1000")

    with pytest.raises((ReplicationError, PublishError)):  # the latter if no answer came in time
        Task().run(writer, [(b"",)])


def test_the_wait_for_a_relay_ends(relay, topic):
    writer = stream(relay, topic=topic, gateway=f"127.0.0.1:{held_port()}", outageTimeoutMs="1000")

    with pytest.raises(ClientUnreachableError):
        Task(0, 0, QUERY).run(writer, [(b"",)])


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"quotaFile": "a", "feeFile": "b"}, "exclude each other"),
        ({"payerKeyFile": "a"}, "nothing to pay from"),
        ({"sidecarType": "u8"}, "no column is named"),
        ({"sidecarColumn": "absent"}, "lack the column"),
        ({"quotaFile": "0xcontent"}, "quotaFile cannot be used"),
        ({"feeFile": "0xcontent"}, "feeFile cannot be used"),
    ],
)
def test_a_fee_or_sidecar_that_cannot_be_used_is_named(relay, topic, options, words):
    with pytest.raises(LuxRelayError, match=words) as raised:
        Task().run(batch(relay, topic=topic, **options), rows(b"row", 1))
    assert "0xcontent" not in str(raised.value)


def test_the_sources_envelope_columns_are_not_dropped_in_silence(relay, topic, caplog):
    options = {"relays": "127.0.0.1:1", "subscribe": topic, "rows": "messages"}
    copied = LuxRelaySource(options | {"includeAttributes": "true"}).schema()

    with pytest.raises(ArchiveArgumentError, match="attributesColumn=attributes, idColumn=id"):
        batch(relay, copied, topic=topic)
    batch(relay, copied, topic=topic, attributesColumn="attributes", delayColumn="delay_s")
    assert not caplog.text
    copied["payload"].metadata = {}  # as in a column that Spark has computed
    batch(relay, copied, topic=topic)
    assert "attributes, id, delay_s, so they would not be sent" in caplog.text
