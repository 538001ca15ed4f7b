"""Real chat goes by a plain loop of ``send`` through three relays into Delta and the archive.

Nothing but ports differs from the generated files. ``LUXRELAY_CHAT_FILE`` names the messages, and
``LUXRELAY_CHAT_LINES`` takes only the first. Tables are counted without LuxRelay.
"""

import gzip
import json
import struct
from collections import Counter
from contextlib import closing, nullcontext
from itertools import islice, pairwise

import pytest
from clusters import Cluster
from deltalake import DeltaTable
from lane_packs import files_with
from planned_stream import batch

from luxrelay import Client, connect
from luxrelay.archive import ArchiveReader
from luxrelay.cli.main import main
from luxrelay.keyfile import read_key_file
from luxrelay.node.folder import read_runtime

from .test_source_real_input import CHAT, DATA, LINES, Stream

pytestmark = [
    pytest.mark.spark,
    pytest.mark.slow,
    pytest.mark.long,
    pytest.mark.skipif(not DATA.is_file(), reason="LUXRELAY_CHAT_FILE names no file"),
]


def archived(out):
    """Return the payloads in ``messages``, by the format in the manual."""
    found = Counter()
    columns = ["blob", "remainder", "omitted"]
    for row in (
        DeltaTable(out / "messages").to_pyarrow_dataset().to_table(columns=columns).to_pylist()
    ):
        blob = row["remainder"] or row["blob"]
        _, is_pack, body = blob.partition(b"\xfflux.pack.1\x00")
        if not is_pack:
            found[blob] += 1
            continue
        count, width = struct.unpack_from(">HB", body)
        ends, data = struct.unpack_from(f">{count}I", body, 3), body[3 + 4 * count * width :]
        cells = enumerate(data[start:end] for start, end in pairwise((0, *ends)))
        found.update(cell for index, cell in cells if index not in (row["omitted"] or ()))
    return found


def differences(found, expected):
    return (expected - found).total(), (found - expected).total()


def copy_through_kills(stream, send, lines):
    """Kill the driver in its first batch and in its second, and then let it catch up."""
    third = len(lines) // 3
    send(lines[:third])
    with stream.running():
        stream.wait_until(stream.is_in_batch, every_s=0.02)
    assert (stream.batches("offsets"), stream.batches("commits")) == (1, 0)
    send(lines[third : 2 * third])
    with stream.running():
        stream.wait_until(lambda: stream.batches("offsets") > 1, every_s=0.02)
    assert (stream.is_in_batch(), stream.batches("commits")) == (True, 1)
    send(lines[2 * third :])
    with stream.running():
        stream.catch_up(len(lines))


@pytest.fixture
def cluster(spark, tmp_path):  # noqa: ARG001  Spark forks, so it starts before gRPC
    assert not main(["cluster", "init", f"--out={tmp_path / 'relays'}", f"--topic={CHAT}"])
    with closing(Cluster(tmp_path / "relays")) as relays:
        relays.start(1, 2, 3)
        yield relays


def test_all_lines_are_there_once_and_one_is_proven_and_another_erased(
    spark, cluster, tmp_path, monkeypatch, capsys
):
    with gzip.open(DATA) as file:
        lines = [line.rstrip(b"\n") for line in islice(file, LINES)]
    sent, out = Counter(lines), tmp_path / "archive"
    homes = sorted(cluster.folder.glob("relay-*"))
    relays = [read_runtime(home / "data") for home in homes]
    source = {"relays": ",".join(each.sync for each in relays), "subscribe": CHAT}
    # A process has one Spark.
    monkeypatch.setattr("luxrelay.archive.ArchiveSession", lambda *_: nullcontext(spark))

    def send(some):
        token = (cluster.folder / "app.token").read_text().strip()
        with Client(connect(relays[0].gateway, token, connect_s=120)) as client:
            for line in some:
                client.send(CHAT, line)

    def run(*words):
        capsys.readouterr()
        assert main([*map(str, words)]) == 0, capsys.readouterr()
        return capsys.readouterr().out

    copy_through_kills(Stream(tmp_path, source), send, lines)
    copied = DeltaTable(tmp_path / "table").to_pyarrow_dataset().to_table()
    ids = dict(zip(copied["payload"].to_pylist(), copied["content_id"].to_pylist(), strict=True))
    assert differences(Counter(copied["payload"].to_pylist()), sent) == (0, 0)
    assert len(copied["content_id"].unique()) == len(lines)

    listed = [f"--relay={each.sync}" for each in relays]
    done = json.loads(run("archive", "ingest", f"--out={out}", *listed, "--json"))
    assert (done["records"], differences(archived(out), sent)) == (len(lines), (0, 0))
    assert done["messages"] < len(lines) / 4

    proven, erased = islice((x for x in lines[len(lines) // 2 :] if sent[x] == 1), 2)
    proof = tmp_path / "proof.json"
    proof.write_text(run("archive", "prove", f"--out={out}", ids[proven].hex()))
    run("verify", proof)
    assert (proven.hex() in proof.read_text(), erased.hex() in proof.read_text()) == (True, False)

    key, config = cluster.folder / "erase.key", homes[0] / "relay.toml"
    run("node", "erase", "--config", config, "--key", key, "--message", ids[erased].hex(), "--yes")
    signer = read_key_file(key).public_field.hex()
    orders = "--orders", homes[0] / "data/erasures.jsonl", "--signer", signer
    gone = json.loads(run("archive", "erase", f"--out={out}", *orders, "--yes", "--json"))
    assert (gone["messages"], gone["recordsOfPacks"]) == (0, 1)
    run("archive", "ingest", f"--out={out}", *listed)
    run("archive", "audit", f"--out={out}", *listed, "--verify", 20)

    others = sent - Counter([erased])
    assert differences(archived(out), others) == (0, 0)
    assert files_with(out, erased) == []
    viewed = ArchiveReader(out).sql("SELECT content_id FROM chat").column(0).to_pylist()
    assert sorted(viewed) == sorted({*copied["content_id"].to_pylist()} - {ids[erased]})
    assert differences(Counter(text.encode() for _, text in batch(source)), others) == (0, 0)
    with capsys.disabled():
        print(f"{len(lines):,} records in {done['messages']:,} messages; {len(viewed):,} are left")
