"""A group that is judged as one gets, at a node's doors, what each of its messages would."""

import re
import time
import urllib.request
from collections.abc import Callable
from typing import Any

import pytest

from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.client import LaneSigner, RelayClient
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.sync import RelaySyncClient

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("open_relays")]
PARENT = topic_namespace("/chat/1/room")
BURST = 6
LIMITS = {"sender_messages_per_s": 1, "burst_s": BURST}
"""The lowest rate: a further message fits only after a second."""


def now_ms() -> int:
    """The wall clock."""
    return time.time_ns() // 1_000_000


def started(node: Any) -> tuple[Any, RelayClient]:
    """Start a node with a gateway; return where it listens, and a client that may publish."""
    node.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
    runtime = node.start()
    token, _ = TokenFile(node.folder / "data", 10).new("tester", ("read", "publish"), now_ms())
    return runtime, RelayClient(runtime.gateway, token=token, timeout_s=60)


def stored(address: str, signer: LaneSigner) -> list[int]:
    """Return the sequences that a node holds of a lane."""
    with RelaySyncClient(address) as relay:
        pages = list(relay.iter_pages(signer.namespace_id))
    return [MsgHeader.decode(each.header).seq for page in pages for each in page.messages]


def verdicts(address: str, door: str) -> dict[str, int]:
    """Return how many messages of a door got each code."""
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=60) as answer:
        page = answer.read().decode()
    rows = re.findall(
        rf'^luxrelay_verdicts_total{{code="(\w+)",door="{door}".*}} (\S+)$', page, re.MULTILINE
    )
    return {code: int(float(count)) for code, count in rows if float(count)}


def test_of_a_batch_above_the_rate_exactly_the_first_are_stored(
    new_node: Callable[[str], Any],
) -> None:
    """Each of the rest is told when to come again."""
    node = new_node("relay-1")
    node.sections["limits"] |= LIMITS
    runtime, client = started(node)
    signer = LaneSigner(SigningKey.generate(), PARENT)

    with client:
        receipts = client.publish([signer.sign(b"%d" % n, now_ms()) for n in range(BURST + 4)])

    assert [each.stored for each in receipts] == [True] * BURST + [False] * 4
    assert all(0 < each.retry_after_ms <= 1_000 for each in receipts[BURST:])
    assert stored(runtime.sync, signer) == list(range(1, BURST + 1))


def test_of_a_batch_with_one_broken_rule_only_that_message_is_refused(
    new_node: Callable[[str], Any],
) -> None:
    """It names a policy that is not in force, in the middle of its lane's run."""
    runtime, client = started(new_node("relay-1"))
    signer = LaneSigner(SigningKey.generate(), PARENT)
    right, batch = signer.policy_hash, []
    for policy_hash in (right, right, b"\x07" * 32, right, right):
        signer.policy_hash = policy_hash
        batch.append(signer.sign(b"%d" % signer.next_seq, now_ms()))

    with client:
        receipts = client.publish(batch)

    assert [each.stored for each in receipts] == [True, True, False, True, True]
    assert "policy" in receipts[2].reason
    assert not receipts[2].retry_after_ms
    assert stored(runtime.sync, signer) == [1, 2, 4, 5]


def test_of_gossip_above_the_rate_the_first_are_stored(
    new_node: Callable[[str], Any], eventually: Callable[..., Any]
) -> None:
    """The burst, and no more than the rate adds while the batch is on its way."""
    first, second = new_node("relay-1"), new_node("relay-2")
    first.sections["sync"]["reconcile_stream"] = False  # history is not measured by rates
    entry, client = started(first)
    second.sections["gossip"]["peers"] = [entry.gossip[0]]
    second.sections["limits"] |= LIMITS
    other = second.start()
    signer, count = LaneSigner(SigningKey.generate(), PARENT), 10 * BURST

    with client:
        eventually(lambda: min(client.described("/v1/peers")["mesh"].values()), 60)
        began = time.monotonic()
        receipts = client.publish([signer.sign(b"%d" % n, now_ms()) for n in range(count)])
    eventually(lambda: sum(verdicts(other.http, "gossip").values()) >= count, 60)
    added = int(time.monotonic() - began)
    judged = verdicts(other.http, "gossip")
    taken = judged.get("ok", 0)
    held = eventually(lambda: len(found := stored(other.sync, signer)) >= taken and found, 60)

    assert all(each.stored for each in receipts)
    assert judged == {"ok": taken, "rate_limited": count - taken}
    assert BURST <= len(held) <= BURST + added
    assert held[:BURST] == list(range(1, BURST + 1))
