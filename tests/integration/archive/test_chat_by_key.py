"""Real chat with keys and ids, some of it sent twice, goes into a table of the newest lines.

Nothing but ports differs from the generated files. ``LUXRELAY_CHAT_FILE`` names the messages, and
``LUXRELAY_CHAT_LINES`` takes only the first. Tables are read and computed without LuxRelay.
"""

import gzip
import json
import os
import re
import subprocess
import sys
from collections import Counter
from contextlib import closing
from itertools import islice

import pytest
from clusters import Cluster
from deltalake import DeltaTable
from tests.integration.manual.test_docs_commands import blocks

from luxrelay.archive import ArchiveReader, ingest
from luxrelay.cli.main import main
from luxrelay.node.folder import read_runtime

from .test_chat_end_to_end import differences
from .test_source_real_input import CHAT, DATA, LINES
from .test_spark_versions import ROOT, WAIT_S, environment, job, log_of

pytestmark = [
    pytest.mark.spark,
    pytest.mark.slow,
    pytest.mark.long,
    pytest.mark.skipif(not DATA.is_file(), reason="LUXRELAY_CHAT_FILE names no file"),
]
CHANGE_FEED = "docs/how-to/change-feed.md"


def rows_of(path):
    return DeltaTable(path).to_pyarrow_dataset().to_table().to_pylist()


def test_each_line_arrives_once_and_each_author_has_the_newest(spark, tmp_path, eventually):
    with gzip.open(DATA) as file:
        said = [json.loads(x) | {"id": f"line {n}"} for n, x in enumerate(islice(file, LINES))]
    lines = [json.dumps(each).encode() for each in said]
    newest = {each["sender"]: line for each, line in zip(said, lines, strict=True)}
    third, sent = len(lines) // 3, Counter()
    (merge,) = re.findall(r'(?s)MERGE = """(.*?)"""', "".join(blocks(CHANGE_FEED, "python")))
    variables = environment(tmp_path)
    del variables["PYTHONPATH"]  # it hides Delta
    assert not main(["cluster", "init", f"--out={tmp_path / 'relays'}", f"--topic={CHAT}"])

    with closing(Cluster(tmp_path / "relays")) as cluster:
        cluster.start(1, 2, 3)
        relays = [read_runtime(home / "data") for home in sorted(cluster.folder.glob("relay-*"))]
        token = {"LUXRELAY_TOKEN": (cluster.folder / "app.token").read_text().strip()}
        source = {"relays": ",".join(each.sync for each in relays), "subscribe": CHAT}
        source |= {"includeKey": True, "uniqueIds": True, "maxRowsPerTrigger": third * 3 // 2}
        words = ROOT / "tests/support/newest_rows_job.py", json.dumps(source), merge

        def publish(relay, some):
            command = [sys.executable, "-m", "luxrelay", "pub", CHAT, f"--gateway={relay.gateway}"]
            command += ["--key-field=sender", "--id-field=id"]
            subprocess.run(command, input=b"\n".join(some), env=os.environ | token, check=True)
            sent.update(some)

        # The repeats come last, so each would be its author's newest line.
        publish(relays[0], lines[:third])
        publish(relays[1], lines[third : 2 * third] + lines[: 2 * third : 50])
        (tmp_path / "hold").touch()
        with job(tmp_path, variables, *words) as process:
            eventually(lambda: process.poll() is not None or (tmp_path / "held").exists(), WAIT_S)
            assert process.poll() is None, log_of(tmp_path)[-8_000:]
        (tmp_path / "hold").unlink()
        publish(relays[2], lines[2 * third :] + lines[::30])
        with job(tmp_path, variables, *words) as process:
            assert process.wait(WAIT_S) == 0, log_of(tmp_path)[-8_000:]
        ingest(spark, relays=[each.sync for each in relays], out=tmp_path / "archive")

    copied = Counter(row["payload"] for row in rows_of(tmp_path / "all"))
    assert differences(copied, Counter(lines)) == (0, 0)
    table = [(row["key"], row["payload"]) for row in rows_of(tmp_path / "newest")]
    assert sorted(table) == sorted(newest.items())

    query = "SELECT key, id, payload FROM records ORDER BY key_order"
    rows = ArchiveReader(tmp_path / "archive").sql(query).to_pylist()
    assert differences(Counter(row["payload"] for row in rows), sent) == (0, 0)
    firsts = dict.fromkeys((row["key"], row["id"]) for row in rows)
    assert [*firsts] == [(each["sender"], each["id"]) for each in said]
    print(f"{sent.total():,} records, {len(lines):,} lines, {len(newest):,} authors")
