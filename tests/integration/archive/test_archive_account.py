"""What the archive lacks is on record, is kept by the relay, and is fetched without being asked."""

import random
import shutil

import pytest
from bare_relay import bare_relay, lane_of, rivals

from luxrelay.archive import ArchiveReader, audit, erase, ingest, retain
from luxrelay.archive.tables.folder import committed_offsets, open_folder
from luxrelay.archive.upkeep.verification import verify
from luxrelay.bus import NamespaceId

pytestmark = [pytest.mark.spark, pytest.mark.slow]
A, B = NamespaceId(b"a" * 20), NamespaceId(b"b" * 20)


@pytest.fixture
def relay(spark, tmp_path):  # noqa: ARG001  Spark forks, so it starts before gRPC
    with bare_relay(tmp_path / "relay") as made:
        yield made


def archived(out):
    rows = ArchiveReader(out).rows(["namespace_id", "seq", "blob"]).to_pylist()
    return sorted((row["namespace_id"], row["seq"], row["blob"] or b"") for row in rows)


def gaps(report):
    return [(gap.namespace, gap.first, gap.last) for gap in report.gaps]


def test_a_hole_a_payload_and_a_displaced_message_come_with_the_next_run(spark, relay, tmp_path):
    """B began before the archive, at 7."""
    out, (winner, loser) = tmp_path / "archive", rivals(B, 7)
    options = {"relays": [relay.address], "out": out}
    relay.put(A, 1)
    relay.put(A, 3)
    relay.put(A, 4, bare=True)
    relay.put(B, 7, loser)
    ingest(spark, **options, hole_patience_ms=1, handoff=True, derived=False)
    relay.put(B, 7, winner)

    assert gaps(audit(spark, **options)) == [(A, 2, 2), (A, 4, 4), (B, 7, 7)]
    assert (relay.store.watermark(A), relay.store.watermark(B)) == (1, 6)

    relay.put(A, 2)
    relay.put(A, 4)
    done = ingest(spark, **options, handoff=True, derived=False)

    assert (done.batches, done.refetched, relay.store.watermark(A)) == ((), 3, 4)
    assert archived(out) == sorted(
        [*((A, seq, b"hello") for seq in (1, 2, 3, 4)), (B, 7, winner), (B, 7, loser)]
    )
    assert ArchiveReader(out).sql("SELECT * FROM gaps WHERE filled_at IS NULL").num_rows == 0


def test_the_hand_off_keeps_both_messages_of_a_sequence(spark, relay, tmp_path):
    """Whether the archive has read the winner, the loser or neither before it was away."""
    out, lanes = tmp_path / "archive", (A, B, NamespaceId(b"c" * 20))
    options = {"relays": [relay.address], "out": out, "handoff": True, "derived": False}
    both = {lane: rivals(lane, 1) for lane in lanes}
    relay.put(A, 1, both[A][0])
    relay.put(B, 1, both[B][1])
    ingest(spark, **options)
    for lane, payloads in both.items():
        for payload in payloads:
            relay.put(lane, 1, payload)
    relay.wait(2 * relay.store.config.cold_store_ttl_ms)
    assert not relay.store.losers.entries(relay.now_ms)

    ingest(spark, **options)
    relay.wait(1)

    assert archived(out) == sorted((lane, 1, each) for lane in lanes for each in both[lane])
    assert not relay.store.losers.entries(0)
    assert not relay.store.topics_with_messages()


@pytest.mark.long
@pytest.mark.parametrize("in_first_run", [False, True])
def test_a_lane_that_begins_above_one_is_named_and_is_no_gap(spark, relay, tmp_path, in_first_run):
    """Until a relay shows that the lower sequences exist."""
    options = {"relays": [relay.address], "out": tmp_path / "archive"}
    relay.put(A, 1)
    if not in_first_run:
        ingest(spark, **options, derived=False)
    relay.put(B, 4)
    assert ingest(spark, **options, hole_patience_ms=1).derived.open_gaps == 0
    report = audit(spark, **options)
    assert report.complete
    assert [(x.namespace, x.last) for x in report.late_starts] == [(B, 3)]

    relay.put(B, 2)
    assert gaps(audit(spark, **options)) == [(B, 2, 3)]
    assert ingest(spark, **options, derived=False).refetched == 1
    report = audit(spark, **options)
    assert (gaps(report), [x.last for x in report.late_starts]) == ([(B, 3, 3)], [1])


