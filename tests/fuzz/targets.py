"""What every decoder promises, as functions of bytes: one documented error, or the bytes again.

A function returns True when the bytes decoded. Anything else that is raised is our bug.
"""

import json
from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress

from luxrelay.bus import MsgHeader, NamespacePolicy, SignatureScheme, SigningKey, validate_structure
from luxrelay.bus.crypto.kzg import KzgCommitment, polynomial_count
from luxrelay.bus.crypto.kzg_blob import claimed
from luxrelay.bus.fees.fee import FeeProof
from luxrelay.bus.policies.policy_chain import decode_document
from luxrelay.bus.policies.policy_json import policy_from_json, policy_to_json
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.proofs.storage_receipt import peer_text
from luxrelay.bus.rules.structure import Spans, check_structure
from luxrelay.bus.seals.lines import ExportReader
from luxrelay.bus.seals.seal import _key_id
from luxrelay.bus.seals.verifier import ExportQuestion, verify_export
from luxrelay.bus.sidecar import TFHESidecar
from luxrelay.channel.params import SegmentationConfig, SegmentRevision
from luxrelay.channel.proof_frame import attach_proof, detach_proof
from luxrelay.channel.segments import Segment
from luxrelay.channel.wire import SdsMessage
from luxrelay.cli.proofs.verify_period import verdict_lines
from luxrelay.errors import (
    ChannelWireError,
    EnvelopeError,
    FeeError,
    HeaderError,
    PolicyError,
    ProofError,
    ReconcileError,
    SegmentError,
    SidecarError,
)
from luxrelay.gossip import HeaderAnnouncement, RelayMessage
from luxrelay.gossip.announcements import BlobAvailabilityHint, BlockAnnouncement
from luxrelay.gossip.batch import HeaderBatch, is_batch, message_count
from luxrelay.gossip.envelope import relay_message_id
from luxrelay.sync import policy_exchange as _policy_exchange
from luxrelay.sync.idset import SortedIds
from luxrelay.sync.negentropy import Initiator, NegentropyResponder

SEGMENTATIONS = [SegmentationConfig(revision=revision) for revision in SegmentRevision]
LIAR = SigningKey.from_seed(SignatureScheme.ED25519, bytes(32))
LIAR_ID = peer_text(LIAR.public_field[1:])


def header(data: bytes) -> bool:
    """A header comes back from bytes and from JSON; both readers of structure agree."""
    found = check_structure(data)
    assert validate_structure(data).accepted == isinstance(found, Spans)
    try:
        decoded = MsgHeader.decode(data)
    except HeaderError as error:
        if error.verdict_code != found:
            raise AssertionError(f"{error.verdict_code} is not {found}") from error
        return False
    assert decoded.encode() == data
    assert MsgHeader.from_json(decoded.to_json()) == decoded
    return True


def policy(data: bytes) -> bool:
    """A policy is its one encoding, and comes back from JSON."""
    try:
        decoded = NamespacePolicy.decode(data)
    except PolicyError:
        return False
    assert decoded.encode() == data
    assert policy_from_json(policy_to_json(decoded)) == decoded
    return True


def policy_exchange(data: bytes) -> bool:
    """A frame comes back from its encoding, and each document in it is its one encoding."""
    try:
        states = _policy_exchange.decode(data)
        for document in (each for state in states for each in state.documents):
            assert SignedPolicy.decode(document).encode() == document
        for document in (each for state in states for each in state.other_documents):
            assert decode_document(document).encode() == document
    except PolicyError:
        return False
    assert _policy_exchange.decode(_policy_exchange.encode(states)) == states
    return True


def _signed_again(line: bytes) -> bytes:
    """A mutated seal with a valid signature, as its signer could make it."""
    with suppress(ValueError, RecursionError):
        if line.startswith(b'{"seal":"'):
            text = str(json.loads(line)["seal"]).partition("\n\n")[0] + "\n"
            signature = b64encode(_key_id(LIAR_ID) + LIAR.sign(text.encode())).decode()
            return json.dumps({"seal": f"{text}\n\N{EM DASH} {LIAR_ID} {signature}\n"}).encode()
    return line


def export(data: bytes) -> bool:
    """An export with the seals of a liar gets a verdict that can be printed, or the one error."""
    try:
        reader = ExportReader(map(_signed_again, data.split(b"\n")), "the file")
        question = ExportQuestion("/freight/1/charges", reader.period, [[LIAR_ID]])
        verdict = verify_export(question, reader)
    except ProofError:
        return False
    assert all(line.isprintable() for line in verdict_lines(question, verdict))
    return True


def fee(data: bytes) -> bool:
    """A fee proof is its one encoding."""
    try:
        decoded = FeeProof.decode(data)
    except FeeError:
        return False
    assert decoded.encode() == data
    return True


def kzg(data: bytes) -> bool:
    """A blob with KZG proofs is its payload and one container."""
    if (found := claimed(data)) is None:
        return False
    assert len(KzgCommitment.decode(data[found[1] :]).proofs) == polynomial_count(found[1])
    return True


def sidecar(data: bytes) -> bool:
    """A sidecar is its one encoding."""
    try:
        decoded = TFHESidecar.decode(data)
    except SidecarError:
        return False
    assert decoded.encode() == data
    return True


def negentropy(data: bytes) -> bool:
    """A reconciliation message is answered by either side, or is the one error."""
    held = SortedIds.of([(stamp, bytes([stamp]) * 32) for stamp in range(40)])
    try:
        Initiator(held).receive(data)
        return NegentropyResponder(held).receive(data)[:1] == b"\x61"
    except ReconcileError:
        return False


def envelope(data: bytes) -> bool:
    """An envelope and each payload are their one encoding."""
    for kind in (HeaderAnnouncement, BlobAvailabilityHint, BlockAnnouncement, HeaderBatch):
        try:
            assert kind.decode(data).encode() == data
        except EnvelopeError:
            continue
    try:
        decoded = RelayMessage.decode(data)
    except EnvelopeError:
        return False
    assert decoded.encode() == data
    with suppress(EnvelopeError):
        relay_message_id(decoded)
    with suppress(EnvelopeError):
        batch = HeaderBatch.decode(decoded.payload)
        assert batch.encode() == decoded.payload
        assert not is_batch(data) or message_count(data) == len(batch.entries)
    return True


def rateproof(data: bytes) -> bool:
    """A blob with a proof has one encoding, and any payload comes back as it was sent."""
    payload, proof = detach_proof(data)
    assert not proof or attach_proof(payload, proof) == data
    assert detach_proof(attach_proof(data, b"")) == (data, b"")
    return bool(proof)


def sds(data: bytes) -> bool:
    """A channel's message comes back from its own encoding."""
    try:
        decoded = SdsMessage.decode(data)
    except ChannelWireError:
        return False
    assert SdsMessage.decode(decoded.encode()) == decoded
    return True


def segment(data: bytes) -> bool:
    """A segment comes back from its own encoding, in the revision it was read in."""
    read = False
    for config in SEGMENTATIONS:
        try:
            decoded = Segment.decode(data, config)
        except SegmentError:
            continue
        assert Segment.decode(decoded.encode(config.revision), config) == decoded
        read = True
    return read


TARGETS: dict[str, Callable[[bytes], bool]] = {
    "envelope": envelope,
    "export": export,
    "fee": fee,
    "header": header,
    "kzg": kzg,
    "negentropy": negentropy,
    "policy": policy,
    "policy_exchange": policy_exchange,
    "rateproof": rateproof,
    "sds": sds,
    "segment": segment,
    "sidecar": sidecar,
}
"""By name; ``corpus/`` has a folder of each name."""
