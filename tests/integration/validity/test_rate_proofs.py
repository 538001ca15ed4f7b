"""Rate limit proofs of channels over a running relay, inside it and through its gateway."""

import hashlib
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from luxrelay import AsyncChannel, connect
from luxrelay.channel import Counting, MessageReceived, RateLimitConfig, create_reliable_channel
from luxrelay.channel.runtime.remote import RemoteMessaging
from luxrelay.channel.wire import HistoryEntry, SdsMessage
from luxrelay.client import AsyncRelayClient
from luxrelay.node import load_config
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import DataFolder
from luxrelay.node.node import Node
from luxrelay.testing.messages import signing_key

pytestmark = pytest.mark.slow
TOPIC = "/chat/1/room"


class Proofs:
    """A proof is the payload's hash."""

    def prove(self, payload: bytes, *_: int) -> bytes:
        """Return it."""
        return hashlib.sha256(payload).digest()

    def verify(self, payload: bytes, proof: bytes, _: int) -> bool:
        """Check it; like a real library, raise on one that does not parse."""
        if len(proof) != 32:
            raise ValueError("not a proof")
        return proof == self.prove(payload)


PACE = RateLimitConfig(enabled=True, counting=Counting.EVERY_SEGMENT, proof_provider=Proofs())


@asynccontextmanager
async def running(described: Any) -> AsyncIterator[tuple[Node, RemoteMessaging, Any]]:
    """Yield a relay in this process, a transport through its gateway, and a connection."""
    described.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
    described.write_config()
    folder = described.folder / "data"
    DataFolder(folder).identity()
    token, _ = TokenFile(folder, 8).new("test", ["read", "publish"], 0)
    node = Node(load_config(described.config))
    with trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            gateway = (await nursery.start(node.run)).gateway
            async with AsyncRelayClient(gateway, token=token) as client:
                yield (
                    node,
                    RemoteMessaging(client, signing_key(number=1)),
                    connect(gateway, token=token),
                )
            nursery.cancel_scope.cancel()


def opened(transport: Any, name: str, pace: RateLimitConfig | None = PACE) -> Any:
    """Return a channel to be entered."""
    return create_reliable_channel(transport, "main", TOPIC, name, rate_limit_config=pace)


async def received(channel: Any) -> bytes:
    """Return the next payload."""
    async for event in channel.events():
        if isinstance(event, MessageReceived):
            return event.message
    raise AssertionError


def test_proofs_cross_every_transport(new_node: Callable[[str], Any]) -> None:
    """Late joiners fetch proven history, and a participant without a provider can read."""
    large = bytes(range(256)) * 600

    async def main() -> None:
        async with (
            running(new_node("relay")) as (node, remote, relay),
            opened(node, "inside") as inside,
            opened(remote, "outside") as outside,
            opened(remote, "reader", None) as reader,
        ):
            await inside.send(large)
            assert await received(outside) == await received(reader) == large
            async with opened(node, "late") as late, opened(remote, "later") as later:
                await outside.send(b"reply")
                assert await received(inside) == b"reply"
                assert await received(late) == await received(later) == large
            async with AsyncChannel(TOPIC, "app", relay=relay, rate_limit_config=PACE) as app:
                assert (await anext(app)).message == large
                await app.send("hello")
                assert await received(inside) == b"hello"

    trio.run(main)


def test_a_message_without_a_valid_proof_is_dropped(new_node: Callable[[str], Any]) -> None:
    """Also when a proven message names it as history, so that it is fetched."""

    def message(name: str, *history: HistoryEntry) -> bytes:
        return SdsMessage(
            sender_id="other",
            message_id=name,
            channel_id="main",
            lamport_timestamp=time.time_ns() // 10**6,
            causal_history=history,
            content=b"x",
        ).encode()

    async def main() -> None:
        async with (
            running(new_node("relay")) as (node, remote, _),
            opened(node, "inside") as inside,
            opened(remote, "outside") as outside,
        ):
            for proof in (b"", b"short", bytes(32)):
                receipt = await remote.send(TOPIC, message("unproven"), proof=proof)
            naming = message("proven", HistoryEntry("unproven", receipt.hint, "other"))
            await remote.send(TOPIC, naming, proof=Proofs().prove(naming))
            for stats in (inside.session.stats, outside.session.stats):
                while stats.unproven < 4:  # three as they arrive, and the fetched one
                    assert not stats.bad_segments, "its content was delivered"
                    await trio.sleep(0.02)

    trio.run(main)