@pytest.mark.long
def test_a_lane_that_begins_again_is_dropped_and_comes_back_is_archived_once(
    spark, relay, tmp_path
):
    out, topic, ttl_ms = tmp_path / "archive", "/fleet/a", relay.store.config.cold_store_ttl_ms
    options, lane = {"relays": [relay.address], "out": out}, lane_of(topic)

    def run():
        return ingest(spark, **options, pattern="/fleet/*", heads="latest")

    relay.publish([topic], 1, 2, 3, payload=b"old")
    run()
    relay.wait(ttl_ms + 60_000)
    relay.publish([topic], 1, 3, payload=b"new")
    assert [each.namespace for each in audit(spark, **options).behind] == [lane]

    run()
    report = audit(spark, **options)
    assert [(x.first, x.last, x.topic) for x in report.gaps] == [(2, 2, topic)]
    relay.publish([topic], 2, payload=b"new")
    assert run().refetched == 1
    checked = verify(ArchiveReader(out), rng=random.Random(1), relays=[relay.address], now_ms=0)
    assert (checked.wrong, checked.proofs > 0) == (0, True)

    signed_ms = relay.signed_ms
    relay.wait(3 * ttl_ms)
    run()
    assert committed_offsets(open_folder(out).checkpoint) == {}
    # A restored store has the dropped lane's messages again, and its sender goes on.
    relay.reopen(wiped=True)
    relay.store.set_holds(["all"], [], relay.now_ms)
    relay.now_ms, now_ms, relay.signed_ms = signed_ms, relay.now_ms, signed_ms
    relay.publish([topic], 2, 3, payload=b"new")
    relay.now_ms = relay.signed_ms = now_ms
    relay.publish([topic], 4, payload=b"new")
    assert run().rows == 3

    old, new = ([(lane, seq, x) for seq in range(1, n)] for x, n in ((b"old", 4), (b"new", 5)))
    assert archived(out) == sorted([*old, *new])
    report = audit(spark, **options)
    assert (report.gaps, report.behind, report.duplicates, report.contested) == ((), (), 0, 0)
    reader = ArchiveReader(out)
    assert reader.sql("SELECT * FROM contention").num_rows == 0
    assert reader.sql("SELECT sum(messages) AS n FROM namespaces").to_pylist() == [{"n": 7}]

    shutil.rmtree(open_folder(out).checkpoint / "commits")
    relay.publish([topic], 5, payload=b"new")
    run()
    assert retain(spark, out=out, now_ms=now_ms + 10**12).messages == 8
    assert audit(spark, **options).gaps == ()


@pytest.mark.long
def test_a_table_that_takes_no_update_keeps_the_gap_and_gets_the_rest(spark, relay, tmp_path):
    out = tmp_path / "archive"
    options = {"relays": [relay.address], "out": out, "heads": "latest"}
    relay.put(A, 1, bare=True)
    relay.put(A, 3)
    ingest(spark, **options)
    spark.spark.sql(f"ALTER TABLE delta.`{out}/messages` SET TBLPROPERTIES (delta.appendOnly=true)")
    relay.put(A, 1)
    relay.put(A, 2)

    assert ingest(spark, **options).derived.missing == 1
    assert gaps(audit(spark, out=out)) == [(A, 1, 1)]


@pytest.mark.long
@pytest.mark.parametrize("command", ["audit", "erase"])
def test_rows_that_a_dead_run_has_staged_are_committed_first(spark, relay, tmp_path, command):
    out = tmp_path / "archive"
    relay.put(A, 1)
    relay.put(B, 1)
    with pytest.raises(Exception, match="ZeroDivisionError"):
        ingest(spark, relays=[relay.address], out=out, progress=lambda _: 1 / 0)
    assert ArchiveReader(out).sql("SELECT * FROM raw").num_rows == 0

    if command == "audit":
        assert audit(spark, out=out, relays=[relay.address]).complete
    else:
        assert erase(spark, out=out, namespace_id=B).others == 1

    assert ArchiveReader(out).sql("SELECT * FROM raw").num_rows == (2 if command == "audit" else 1)
    assert not (out / "_staged").exists()


@pytest.mark.long
def test_a_key_at_two_clusters_has_an_account_for_each(spark, tmp_path):
    out, lane = tmp_path / "archive", lane_of("/shop/a")

    def send(at, *seqs):
        at.signed_ms = max(east.signed_ms, west.signed_ms) + 1
        at.publish(["/shop/a"], *seqs, payload=at.address.encode())
        return [(lane, seq, at.address.encode()) for seq in seqs]

    with bare_relay(tmp_path / "east") as east, bare_relay(tmp_path / "west") as west:
        east.join([east])
        west.join([west])
        options = {"relays": [east.address, west.address], "out": out}
        run = {**options, "hole_patience_ms": 1, "handoff": True, "derived": False}
        sent = send(east, 1, 2, 3, 4, 5, 6)
        ingest(spark, **run)
        sent += send(west, 1, 3, 8) + send(east, 7)
        ingest(spark, **run)

        assert archived(out) == sorted(sent)
        assert [gap[1:] for gap in gaps(audit(spark, **options))] == [(2, 2), (4, 7)]
        assert (east.store.watermark(lane), west.store.watermark(lane)) == (7, 1)

        west.publish(["/shop/a"], 2, 4, 5, 6, 7, payload=b"late")
        sent += [(lane, seq, b"late") for seq in (2, 4, 5, 6, 7)]
        assert ingest(spark, **run).refetched == 5

        report = audit(spark, **options)
        assert (archived(out), report.gaps, report.behind) == (sorted(sent), (), ())
        assert (east.store.watermark(lane), west.store.watermark(lane)) == (7, 8)
