"""Relays with default limits carry a token's messages at full speed, and warn when they evict."""

import json
import re
import subprocess
import sys
import time
import urllib.request

import pytest

from luxrelay import LaneSigner, RelayClient, SigningKey
from luxrelay.bus import topic_namespace
from luxrelay.node.core.access.tokens import TokenFile

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("open_relays")]
TOPIC = "/chat/1/room"


def now_ms():
    return time.time_ns() // 1_000_000


def started(node):
    node.sections["limits"] = {}
    node.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
    runtime = node.start()
    token, _ = TokenFile(node.folder / "data", 10).new("t", ("read", "publish"), now_ms())
    return runtime, RelayClient(runtime.gateway, token=token, timeout_s=120)


def page(runtime, path):
    with urllib.request.urlopen(f"http://{runtime.http}{path}", timeout=60) as answer:
        return answer.read().decode()


def test_a_token_s_burst_reaches_a_peer_that_names_the_relay(new_node, eventually):
    """The peer has no sync peers, and 6,000 messages are twice the burst of an untrusted peer."""
    first, client = started(new_node("first"))
    node = new_node("second")
    node.sections["gossip"]["peers"] = first.gossip[:1]
    second, reader = started(node)
    signer = LaneSigner(SigningKey.generate(), topic_namespace(TOPIC))
    with client, reader:

        def is_forwarded():
            client.publish([signer.sign(b"", now_ms())])
            return reader.head(signer.namespace_id).latest_seq

        eventually(is_forwarded, 60)
        batches = [[signer.sign(b"x", now_ms()) for _ in range(250)] for _ in range(24)]
        assert all(receipt.stored for batch in batches for receipt in client.publish(batch))
        last = signer.next_seq - 1
        eventually(lambda: reader.head(signer.namespace_id).latest_seq == last, 120)
    refused = re.findall(
        r"^luxrelay_rate_limited_total\S* (\S+)$", page(second, "/metrics"), re.MULTILINE
    )
    assert set(map(float, refused)) == {0}


def test_eviction_before_the_ttl_is_in_the_log_the_health_page_and_doctor(new_node, eventually):
    node = new_node("relay")
    node.sections["store"]["namespace_quota_bytes"] = 1 << 20
    runtime, client = started(node)
    signer = LaneSigner(SigningKey.generate(), topic_namespace(TOPIC))
    assert json.loads(page(runtime, "/healthz"))["problems"] == []
    with client:
        for _ in range(30):
            assert client.publish([signer.sign(bytes(50_000), now_ms())])[0].stored
    (problem,) = eventually(lambda: json.loads(page(runtime, "/healthz"))["problems"], 30)
    assert (problem["check"], problem["failing"]) == ("evicting", False)
    cause = f"the quota of '{TOPIC}' is full"
    assert cause in problem["text"]
    eventually(lambda: cause in (node.folder / "log").read_text(), 30)
    command = [sys.executable, "-m", "luxrelay", "doctor", "--gateway", runtime.gateway]
    said = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    assert cause in said.stdout


def test_the_health_page_warns_before_lanes_run_out(new_node):
    node = new_node("relay")
    node.sections["store"]["lanes_max"] = 10
    runtime, client = started(node)
    warned = []
    with client:
        for _ in range(10):
            signer = LaneSigner(SigningKey.generate(), topic_namespace(TOPIC))
            assert client.publish([signer.sign(b"x", now_ms())])[0].stored
            warned += json.loads(page(runtime, "/healthz"))["problems"]
    assert [(x["check"], x["failing"]) for x in warned] == [("lanes", False)] * 3
    assert warned[-1]["text"] == "10 of 10 lanes have messages; new senders and topics are refused"
