"""A relay for the Spark sink, with default limits, and the files that a task reads."""

import time
from collections import defaultdict
from typing import Any

from ports import held_port

from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import Query, connect
from luxrelay.keyfile import create_key_file
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import DataFolder


class SinkRelay:
    """Carries every topic unless ``topics`` names some; its gateway's port survives a restart."""

    def __init__(self, node: Any, topics: list[str] | None = None) -> None:
        """Start the node."""
        self.node = node
        gateway = {"listen": f"127.0.0.1:{held_port()}", "admin_listen": ""}
        node.sections |= {"limits": {}, "gateway": gateway}
        if topics is None:
            node.sections["gossip"]["carry"] = "open"
        node.topics = topics or []
        data = node.folder / "data"
        DataFolder(data).identity()
        self.token, _ = TokenFile(data, 10).new(
            "spark", ("read", "publish"), time.time_ns() // 10**6
        )
        self.key = SigningKey.generate()
        create_key_file(node.folder / "sink.pem", self.key)
        (node.folder / "token").write_text(self.token + "\n")
        runtime = node.start()
        self.sync: str = runtime.sync
        self.connection = connect(runtime.gateway, self.token, connect_s=120)
        self.options = {
            "gateway": runtime.gateway,
            "tokenFile": str(node.folder / "token"),
            "keyFile": str(node.folder / "sink.pem"),
        }

    def lanes(self, topic: str) -> dict[bytes, list[bytes]]:
        """Return the payloads of a topic by sender's key; each lane is whole and uncontended."""
        lanes = defaultdict(list)
        with self.connection.client() as client:
            for head in list(client.heads(topic_namespace(topic))):
                for each in client.messages(Query(namespace_id=head.namespace_id)):
                    lanes[each.header.sender_pub_key].append((each.header.seq, each.blob))
        for held in lanes.values():
            assert [seq for seq, _ in held] == list(range(1, len(held) + 1))
        return {key: [blob for _, blob in held] for key, held in lanes.items()}

    def payloads(self, topic: str) -> list[bytes]:
        """Return all payloads of a topic, sorted."""
        return sorted(blob for held in self.lanes(topic).values() for blob in held)
