"""A relay whose memory is full refuses publishers, and still copies, serves and ends jobs."""

import re
import sys
import urllib.request
from contextlib import ExitStack, closing
from urllib.error import HTTPError

import pytest
from clusters import Cluster  # in tests/support
from relay_pages import fill, is_ready, messages, now_ms, problems

from luxrelay import Client, connect
from luxrelay.bus import topic_namespace
from luxrelay.cli.main import main
from luxrelay.client import PublisherConfig
from luxrelay.errors import PublishError
from luxrelay.node.api.http.anonymous_streams import FULL_MEMORY_SLOTS
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import read_runtime

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="only Linux")]
TOPIC = "/jobs/1/mail"
LETTERS = f"{TOPIC}/dead-letters"
LIMIT_BYTES = 64 * 1024 * 1024
"""Less than an idle relay uses."""


def test_publishers_move_to_a_peer_and_readers_stay(tmp_path, eventually):
    folder = tmp_path / "cluster"
    topics = [f"--topic={each}" for each in (TOPIC, LETTERS)]
    assert main(["cluster", "init", "--relays", "2", *topics, "--out", str(folder)]) == 0
    config = folder / "relay-1" / "relay.toml"
    config.write_text(
        config.read_text().replace("[node]\n", f"[node]\nmemory_bytes_max = {LIMIT_BYTES}\n")
    )
    token = (folder / "app.token").read_text().strip()
    with closing(Cluster(folder)) as cluster:
        cluster.start(1, 2)
        full, peer = (read_runtime(folder / f"relay-{x}" / "data") for x in (1, 2))
        eventually(lambda: is_ready(full) and is_ready(peer))
        assert "of its 64 MiB of memory" in problems(full)["memory-full"]
        assert not problems(peer).keys() & {"memory", "memory-full"}
        with urllib.request.urlopen(f"http://{full.http}/metrics", timeout=90) as answer:
            metrics = dict(re.findall(r"(?m)^luxrelay_memory_(\w+) (\S+)", answer.read().decode()))
        assert float(metrics["used_bytes"]) > float(metrics["limit_bytes"]) == LIMIT_BYTES

        with Client([full.gateway, peer.gateway], token) as client:
            assert client.publish(TOPIC, "on two disks", timeout_s=90).stored
        hasty = Client(connect(full.gateway, token), config=PublisherConfig(wait_s=2))
        with pytest.raises(PublishError, match="its memory is full"), hasty:
            hasty.publish(TOPIC, "refused")

        with Client(full.gateway, token) as client, client.subscribe(TOPIC) as reader:
            assert reader.receive(90).text == "on two disks"


def test_only_so_many_further_streams_are_taken(new_node, eventually):
    node = new_node("node")
    node.topics = [TOPIC]
    node.sections["node"]["memory_bytes_max"] = LIMIT_BYTES
    node.sections["gateway"] = {"listen": "127.0.0.1:0", "accepts_per_s": 10_000}
    fill(node, messages([b"a job"], parent=topic_namespace(TOPIC)))
    token, _ = TokenFile(node.folder / "data", 1).new("app", ("read",), now_ms())
    at = node.start()
    eventually(lambda: "memory-full" in problems(at))
    url, headers = (
        f"http://{at.gateway}/v1/events?topic={TOPIC}",
        {"Authorization": f"Bearer {token}"},
    )

    def follow():
        return urllib.request.urlopen(urllib.request.Request(url, None, headers), timeout=90)

    with ExitStack() as streams:
        for _ in range(FULL_MEMORY_SLOTS):
            streams.enter_context(follow())
        with pytest.raises(HTTPError, match="503") as refusal:
            follow()
        assert b"memory is full" in streams.enter_context(refusal.value).read()


def test_a_rejected_job_still_becomes_a_dead_letter(new_node, eventually):
    node = new_node("node")
    node.topics = [TOPIC, LETTERS]
    node.sections["node"]["memory_bytes_max"] = LIMIT_BYTES
    node.sections["gateway"] = {"listen": "127.0.0.1:0"}
    fill(node, messages([b"a job"], parent=topic_namespace(TOPIC)))
    token, _ = TokenFile(node.folder / "data", 1).new("app", ("read", "publish"), now_ms())
    at = node.start()
    eventually(lambda: "memory-full" in problems(at))

    with Client(at.gateway, token) as client, client.subscribe(TOPIC, group="mail") as jobs:
        jobs.receive(90).reject("a bug")
        eventually(lambda: client.history(LETTERS).messages)
