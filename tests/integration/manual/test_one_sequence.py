"""The page for clients of LP-6421 alone works as it stands, and such a client is not misled."""

import shlex
import subprocess
import sys
import time

import pytest

from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.sync import PublishItem, RelaySyncClient

from .test_docs_commands import blocks

pytestmark = pytest.mark.slow
PAGE, TOPIC, LANED = "docs/development/one-sequence.md", "/ledger/1/entries", "/chat/1/room"


def test_a_generated_client_reads_one_sequence_and_is_told_of_lanes(new_node, tmp_path):
    node = new_node("relay")
    node.topics = [TOPIC, LANED]
    at, (writer, reader) = node.start(), blocks(PAGE, "python")

    def python(*words):
        words = [each.replace("127.0.0.1:9641", at.sync) for each in words]
        line = [sys.executable, *words]
        return subprocess.run(line, cwd=tmp_path, capture_output=True, text=True, check=False)

    (tmp_path / "plain.proto").write_text(blocks(PAGE, "proto")[0])
    assert python(*shlex.split(blocks(PAGE, "sh")[0])[1:]).returncode == 0
    read = python("-c", reader, python("-c", writer).stdout.strip())
    assert read.stdout.splitlines() == ["opened", "paid", "closed", "number 3 is closed"], read

    parent = topic_namespace(LANED)
    empty = python("-c", reader, parent.hex())
    assert (empty.returncode, empty.stdout) == (0, "")
    signer = LaneSigner(SigningKey.generate(), parent)
    made = signer.sign(b"in a lane", time.time_ns() // 1_000_000)
    with RelaySyncClient(at.sync) as client:
        client.publish([PublishItem(header=made.header, blob=made.blob, parent_id=parent)])
        assert not client.sync_page(parent).messages, "LuxRelay's own callers know of lanes"
    refused = python("-c", reader, parent.hex()).stderr
    assert "FAILED_PRECONDITION" in refused
    assert signer.namespace_id.hex() in refused
