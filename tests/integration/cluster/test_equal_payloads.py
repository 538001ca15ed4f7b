"""One large payload in several messages, from a publisher to the reader of another relay."""

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import pytest

from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.sync import PublishItem, RelaySyncClient

if TYPE_CHECKING:
    from tests.conftest import NodeProcess

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("open_relays")]
PARENT = topic_namespace("/chat/1/room")
FILE = b"the same file " * 5_000


def test_each_message_gets_the_payload(
    new_node: Callable[[str], NodeProcess], eventually: Callable[..., Any]
) -> None:
    """Two messages come together, and a third when the payload is there already."""
    there = new_node("first").start()
    second = new_node("second")
    second.sections["gossip"]["peers"] = list(there.gossip)
    here = second.start()
    signer, probe = (LaneSigner(SigningKey.generate(), PARENT) for _ in range(2))

    def item(sender: LaneSigner, blob: bytes) -> PublishItem:
        signed = sender.sign(blob, time.time_ns() // 1_000_000)
        return PublishItem(header=signed.header, blob=blob, parent_id=PARENT)

    with RelaySyncClient(there.sync) as writer, RelaySyncClient(here.sync) as reader:

        def whole() -> int:
            return sum(each.blob == FILE for each in reader.sync_page(signer.namespace_id).messages)

        eventually(lambda: writer.publish([item(probe, b"")])[0].peers_sent)
        writer.publish([item(signer, FILE), item(signer, FILE)])
        eventually(lambda: whole() == 2)
        writer.publish([item(signer, FILE)])
        eventually(lambda: whole() == 3)
