"""Both sides of GetSeal."""

import re
from collections.abc import Callable

from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.base.proto.relay_sync_pb2_grpc import RelaySyncStub
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.bus.proofs.storage_receipt import PEER_ID_PATTERN
from luxrelay.bus.seals.collect import FETCH_S, SealAnswer, SealRequest
from luxrelay.bus.seals.seal import CURSOR_BYTES_MAX, SealPeriod
from luxrelay.bus.topics.patterns import is_name
from luxrelay.errors import SyncArgumentError
from luxrelay.sync.rpc.connection import RelayConnection

Sealer = Callable[[SealRequest], SealAnswer]


def ask_seal(client: RelayConnection, request: SealRequest) -> SealAnswer:
    """Return one part of a seal, unverified.

    Raises:
        SyncUnreachableError: no answer in time.
        SyncRemoteError: the signer cannot be reached or refuses.

    """
    asked = pb.SealRequest(
        parent_id=request.topic,
        since_ms=request.period.since_ms,
        until_ms=request.period.until_ms,
        signer=request.signer,
        start=request.start,
        topic=request.name,
    )
    timeout_s = client.config.call_s + FETCH_S * bool(request.signer)
    found = client._unary(lambda x: RelaySyncStub(x).GetSeal(asked, timeout=timeout_s))  # noqa: SLF001
    return SealAnswer(found.note, dict(found.signers))


def get_seal(sealer: Sealer, request: pb.SealRequest) -> pb.SealPart:
    """Return the answer to a request whose topic the caller may read."""
    is_signer = not request.signer or re.fullmatch(PEER_ID_PATTERN, request.signer)
    fits = len(request.parent_id) == NAMESPACE_BYTES and len(request.start) <= CURSOR_BYTES_MAX
    if not (is_signer and fits and (is_name(request.topic) or not request.topic)):
        raise SyncArgumentError("the topic, signer or start is malformed", where="SealRequest")
    period = SealPeriod(request.since_ms, request.until_ms)
    asked = SealRequest(request.parent_id, period, request.signer, request.start, request.topic)
    found = sealer(asked)
    return pb.SealPart(note=found.note, signers=found.signers)
