"""Relays that know one bootstrap address and list nobody."""

import signal
import time

import pytest
from relay_pages import get

from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.cli.main import main
from luxrelay.client import Client, LaneSigner
from luxrelay.gossip.announcements import INLINE_BLOB_MAX
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.sync import PublishItem, RelaySyncClient

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("open_relays")]
TOPIC = "/chat/1/room"
PARENT = topic_namespace(TOPIC)
DAY_MS = 86_400_000


def now_ms():
    return time.time_ns() // 1_000_000


def relay(new_node, name, bootstrap=None):
    """Return a relay whose periodic comparison never comes, so that only repair can help it."""
    node = new_node(name)
    node.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
    node.sections["sync"] |= {"reconcile_interval_ms": DAY_MS, "start_wait_ms": 0}
    if bootstrap is not None:
        node.sections["gossip"]["bootstrap"] = [bootstrap.gossip[0]]
    return node


def spoke(new_node, name, hub):
    """Return a relay that is connected to the hub alone, as one behind a NAT."""
    node = relay(new_node, name, hub)
    node.sections["gossip"] |= {"exchange": False, "silence_max_ms": 0}
    return node


def publish(at, count, parent=PARENT):
    signer = LaneSigner(SigningKey.generate(), parent)
    made = [signer.sign(b"%d" % n, now_ms()) for n in range(count)]
    items = [PublishItem(header=x.header, blob=x.blob, parent_id=parent) for x in made]
    with RelaySyncClient(at.sync) as client:
        for first in range(0, count, 200):
            assert all(each.stored for each in client.publish(items[first : first + 200]))


def stored(at):
    return get(at.http, "/status")[1]["store"]["messages"]


def remembers(node, other):
    text = (node.folder / "data" / "peers.json").read_text()
    return other.gossip[0].partition("/p2p/")[0] in text


def test_a_killed_relay_finds_its_peers_without_the_bootstrap_relay(new_node, eventually):
    first = relay(new_node, "first")
    bootstrap = first.start()
    staying, node = relay(new_node, "staying", bootstrap).start(), relay(new_node, "n", bootstrap)
    node.start()
    eventually(lambda: remembers(node, staying))
    first.kill()
    node.kill()
    publish(staying, 3)

    at = node.start()  # at another port, so it is the one that must dial

    eventually(lambda: stored(at) == 3)


def has_mesh(at):
    meshes = get(at.http, "/status")[1]["mesh"]
    return any(size for name, size in meshes.items() if "/namespace/" in name)


def health(at):
    code, page = get(at.http, "/healthz")
    return code, [each["check"] for each in page["problems"]]


def trouble_of_history(at, topic=TOPIC):
    code, page = get(at.gateway, f"/v1/history?topic={topic}")
    assert code == 200, page
    return page.get("impaired", {}).get("history", {}).get("trouble")


def test_a_newcomer_is_ready_once_it_has_the_past(new_node, eventually):
    """There is more than one comparison fetches."""
    hub = relay(new_node, "hub").start()
    publish(hub, 10_500)

    at = spoke(new_node, "new", hub).start()

    eventually(lambda: health(at)[0] == 200)
    assert stored(at) == 10_500


def test_a_newcomer_that_nobody_serves_is_ready_in_time_and_says_so(new_node, eventually):
    gone = relay(new_node, "gone")
    node = spoke(new_node, "new", gone.start())
    gone.kill()
    node.sections["sync"]["refill_wait_ms"] = 1

    at = node.start()

    eventually(lambda: health(at) == (200, ["unfilled", "refill"]))
    assert trouble_of_history(at) == "unfilled"


def test_the_first_relay_marks_its_history_while_its_peers_are_away(new_node, eventually):
    first = relay(new_node, "first")
    first.sections["gossip"]["silence_max_ms"] = 2000
    other = (node := relay(new_node, "other", at := first.start())).start()
    eventually(lambda: (first.folder / "data" / "peers.json").exists() and remembers(first, other))

    node.kill()

    eventually(lambda: health(at) == (200, ["cut-off"]) and trouble_of_history(at) == "cut-off")
    node.start()
    eventually(lambda: health(at) == (200, []) and trouble_of_history(at) is None)


