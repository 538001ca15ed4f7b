"""An archive that goes on for ever keeps its JVM, and replaces one that has died."""

import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import psutil
import pytest
from deltalake import DeltaTable

from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.sync import PublishItem, RelaySyncClient

pytestmark = [pytest.mark.spark, pytest.mark.long]
PARENT = topic_namespace("/chat/1/room")


def test_each_message_is_archived_once_over_restarts_of_spark(
    new_node: Any, eventually: Any, tmp_path: Path
) -> None:
    """The JVM is killed after the second, and the command keeps no socket of it."""
    at, signer = new_node("relay").start(), LaneSigner(SigningKey.generate(), PARENT)
    table, jvms, sockets = str(tmp_path / "archive" / "messages"), set(), []
    words = ["archive", "ingest", "--relay", at.sync, "--out", str(tmp_path / "archive")]
    words += ["--every", "1"]

    def archived() -> list[int]:
        assert process.poll() is None
        if not DeltaTable.is_deltatable(table):
            return []
        return sorted(
            DeltaTable(table).to_pyarrow_dataset().to_table(columns=["seq"])["seq"].to_pylist()
        )

    with subprocess.Popen([sys.executable, "-m", "luxrelay", *words]) as process:
        try:
            for count in (1, 2, 3, 4):
                one = signer.sign(b"a", time.time_ns() // 1_000_000)
                with RelaySyncClient(at.sync) as client:
                    client.publish(
                        [PublishItem(header=one.header, blob=one.blob, parent_id=PARENT)]
                    )
                eventually(lambda count=count: len(archived()) >= count, 600)
                command = psutil.Process(process.pid)
                jvms |= {each.pid for each in command.children()}
                sockets.append(len(command.net_connections()))
                if count == 2:
                    assert len(jvms) == 1
                    command.children()[0].kill()
            assert archived() == [1, 2, 3, 4]
        finally:
            process.send_signal(signal.SIGINT)  # PySpark has not taken it over
    assert (process.returncode, len(jvms)) == (0, 2)
    assert sockets[-1] < sockets[0] + 3
