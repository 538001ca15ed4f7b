"""Requests for replicas and their answers, over HTTP and WebSocket."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from luxrelay.bus.proofs.storage_receipt import (
    NONCE_BYTES,
    PEER_ID_PATTERN,
    REPLICAS_MAX,
    TIMEOUT_MAX_MS,
    TIMEOUT_MS,
    ReplicaRequest,
    ReplicatedAnswer,
)
from luxrelay.bus.verdict import Receipt
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.json_objects import JsonObject, json_field
from luxrelay.node.api.http.json_types import BOOLEAN, HEX, checked, unchecked
from luxrelay.node.api.http.parameters import Param, ParameterForm, hex_of, whole
from luxrelay.node.cluster.replicas.replicas import WantedReplicas

_PEER_IDS: Final = ParameterForm(
    {
        "type": "string",
        "pattern": f"^{PEER_ID_PATTERN}(,{PEER_ID_PATTERN}){{0,{REPLICAS_MAX - 1}}}$",
    },
    lambda text: tuple(text.split(",")),
)
REPLICA_PARAMS: Final = (
    Param(
        name="replicas",
        kind=whole(1, REPLICAS_MAX),
        sentence="Answer when this many relays have signed a storage receipt for every message. "
        "Without it, defaultReplicas of /v1/limits applies; 1 alone gets no signatures.",
    ),
    Param(
        name="nonce",
        kind=hex_of(NONCE_BYTES),
        sentence="With replicas: 16 random bytes that the signatures cover; zeros by default.",
    ),
    Param(
        name="relays",
        kind=_PEER_IDS,
        sentence="With replicas: the peer ids that count, with commas between them; by default "
        "replicaRelays of /v1/limits.",
    ),
    Param(
        name="timeout_ms",
        kind=whole(1, TIMEOUT_MAX_MS),
        sentence=f"With replicas: how long to wait for them; {TIMEOUT_MS} by default.",
    ),
)


def request_of_query(values: Mapping[str, Any]) -> WantedReplicas:
    """Return what the `REPLICA_PARAMS` ask for; None without them.

    Raises:
        GatewayError: they do not fit together.

    """
    given = {p.name: values[p.name] for p in REPLICA_PARAMS if values[p.name] is not None}
    if given == {"replicas": 1}:
        return 1
    return _request({"replicas": None, **given}) if given else None


_RELAYS: Final = checked(
    lambda x: isinstance(x, list) and all(isinstance(each, str) for each in x), "a list of peer ids"
)


class ReplicaMembers(JsonObject):
    """The members of a publish message that ask for replicas; `ReplicaRequest` has the ranges."""

    relays: tuple[str, ...] = json_field(_RELAYS.then(tuple), ())
    nonce: bytes = json_field(HEX, bytes(NONCE_BYTES))
    replicas: object = json_field(unchecked(), None)
    timeout_ms: object = json_field(unchecked(), TIMEOUT_MS)
    proof: bool = json_field(BOOLEAN, False)


def wanted_of_json(members: Mapping[str, Any]) -> WantedReplicas:
    """Return what the `ReplicaMembers` of a message ask for; raises as `request_of_json` does."""
    if not members:
        return None
    request = request_of_json(members)
    return 1 if request.replicas == len(members) == 1 else request


def request_of_json(message: Mapping[str, Any]) -> ReplicaRequest:
    """Return what a publish message asks for.

    Raises:
        GatewayError: a member has another form.

    """
    own = {name: message[name] for name in ReplicaMembers.names if name in message}
    return _request(vars(ReplicaMembers.decode(own)))


def _request(fields: Mapping[str, Any]) -> ReplicaRequest:
    try:
        return ReplicaRequest(**fields)
    except ValueError as error:
        raise GatewayError(f"expected {error}", where="replicas") from None


def answer_json(answer: ReplicatedAnswer, receipts: Sequence[Receipt]) -> dict[str, Any]:
    """Return the members of a response or of a problem, with the corrected ``receipts``."""
    return {
        "receipts": [each.to_json() for each in receipts],
        "storageReceipts": [each.to_json() for each in answer.storage_receipts],
        "relays": list(answer.relays),
    }
