"""The call that publishes with replicas, and verifies the storage receipts of its answer."""

import json
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any
from urllib.parse import urlencode

from luxrelay.bus.proofs.storage_receipt import (
    ReplicaRequest,
    ReplicatedAnswer,
    StorageReceipt,
    replica_request,
)
from luxrelay.bus.verdict import Receipt
from luxrelay.client import calls
from luxrelay.client.calls import Call, GatewayResponse
from luxrelay.client.values import Outgoing
from luxrelay.errors import ClientArgumentError, ClientRemoteError


def checked_request(
    replicas: int | None, trusted_relays: Sequence[str], wait_s: float
) -> ReplicaRequest | None:
    """Return a request with a new nonce; None if no relay has to sign.

    Raises:
        ClientArgumentError: an argument is out of range, or is not a peer id.

    """
    count = 1 if replicas is None else replicas
    try:
        return replica_request(count, trusted_relays, wait_s, secrets.token_bytes)
    except ValueError as error:
        raise ClientArgumentError(
            f"expected {error}",
            where="replicas",
            hint="`luxrelay node id` and /v1/limits show a relay's peer id",
        ) from None


def publish(
    messages: Sequence[Outgoing], replicas: int | None, request: ReplicaRequest | None
) -> Call[list[Receipt]]:
    """Return the call that publishes; without ``replicas`` and ``request`` the relay decides."""
    plain = calls.publish(messages)
    if request is None:
        return plain if replicas is None else replace(plain, target=f"{plain.target}?replicas=1")
    fields = {
        "replicas": request.replicas,
        "nonce": request.nonce.hex(),
        "timeout_ms": request.timeout_ms,
    }
    if request.relays:
        fields["relays"] = ",".join(request.relays)

    def read(answer: GatewayResponse) -> list[Receipt]:
        if "receipts" not in (members := json.loads(answer.body)):
            raise calls.refused(answer)
        return verified_receipts(members, messages, request)

    target = f"{plain.target}?{urlencode(fields)}"
    return replace(plain, target=target, read=read)


def verified_receipts(
    members: Mapping[str, Any], messages: Sequence[Outgoing], request: ReplicaRequest | None
) -> list[Receipt]:
    """Return the receipts of an answer's JSON; a malformed one raises a built-in error.

    Raises:
        ReplicationError: too few relays have signed for a stored message.
        ClientRemoteError: the answer is not one to this request.

    """
    receipts = calls._receipts(members, len(messages))  # noqa: SLF001
    if request is None:
        return receipts
    if "storageReceipts" not in members:
        raise ClientRemoteError(
            "the relay has answered without storage receipts; it may be the only one with the "
            "messages",
            where="publish",
            hint="does a proxy drop the query of POST /v1/messages?",
        )
    return ReplicatedAnswer(
        receipts=receipts,
        storage_receipts=list(map(StorageReceipt.of, members["storageReceipts"])),
        relays=list(map(str, members["relays"])),
        shortfall=str(members["where"]) if members.get("code") == "gateway.replicas" else "",
    ).verified(request, [each.header for each in messages])