def test_what_a_returning_relay_brings_reaches_those_it_is_not_connected_to(new_node, eventually):
    hub = relay(new_node, "hub").start()
    far, node = spoke(new_node, "far", hub).start(), relay(new_node, "returning")
    eventually(lambda: health(far) == (200, []))
    publish(node.start(), 5)
    node.kill()
    node.sections["gossip"] |= {"bootstrap": [hub.gossip[0]], "exchange": False}

    node.start()

    eventually(lambda: stored(far) == 5)


def test_what_a_relay_has_throttled_is_fetched(new_node, eventually):
    hub = relay(new_node, "hub").start()
    node = spoke(new_node, "strict", hub)
    node.sections["limits"]["namespace_messages_per_s"] = 2
    at = node.start()
    eventually(lambda: health(at) == (200, []))

    publish(hub, 300)

    eventually(lambda: stored(at) == 300)
    eventually(lambda: trouble_of_history(at) is None)


def test_following_fetches_a_topics_past_and_marks_it_meanwhile(new_node, eventually, monkeypatch):
    other, hub_node = "/chat/1/other", relay(new_node, "hub")
    hub_node.topics.append(other)
    publish(hub := hub_node.start(), 7, topic_namespace(other))
    node = spoke(new_node, "spoke", hub)
    node.sections["gateway"]["admin_listen"] = "127.0.0.1:0"
    at = node.start()
    token, _ = TokenFile(node.folder / "data", 10).new("op", ["admin"], now_ms())
    monkeypatch.setenv("LUXRELAY_TOKEN", token)
    follow = ["namespace", "follow", "--topic", other, "--gateway", at.admin]
    eventually(lambda: health(at) == (200, []) and trouble_of_history(at) is None)

    hub_node.process.send_signal(signal.SIGSTOP)
    try:
        eventually(lambda: main(follow) == 0)  # the relay reads new tokens once a second
        assert (trouble_of_history(at, other), trouble_of_history(at)) == ("repair", None)
        eventually(lambda: health(at) == (200, ["repair"]))
    finally:
        hub_node.process.send_signal(signal.SIGCONT)

    eventually(lambda: trouble_of_history(at, other) is None)
    assert stored(at) == 7


def test_a_burst_of_the_operators_client_is_not_throttled_by_a_peer(new_node, eventually):
    """The peer fetches nothing, so all of it comes by gossip."""
    hub_node = relay(new_node, "hub")
    hub_node.sections["limits"] = {"burst_s": 1}
    hub = hub_node.start()
    token, _ = TokenFile(hub_node.folder / "data", 10).new("app", ["publish", "read"], now_ms())
    node = spoke(new_node, "peer", hub)
    node.sections["sync"]["reconcile_interval_ms"] = 0
    node.sections["limits"] = {"burst_s": 4}  # a loaded machine delivers in bunches
    at = node.start()
    eventually(lambda: has_mesh(hub))

    with Client(hub.gateway, token) as client:
        for number in range(4_000):
            client.send(TOPIC, f"{number}")

    eventually(lambda: stored(at) == 4_000)


def test_both_ends_warn_of_a_pattern_that_reaches_no_peer(new_node, eventually, capsys):
    def started(node):
        node.patterns = ["/fleet/**"]
        return node.start()

    hub = started(relay(new_node, "hub"))
    eventually(lambda: health(hub) == (200, []))
    at = started(node := spoke(new_node, "spoke", hub))

    eventually(lambda: health(hub) == health(at) == (200, ["patterns"]))
    assert main(["node", "check", "--config", str(node.config)]) == 0
    assert "does not bring the topics of patterns" in "".join(capsys.readouterr())


def test_a_full_pack_travels_with_its_header(new_node, eventually):
    hub_node = relay(new_node, "hub")
    hub = hub_node.start()
    token, _ = TokenFile(hub_node.folder / "data", 10).new("app", ["publish", "read"], now_ms())
    node = spoke(new_node, "peer", hub)
    node.sections["sync"]["reconcile_interval_ms"] = 0
    at = node.start()
    eventually(lambda: has_mesh(hub))

    with Client(hub.gateway, token, pack=True) as client:
        for _ in range(5_000):
            client.send(TOPIC, bytes(100))

    eventually(lambda: stored(at) == stored(hub))
    with Client(at.gateway) as client:
        page = client.history(TOPIC, limit=5_000)
    assert INLINE_BLOB_MAX - 200 < max(each.header.blob_len for each in page) <= INLINE_BLOB_MAX
