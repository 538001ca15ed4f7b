"""Messages as values: headers, keys, commitments, namespaces and verdicts. No I/O."""

from importlib import import_module
from typing import TYPE_CHECKING

from luxrelay.bus.crypto.kzg import KzgCommitment, kzg_available, kzg_commit, verify_kzg
from luxrelay.bus.crypto.possession import prove_key, proven_sender
from luxrelay.bus.crypto.schemes import SignatureScheme
from luxrelay.bus.crypto.signatures import verify_headers
from luxrelay.bus.fees.fee import FeeKind, FeeProof, OnChain, Stake, StateChannel
from luxrelay.bus.fees.fee_payer import FeePayer
from luxrelay.bus.fees.quota import QuotaLedger
from luxrelay.bus.header import (
    ContentId,
    Digest,
    MessageId,
    MsgHeader,
    NamespaceId,
    TFHESidecarRef,
    check_blob,
    message_id,
    sender_address,
    sha3_commitment,
)
from luxrelay.bus.hlc import HybridClock, pack_stamp, unpack_stamp
from luxrelay.bus.keys import SigningKey, VerifyKey, verify_header
from luxrelay.bus.namespace import (
    Naming,
    create_namespace,
    derived_namespace,
    direct_namespace,
    dkg_namespace,
    group_namespace,
    is_reserved,
    lane,
    namespace_id,
    topic_namespace,
)
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.policy import Identity, IdentityType, NamespacePolicy, TokenGate, WritersMode
from luxrelay.bus.rules.structure import validate_structure
from luxrelay.bus.sidecar import (
    CiphertextType,
    TFHECiphertext,
    TFHESidecar,
    attach_sidecar,
    check_sidecar,
)
from luxrelay.bus.verdict import Code, Verdict, VerdictKind

if TYPE_CHECKING:
    from luxrelay.bus.fees.fee_verifiers import ChannelTerms, FeeVerifiers
    from luxrelay.bus.finality import FinalityOracle, FinalityState
    from luxrelay.bus.policies.authorization import Access, authorize_write
    from luxrelay.bus.policies.registry import PolicyRegistry, RegistryConfig
    from luxrelay.bus.rules.limits import LimitConfig, RateLimiter
    from luxrelay.bus.rules.provider import Provider
    from luxrelay.bus.rules.semantics import ValidationContext, validate
else:

    def __getattr__(name: str) -> object:
        """Load what only a relay judges with on first use; a client starts sooner without it."""
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)


_HOMES = {
    "Access": "policies.authorization",
    "authorize_write": "policies.authorization",
    "ChannelTerms": "fees.fee_verifiers",
    "Provider": "rules.provider",
    "FeeVerifiers": "fees.fee_verifiers",
    "FinalityOracle": "finality",
    "FinalityState": "finality",
    "LimitConfig": "rules.limits",
    "RateLimiter": "rules.limits",
    "PolicyRegistry": "policies.registry",
    "RegistryConfig": "policies.registry",
    "ValidationContext": "rules.semantics",
    "validate": "rules.semantics",
}

__all__ = [
    "Access",
    "ChannelTerms",
    "CiphertextType",
    "Code",
    "ContentId",
    "Digest",
    "FeeKind",
    "FeePayer",
    "FeeProof",
    "FeeVerifiers",
    "FinalityOracle",
    "FinalityState",
    "HybridClock",
    "Identity",
    "IdentityType",
    "KzgCommitment",
    "LimitConfig",
    "MessageId",
    "MsgHeader",
    "NamespaceId",
    "NamespacePolicy",
    "Naming",
    "OnChain",
    "PolicyRegistry",
    "Provider",
    "QuotaLedger",
    "RateLimiter",
    "RegistryConfig",
    "SignatureScheme",
    "SignedPolicy",
    "SigningKey",
    "Stake",
    "StateChannel",
    "TFHECiphertext",
    "TFHESidecar",
    "TFHESidecarRef",
    "TokenGate",
    "ValidationContext",
    "Verdict",
    "VerdictKind",
    "VerifyKey",
    "WritersMode",
    "attach_sidecar",
    "authorize_write",
    "check_blob",
    "check_sidecar",
    "create_namespace",
    "derived_namespace",
    "direct_namespace",
    "dkg_namespace",
    "group_namespace",
    "is_reserved",
    "kzg_available",
    "kzg_commit",
    "lane",
    "message_id",
    "namespace_id",
    "pack_stamp",
    "prove_key",
    "proven_sender",
    "sender_address",
    "sha3_commitment",
    "topic_namespace",
    "unpack_stamp",
    "validate",
    "validate_structure",
    "verify_header",
    "verify_headers",
    "verify_kzg",
]
