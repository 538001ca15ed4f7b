"""A KZG blob of 2 MiB from the last of three relays into the archive, and out of it again."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.conftest import NodeProcess
from tests.integration.validity.test_kzg import PAYLOADS, TOPIC, Relay, chain, read, start

from luxrelay.archive import ArchiveSession, audit, ingest
from luxrelay.archive.query.names import create_views
from luxrelay.bus import MsgHeader
from luxrelay.cli.main import main

__all__ = ["chain"]
pytestmark = [pytest.mark.spark, pytest.mark.slow, pytest.mark.usefixtures("open_relays")]


@pytest.mark.long
def test_2_mib_reach_the_archive_and_come_back(
    spark: ArchiveSession,
    chain: list[Relay],
    new_node: Callable[[str], NodeProcess],
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    out, relays, file = tmp_path / "out", [chain[-1].runtime.sync], tmp_path / "proof.json"

    def archive(action: str, *arguments: str) -> str:
        capsys.readouterr()
        assert main(["archive", action, "--out", str(out), *arguments]) == 0
        return capsys.readouterr().out

    run = ingest(spark, relays=relays, out=out)
    assert (run.messages, run.rejected) == (5, 0)
    assert audit(spark, out=out, relays=relays).complete
    create_views(spark.spark, out)
    assert spark.spark.sql("SELECT text FROM chat WHERE seq = 3").collect()[0].text == "small\0"
    source = spark.spark.read.format("luxrelay")
    rows = source.options(relays=relays[0], subscribe=TOPIC, rows="messages").load().collect()
    assert [each.payload for each in sorted(rows, key=lambda each: each.seq)] == PAYLOADS
    assert '"small\\u0000"' in archive("query", "--json", "--sql", "SELECT text FROM chat")

    file.write_text(
        archive("prove", MsgHeader.decode(chain[0].stored()[1].header).content_id.hex())
    )
    proof = json.loads(file.read_text())
    verify = ["verify", str(file), "--root", proof["proof"]["root"]]
    assert main(verify) == 0
    file.write_text(json.dumps(proof | {"blob": "0x0000" + proof["blob"][6:]}))
    assert main(verify) != 0

    node = new_node("restored")
    archive("restore", "--store", str(node.folder / "data" / "store"), "--days", "2")
    assert read(start(node), 5) == (PAYLOADS, [])
