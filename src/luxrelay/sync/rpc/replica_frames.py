"""The frames of RelayNode.PublishReplicated, to and from their values."""

from luxrelay.base.proto import relay_node_pb2 as pb
from luxrelay.bus.proofs.storage_receipt import (
    NONCE_BYTES,
    TIMEOUT_MS,
    ReplicaRequest,
    ReplicatedAnswer,
    StorageReceipt,
)
from luxrelay.errors import SyncArgumentError
from luxrelay.sync.rpc.frames import from_receipts, to_receipt


def from_replica_request(items: pb.PublishRequest, wanted: ReplicaRequest) -> pb.ReplicatedRequest:
    """Return the request that publishes the same items with replicas."""
    return pb.ReplicatedRequest(
        items=items.items,
        replicas=wanted.replicas,
        nonce=wanted.nonce,
        relays=wanted.relays,
        timeout_ms=wanted.timeout_ms,
    )


def to_replica_request(frame: pb.ReplicatedRequest) -> ReplicaRequest:
    """Return what a request asks for.

    Raises:
        SyncArgumentError: a field is out of range.

    """
    try:
        return ReplicaRequest(
            replicas=frame.replicas,
            nonce=frame.nonce or bytes(NONCE_BYTES),
            relays=tuple(frame.relays),
            timeout_ms=frame.timeout_ms or TIMEOUT_MS,
        )
    except ValueError as error:
        raise SyncArgumentError(f"expected {error}", where="ReplicatedRequest") from None


def from_replicated(answer: ReplicatedAnswer) -> pb.ReplicatedReceipts:
    """Return the frame of an answer."""
    return pb.ReplicatedReceipts(
        receipts=from_receipts(answer.receipts).receipts,
        storage_receipts=[
            pb.StorageReceipt(relay=each.relay, messages=each.messages, signature=each.signature)
            for each in answer.storage_receipts
        ],
        relays=answer.relays,
        copies=answer.copies,
        shortfall=answer.shortfall,
    )


def to_replicated(frame: pb.ReplicatedReceipts) -> ReplicatedAnswer:
    """Return the unverified answer in a frame; an unknown verdict raises `ValueError`."""
    return ReplicatedAnswer(
        receipts=[to_receipt(each) for each in frame.receipts],
        storage_receipts=[
            StorageReceipt(
                relay=each.relay, messages=tuple(each.messages), signature=each.signature
            )
            for each in frame.storage_receipts
        ],
        relays=list(frame.relays),
        copies=frame.copies,
        shortfall=frame.shortfall,
    )
