"""Two end-to-end checks of the archive that run as standalone programs."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from luxrelay.archive import ArchiveSession, ingest
from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.store import IncomingMessage, RelayStore
from luxrelay.sync import RelaySyncServer, SyncServerConfig

PROGRAMS = Path(__file__).resolve().parents[4] / "shared" / "trials" / "archive"
pytestmark = [
    pytest.mark.spark,
    pytest.mark.slow,
    pytest.mark.regression,
    pytest.mark.skipif(not PROGRAMS.is_dir(), reason="this clone has no shared folder beside it"),
]
PARENT = topic_namespace("/chat/1/room")
LANES, EACH = 15, 100
SEQUENCES_ONLY = """
from luxrelay.archive.source import RelayStreamReader
def lanes_of(call):
    return lambda *given: {key: seq for key, seq in call(*given).items() if len(key) == 40}
RelayStreamReader.initialOffset = lanes_of(RelayStreamReader.initialOffset)
RelayStreamReader.latestOffset = lanes_of(RelayStreamReader.latestOffset)
"""
"""odd.py computes with every value of an offset, which also has the dates of its lanes."""


@pytest.fixture
def relays(spark: ArchiveSession, tmp_path: Path) -> Iterator[list[str]]:
    """Two relays with the same messages, which stand in ``ledger`` too."""
    del spark  # before any gRPC server
    now_ms = time.time_ns() // 10**6
    signers = [LaneSigner(SigningKey.generate(), PARENT) for _ in range(LANES)]
    sent = [signer.sign(b"line %d" % n, now_ms) for n in range(EACH) for signer in signers]
    rows = ({"header": x.header.hex(), "blob": x.blob.hex(), "stored": True} for x in sent)
    (tmp_path / "ledger").write_text("".join(json.dumps(row) + "\n" for row in rows))
    messages = [
        IncomingMessage(
            header=MsgHeader.decode(x.header), blob=x.blob, parent=PARENT, received_at=now_ms
        )
        for x in sent
    ]
    with ExitStack() as stack:
        addresses = []
        for name in ("one", "two"):
            store = stack.enter_context(RelayStore.open(tmp_path / name, now_ms=now_ms))
            store.put_many(messages, now_ms)
            server = RelaySyncServer(store, SyncServerConfig(port=0), clock_ms=lambda: now_ms)
            stack.callback(server.stop, 0)
            addresses.append(f"127.0.0.1:{server.start()}")
        yield addresses


def output(*words: str | Path) -> str:
    """Return what a Python program prints."""
    done = subprocess.run([sys.executable, *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.long
def test_an_independent_check_finds_no_fault_in_any_row(
    spark: ArchiveSession, relays: list[str], tmp_path: Path
) -> None:
    """check.py uses hashlib, PyNaCl and delta-rs alone."""
    ingest(spark, relays=relays, out=tmp_path / "archive", rows_per_batch=2_000)
    said = output(
        PROGRAMS / "check.py", tmp_path / "archive", tmp_path / "ledger", ",".join(relays)
    )
    assert "want 1500 rows 1500 raw 3000 copies {2: 1500} FAULTS {}" in said


def test_the_source_takes_calls_in_odd_order(relays: list[str]) -> None:
    """odd.py names two fixed ports; it gets those of the relays."""
    program = SEQUENCES_ONLY + (PROGRAMS / "odd.py").read_text()
    for fixed, address in zip(("127.0.0.1:22011", "127.0.0.1:22021"), relays, strict=True):
        program = program.replace(fixed, address)
    said = output("-c", program)
    for line in (
        "initial twice equal True 15", "ReadAllAvailable -> 1500", "twice equal -> (True,",
        "read twice 3000 3000", "prepared latest -> True",
        "(relay lost its store) -> False",  # without dates, such a lane is read again
    ):  # fmt: skip
        assert line in said
    raised = re.findall(r"^EXC .*? (\w+Error) ", said, re.MULTILINE)
    assert len(raised) == said.count("EXC ") == 8
    assert set(raised) == {"ArchiveArgumentError", "ArchiveError", "SyncArgumentError"}
