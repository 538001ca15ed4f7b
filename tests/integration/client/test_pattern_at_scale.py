"""One pattern stream of thousands of topics, over a restart of the reader and a lost relay."""

import os
import re
import shutil
from urllib.request import urlopen

import pytest

from luxrelay import Client, LaneSigner, SigningKey, connect
from luxrelay.bus import MsgHeader, topic_namespace
from luxrelay.client import Live, Reconnected
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.folder import DataFolder, read_runtime
from luxrelay.node.store import IncomingMessage, RelayStore

from .conftest import PATIENCE_S, now_ms, started
from .test_patterns import put

pytestmark = pytest.mark.slow
COUNT = int(os.environ.get("LUXRELAY_TOPICS", "4500"))
"""More positions than one frame takes, and more lanes than a plain stream follows."""


def fill(folder, signers):
    with RelayStore.open(folder, now_ms=now_ms()) as store:
        TopicDirectory(store).learn(signers)
        signed = [each.sign(b"stored", now_ms()) for each in signers.values()]
        messages = [
            IncomingMessage(
                header=MsgHeader.decode(x.header),
                blob=x.blob,
                parent=x.parent,
                received_at=now_ms(),
            )
            for x in signed
        ]
        store.put_many(messages, now_ms())


@pytest.mark.long
def test_positions_of_all_topics_resume_without_a_repeat(new_node, tmp_path):
    key, names = SigningKey.generate(), [f"/fleet/1/{n}" for n in range(COUNT + 2)]
    signers = {name: LaneSigner(key, topic_namespace(name)) for name in names}
    fill(tmp_path / "store", dict(list(signers.items())[:COUNT]))
    nodes, relays = [new_node("first"), new_node("second")], []
    for node in nodes:
        node.write_config()
        DataFolder(node.folder / "data").identity()
        shutil.copytree(tmp_path / "store", node.folder / "data" / "store")
        relays.append(started(node, gossip={"carry": "open"}))
    events = []
    both = connect([each.url for each in relays], failover_s=PATIENCE_S)
    options = {
        "pattern": "/fleet/1/*",
        "position": tmp_path / "position",
        "on_event": events.append,
    }

    def publish(topics, to):
        for name in topics:
            message = signers[name].sign(b"new", now_ms())
            for relay in to:
                put(relay, name, message)

    def take(subscriber, count):
        found = {subscriber.receive(PATIENCE_S).topic for _ in range(count)}
        subscriber.ack()
        return found

    with Client(both) as client, client.subscribe(**options) as subscriber:
        assert take(subscriber, COUNT) == set(names[:COUNT])
    publish(away := {names[0], names[COUNT]}, relays)
    with Client(both) as client, client.subscribe(**options) as subscriber:
        assert take(subscriber, 2) == away
        nodes[0].kill()
        publish(later := {names[1], names[COUNT + 1]}, relays[1:])
        assert take(subscriber, 2) == later
    assert {type(each) for each in events} <= {Live, Reconnected}
    with urlopen(f"http://{read_runtime(nodes[1].folder / 'data').http}/metrics") as answer:
        (sent,) = re.findall(
            r"^luxrelay_gateway_messages_told_total (.*)", answer.read().decode(), re.MULTILINE
        )
    assert float(sent) < 10  # the client would hide repeats
