"""Two ways to put messages into a `NodeProcess`: the command `pub`, and its sync port."""

import time

from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import DataFolder, read_runtime
from luxrelay.sync import PublishItem, RelaySyncClient


def with_gateway(node):
    """Give a node that has not started a gateway, and a token for `gateway_of`."""
    node.sections.setdefault("gateway", {"listen": "127.0.0.1:0", "admin_listen": ""})
    DataFolder(node.folder / "data").identity()
    text, _ = TokenFile(node.folder / "data", 8).new("pub", ["read", "publish"], 0)
    (node.folder / "pub.token").touch(0o600)
    (node.folder / "pub.token").write_text(text)
    return node


def gateway_of(node):
    """Return the options with which a command reaches a running node of `with_gateway`."""
    address = read_runtime(node.folder / "data").gateway
    return ["--gateway", address, "--token-file", str(node.folder / "pub.token")]


def over_sync_port(address, topic, *payloads, bound_network=""):
    """Return the receipts of a new sender's messages."""
    signer = LaneSigner(SigningKey.generate(), topic_namespace(topic), bound_network=bound_network)
    signed = [signer.sign(each, time.time_ns() // 1_000_000) for each in payloads]
    with RelaySyncClient(address) as relay:
        return relay.publish(
            [PublishItem(header=x.header, blob=x.blob, parent_id=x.parent) for x in signed]
        )
