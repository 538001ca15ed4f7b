"""The JSON in which a publisher's unfinished messages outlast its process."""

from base64 import b64decode, b64encode
from collections.abc import Iterable
from typing import Any, Final

from luxrelay.bus import MsgHeader
from luxrelay.bus.crypto.kzg_blob import has_proofs
from luxrelay.bus.records.pack import rows_of
from luxrelay.bus.sidecar import CiphertextType, TFHECiphertext, TFHESidecar
from luxrelay.client.core.lanes.queued import QueuedMessage
from luxrelay.errors import HeaderError, LuxRelayError

_KZG: Final = "kzg:"
"""Marks a saved payload that has proofs; base64 has no colon."""


def encode_state(next_seq: int, messages: Iterable[QueuedMessage]) -> dict[str, Any]:
    """Return the state of a lane."""
    signed, unsigned = [], []
    # Without the clear text, a later run could not encrypt a message again for a new key.
    clear = {}
    for each in messages:
        # It has no sequence yet, or its sequence went to another.
        if not each.header or each.recorded or each.outcome == "refused":
            text = _KZG * each.kzg + b64encode(each.clear_payload).decode()
            unsigned.append([text, _saved(each.ciphertext)] if each.ciphertext else text)
        else:
            sidecar = [b64encode(each.sidecar).decode()] if each.sidecar else []
            signed.append([each.header.hex(), b64encode(each.payload).decode(), *sidecar])
            if each.clear is not None:
                clear[each.header.hex()] = b64encode(each.clear).decode()
    state = {"nextSeq": next_seq, "signed": signed, "unsigned": unsigned}
    return state | {"clear": clear} if clear else state


def decode_state(state: Any, relays: int) -> tuple[int, list[QueuedMessage], list[QueuedMessage]]:
    """Return the next sequence, the signed messages and the others; a malformed state raises."""
    next_seq, signed, unsigned = int(state["nextSeq"]), [], []
    for digits, blob, *sidecar in state["signed"]:
        header, payload = bytes.fromhex(digits), b64decode(blob, validate=True)
        try:
            decoded = MsgHeader.decode(header)
        except HeaderError as error:
            raise ValueError(error.what) from error
        attached = b64decode(sidecar[0], validate=True) if sidecar else b""
        message = QueuedMessage(payload, ciphertext=_ciphertext_of(attached) if sidecar else None)
        message.signed_as(header, decoded.seq, attached)
        message.sendings, message.in_doubt, message.kzg = 1, True, has_proofs(decoded)
        message.holders.update(range(relays))
        if digits in state.get("clear", ()):
            message.clear = b64decode(state["clear"][digits], validate=True)
        signed.append(message)
    for entry in state.get("unsigned", ()):
        blob, saved = (entry, None) if isinstance(entry, str) else entry
        payload = b64decode(str.removeprefix(blob, _KZG), validate=True)
        kzg, ciphertext = blob.startswith(_KZG), _restored(*saved) if saved else None
        unsigned.append(QueuedMessage(payload, recorded=True, kzg=kzg, ciphertext=ciphertext))
    for message in (*signed, *unsigned):
        message.count = len(rows_of(message.payload) or [b""])
    return next_seq, signed, unsigned


def _saved(ciphertext: TFHECiphertext) -> list[object]:
    data, proof = (b64encode(each).decode() for each in (ciphertext.data, ciphertext.proof))
    return [int(ciphertext.type), data, ciphertext.epoch, proof]


def _restored(kind: int, data: str, epoch: int | None, proof: str) -> TFHECiphertext:
    return TFHECiphertext(
        type=CiphertextType(kind),
        data=b64decode(data, validate=True),
        epoch=epoch,
        proof=b64decode(proof, validate=True),
    )


def _ciphertext_of(data: bytes) -> TFHECiphertext:
    try:
        sidecar = TFHESidecar.decode(data)
    except LuxRelayError as error:
        raise ValueError(error.what) from error
    return TFHECiphertext(
        type=sidecar.ciphertext_type,
        data=sidecar.ciphertext,
        epoch=sidecar.epoch,
        proof=sidecar.proof,
    )
