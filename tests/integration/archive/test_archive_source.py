"""The data source in a job of one's own: nothing registered, relays as processes."""

import json
import re
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

import pytest
from mixed_traffic import busy_senders, signed
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, SparkSession
from sink_relay import SinkRelay

from luxrelay.archive import ArchiveSession
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.bus.policy import default_policy
from luxrelay.cli.main import main
from luxrelay.client import LaneSigner
from luxrelay.sync import PublishItem, RelaySyncClient

pytestmark = [pytest.mark.spark, pytest.mark.slow, pytest.mark.regression]
PAGE = (Path(__file__).resolve().parents[3] / "docs/reference/spark-source.md").read_text()
ROOM, OTHER = "/chat/1/room", "/chat/1/other"
KEY = SigningKey.generate()
TIMEOUT_MS = "4000"


class Relay:
    """A node in a process of its own, without peers."""

    def __init__(self, node: Any) -> None:
        """Start it with two topics."""
        node.topics = [ROOM, OTHER]
        self.address: str = node.start().sync
        self.process = node.process

    def take(self, *items: PublishItem) -> None:
        """Publish messages."""
        with RelaySyncClient(self.address) as client:
            assert {each.fate for each in client.publish(items)} == {"stored"}

    @contextmanager
    def hanging(self) -> Iterator[None]:
        """Stop the process: its port accepts and nothing answers."""
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)


NewRelay = Callable[[str], Relay]


def said(*seqs: int, topic: str = ROOM) -> list[PublishItem]:
    """Return messages of one sender's lane."""
    parent, now_ms = topic_namespace(topic), time.time_ns() // 1_000_000
    words = [LaneSigner(KEY, parent, next_seq=seq).sign(b"word %d" % seq, now_ms) for seq in seqs]
    return [PublishItem(header=each.header, blob=each.blob, parent_id=parent) for each in words]


@pytest.fixture
def new_relay(new_node: Callable[[str], Any]) -> NewRelay:
    """A maker of relays."""
    return lambda name: Relay(new_node(name))


@pytest.fixture
def own(spark: ArchiveSession, monkeypatch: pytest.MonkeyPatch) -> Iterator[SparkSession]:
    """A session of the same JVM as a user has it: no source registered, Spark's own catalog."""
    session = spark.spark.newSession()
    session.conf.set("spark.sql.catalog.spark_catalog", "builtin")
    assert session.conf.get("spark.sql.python.filterPushdown.enabled") == "false"
    monkeypatch.setattr(SparkSession, "_instantiatedSession", session)  # for getOrCreate
    in_jvm: Any = SparkSession._get_j_spark_session_class(session._jvm)
    in_jvm.setActiveSession(session._jsparkSession)  # where formats are looked up
    yield session
    in_jvm.setActiveSession(spark.spark._jsparkSession)


def streamed(
    own: SparkSession,
    checkpoint: Path,
    before: Callable[[int], object] = lambda _: None,
    **options: str,
) -> list[int]:
    """Return the sequences that one run of a stream reads; ``before`` is told of each batch."""
    seqs: list[int] = []

    def take(rows: DataFrame, batch: int) -> None:
        before(batch)
        seqs.extend(row.seq for row in rows.collect())

    stream = own.readStream.format("luxrelay").options(**options).load().writeStream
    stream = stream.foreachBatch(take).option("checkpointLocation", str(checkpoint))
    stream.trigger(availableNow=True).start().awaitTermination()
    return sorted(seqs)


