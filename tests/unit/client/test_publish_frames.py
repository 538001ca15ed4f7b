"""Lanes that share a frame, against a socket whose answers the test writes."""

import asyncio
import json
from typing import ClassVar

from luxrelay.bus import SigningKey, VerdictKind, topic_namespace
from luxrelay.bus.proofs.storage_receipt import StorageReceipt, content_ids, peer_text
from luxrelay.bus.verdict import Receipt
from luxrelay.client import LaneSigner
from luxrelay.client.calls import GatewayResponse
from luxrelay.client.core.ports import ReplicaRequirement
from luxrelay.client.io.publish_frames import LaneBatch, PublishFrames
from luxrelay.client.io.runtime import AnyioRuntime
from luxrelay.client.wire.multiplexing import PendingRequest
from luxrelay.errors import ClientUnreachableError, ReplicationError

STORED = Receipt(verdict=VerdictKind.ACCEPT, stored=True, digest=bytes(32)).to_json()


class Socket:
    hello: ClassVar = {}

    def __init__(self, answer, **limits):
        self.answer, self.limits, self.frames = answer, limits, []

    async def exchange(self, frame, _body, _size_bytes):
        self.frames.append(frame["topics"])
        await asyncio.sleep(0)
        status, members = self.answer(frame)
        return PendingRequest(
            print, GatewayResponse(status, {}, json.dumps(members).encode()), members
        )


def stored(frame):
    return 200, {"receipts": [STORED] * len(frame["topics"])}


def batch(topic, payload=b"x", **options):
    signer = LaneSigner(SigningKey.generate(), topic_namespace(topic))
    return LaneBatch([signer.sign(payload, 1)], [topic], **options)


def publish(socket, batches):
    async def main():
        frames = PublishFrames(socket, AnyioRuntime(), "relay")
        return await asyncio.gather(*map(frames.publish, batches), return_exceptions=True)

    return asyncio.run(main())


def test_a_frame_keeps_the_relays_limits_and_a_large_batch_goes_alone():
    socket = Socket(stored, publishItemsMax=2)
    found = publish(socket, [batch("a"), batch("large", bytes(1 << 17)), batch("b"), batch("c")])
    assert sorted(socket.frames) == [["a", "b"], ["c"], ["large"]]
    assert [len(each) for each in found] == [1] * 4


def test_a_refusal_after_which_something_may_be_stored_is_not_retried_here():
    socket = Socket(lambda _: (500, {"code": "gateway.fault"}))
    first, second = publish(socket, [batch("a"), batch("b")])
    assert socket.frames == [["a", "b"]]
    assert first is not second
    assert {(x.status, x.problem["code"]) for x in (first, second)} == {(500, "gateway.fault")}


def test_each_lane_learns_whether_its_frame_has_left():
    def ended(_):
        error = ClientUnreachableError("the connection has ended")
        error.unsent = True
        raise error

    assert [each.unsent for each in publish(Socket(ended), [batch("a"), batch("b")])] == [True] * 2


def test_only_the_lane_without_replicas_fails_and_then_keeps_apart():
    relays = [SigningKey.generate() for _ in range(2)]
    names = tuple(peer_text(each.public_field[1:]) for each in relays)
    wanted = ReplicaRequirement(2, names, 1.0)
    batches = [batch(topic, replicas=wanted) for topic in "ab"]
    ids = content_ids(each.messages[0].header for each in batches)

    def answer(frame):
        nonce, said = bytes.fromhex(frame["nonce"]), stored(frame)[1]
        signed = [StorageReceipt.signed(relays[0], nonce, ids, [0, 1])]
        signed.append(StorageReceipt.signed(relays[1], nonce, ids, [1]))
        return 200, said | {"storageReceipts": [x.to_json() for x in signed], "relays": names}

    socket = Socket(answer)
    short, (whole,), _ = publish(
        socket, [*batches, batch("c", replicas=wanted, lacked_replicas=True)]
    )
    assert socket.frames == [["a", "b"], ["c"]]
    assert (type(short), short.copies, len(short.receipts)) == (ReplicationError, 1, 1)
    assert whole.stored_by == names