def test_the_job_and_the_sql_of_the_page_run_as_printed(
    own: SparkSession, new_relay: NewRelay, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A room by its name, with times as times; a table remembers its options and reads anew."""
    relay = new_relay("one")
    relay.take(*said(1, 2), *said(1, 2, 3, topic=OTHER))
    job, sql = (
        re.findall(rf"```{language}\n(.*?)```", PAGE, re.DOTALL)[place]
        .replace("127.0.0.1:9641", relay.address)
        .replace("room-checkpoint", str(tmp_path / "checkpoint"))
        for language, place in (("python", 0), ("sql", 0))
    )
    names: dict[str, Any] = {}

    exec(job, names)  # noqa: S102  the page's own program

    assert names["spark"] is own
    shown = re.findall(r"\|20\d\d-\d\d-\d\d [^|]+\| +\d\|(word \d)\|", capsys.readouterr().out)
    assert sorted(shown) == ["word 1", "word 2"]
    assert (tmp_path / "checkpoint" / "commits" / "0").exists()
    create, select, _ = sql.split(";")
    own.sql(create)
    try:
        assert own.sql(select).collect()[0][0] == 2
        relay.take(*said(3))
        assert own.sql(select).collect()[0][0] == 3
    finally:
        own.sql("DROP TABLE room")


def test_a_schema_is_served_or_refused_at_planning(own: SparkSession, new_relay: NewRelay) -> None:
    """Some columns in another order; a filter narrows its own query and no later one."""
    relay = new_relay("one")
    began_s = time.time()
    relay.take(*said(1, 2, 3))
    reader = own.read.format("luxrelay").options(
        relays=relay.address, rows="raw", timeType="timestamp"
    )
    own.conf.set("spark.sql.python.filterPushdown.enabled", "true")

    frame = reader.schema("Received_At TIMESTAMP, seq BIGINT NOT NULL").load()

    ((received, seq),) = frame.where("seq = 2").collect()
    assert seq == 2
    assert began_s - 1 <= received.timestamp() <= time.time()
    assert len(frame.collect()) == 3
    with pytest.raises(PySparkException, match="column 'seq' of the schema is bigint, not int"):
        reader.schema("seq INT").load()._jdf.queryExecution().executedPlan().execute()


def test_latest_is_where_the_first_planning_found_it(
    own: SparkSession, new_relay: NewRelay, tmp_path: Path
) -> None:
    """Also behind a hole, and when the first batch fails; what comes after it is all read."""
    relay = new_relay("one")
    relay.take(*said(1, 3))
    options = {"relays": relay.address, "startingOffsets": "latest"}

    def fail(_batch: int) -> None:
        raise RuntimeError("the sink is away")

    with pytest.raises(PySparkException, match="the sink is away"):
        streamed(own, tmp_path / "checkpoint", fail, **options)
    relay.take(*said(4, 5), *said(1, topic=OTHER))

    assert streamed(own, tmp_path / "checkpoint", **options, heads="latest") == [1, 4, 5]


@pytest.mark.long
def test_a_relay_that_hangs_after_planning_fails_no_read(
    own: SparkSession, new_relay: NewRelay, tmp_path: Path
) -> None:
    """Sequence 2 is nowhere; 5 is at the hanging relay alone, and waits for its return."""
    sound, sick = new_relay("sound"), new_relay("sick")
    items = said(1, 3, 4, 5)
    sound.take(*items[:3])
    relays = f"{sick.address},{sound.address}"
    options = {"relays": relays, "holePatienceMs": "1", "timeoutMs": TIMEOUT_MS, "readMode": "any"}
    sick.take(*items[:3])
    frame = own.read.format("luxrelay").options(**options).load()
    frame._jdf.queryExecution().executedPlan().execute()  # plans, and runs no task
    sick.take(items[3])
    options["maxRowsPerTrigger"] = "3"

    def stop(_batch: int) -> None:
        sick.process.send_signal(signal.SIGSTOP)

    with sick.hanging():
        assert sorted(row.seq for row in frame.collect()) == [1, 3, 4]
    try:
        assert streamed(own, tmp_path / "checkpoint", stop, **options) == [1, 3, 4]
    finally:
        sick.process.send_signal(signal.SIGCONT)
    assert streamed(own, tmp_path / "checkpoint", **options) == [5]


def test_relays_behind_the_checkpoint_are_named(
    spark: ArchiveSession,
    new_relay: NewRelay,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """By the command and by the source, with the same numbers."""
    relay = new_relay("emptied")
    relay.take(*said(1, 2))
    lanes = [LaneSigner(KEY, topic_namespace(topic)).namespace_id.hex() for topic in (ROOM, OTHER)]
    # A process has one Spark.
    monkeypatch.setattr("luxrelay.cli.archive.ingest.open_session", lambda _: nullcontext(spark))
    read = json.dumps(dict.fromkeys(lanes, 9))
    command = ["archive", "ingest", "--relay", relay.address, "--out", str(tmp_path / "archive")]

    assert main([*command, "--starting", read, "--json"]) == 0

    told = capsys.readouterr()
    warning = (
        f"relay {relay.address} is behind the checkpoint: by 7 sequences in 1 namespaces,"
        " and 1 namespaces are unknown to it"
    )
    assert warning in told.err
    assert json.loads(told.out)["relaysBehind"] == relay.address
    assert spark._work is not None
    assert warning in (spark._work / "spark.log").read_text(errors="replace")


def test_the_write_of_the_page_runs_as_printed(
    own: SparkSession, new_node: Callable[[str], Any]
) -> None:
    """Each of two tasks publishes in a lane of its own."""
    relay = SinkRelay(new_node("relay"))
    code = re.findall(r"```python\n(.*?)```", PAGE.partition("\n## Write\n")[2], re.DOTALL)[0]
    code = code.replace("127.0.0.1:9643", relay.options["gateway"])
    code = code.replace('"sink.pem"', repr(relay.options["keyFile"]))
    code = code.replace('"token"', repr(relay.options["tokenFile"]))

    exec(code, {"spark": own})  # noqa: S102  the page's own program

    assert relay.payloads("/numbers/1/squares") == [
        b'{"id":%d,"square":%d}' % (n, n * n) for n in range(10)
    ]
    assert len(relay.lanes("/numbers/1/squares")) == 2


def test_rows_that_the_sink_packs_come_back_as_records(
    own: SparkSession, new_node: Callable[[str], Any]
) -> None:
    relay = SinkRelay(new_node("relay"))
    rows = own.range(3000, numPartitions=1)
    rows = rows.selectExpr("string(id) AS payload", "map('odd', string(id % 2)) AS labels")
    sink = relay.options | {"topic": ROOM, "pack": "true", "attributesColumn": "labels"}
    rows.write.format("luxrelay").options(**sink).mode("append").save()

    source = {
        "relays": relay.sync,
        "subscribe": ROOM,
        "rows": "records",
        "includeAttributes": "true",
    }
    found = own.read.format("luxrelay").options(**source).load().collect()

    found.sort(key=lambda row: (row["seq"], row["index"]))
    assert [(row.topic, int(row.payload), row.attributes) for row in found] == [
        (ROOM, number, {"odd": str(number % 2)}) for number in range(3000)
    ]
    assert sum(row["index"] == 0 for row in found) == len(relay.payloads(ROOM)) < 3000


def test_no_token_is_in_a_plan_a_log_a_checkpoint_or_the_archive(
    *, spark, own, new_node, tmp_path, monkeypatch, capsys
):
    """A batch, a stream and `archive ingest` read packs and large payloads with a limited token."""
    node, now_ms, parent = new_node("partner"), time.time_ns() // 1_000_000, topic_namespace(ROOM)
    node.sections["gateway"] = {"listen": "127.0.0.1:0", "grpc_listen": "127.0.0.1:0"}
    node.sections["sync"]["known_hosts"] = ["127.0.0.1"]
    runtime = node.start()
    lanes = signed(parent, busy_senders(), now_ms, default_policy(parent).policy_hash)
    sent = [each for lane in lanes for each in lane]
    with RelaySyncClient(runtime.sync) as relay:
        items = (
            PublishItem(header=x.header.encode(), blob=x.blob, parent_id=parent) for x, _ in sent
        )
        assert all(receipt.stored for receipt in relay.publish(items))
    file, out = tmp_path / "token", tmp_path / "out"
    (typed,) = re.findall(r"^    luxrelay (node token new .*)", PAGE, re.MULTILINE)
    own_words = {"/freight/": "/chat/", "relay.toml": str(node.config), "carrier.token": str(file)}
    assert main([own_words.get(word, word) for word in typed.split()]) == 0
    files = json.dumps({runtime.grpc: str(file)})
    options = {"relays": runtime.grpc, "subscribePattern": "/chat/**", "tokenFile": files}
    monkeypatch.setattr("luxrelay.cli.archive.ingest.open_session", lambda _: nullcontext(spark))
    access = ["--relay", runtime.grpc, "--token-file", f"{runtime.grpc}={file}"]

    records = own.read.format("luxrelay").options(**options, rows="records").load()
    count = sum(len(each.records) for each in sent)
    assert records.count() == count
    assert len(streamed(own, out / "checkpoint", **options, rows="messages")) == count
    capsys.readouterr()
    assert main(["archive", "ingest", *access, "--out", str(out / "archive"), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["messages"] == len(sent)

    records.explain(extended=True)
    executions = own._jsparkSession.sharedState().statusStore().executionsList()
    plans = [executions.apply(n).physicalPlanDescription() for n in range(executions.size())]
    shown = [capsys.readouterr().out, *plans, str(own.conf.getAll)]
    stored = [spark._work / "spark.log", *(path for path in out.rglob("*") if path.is_file())]
    token = file.read_text().strip()
    assert any("luxrelay" in plan for plan in plans)
    assert not any(token in text for text in shown)
    assert not any(token.encode() in path.read_bytes() for path in stored)
