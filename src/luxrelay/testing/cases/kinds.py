"""Every kind of vectors by the name of its folder."""

from typing import Final

from luxrelay.testing.cases import (
    _attributes,
    _channel,
    _excerpts,
    _kzg,
    _multiplexing,
    _owners,
    _packs,
    _policy_sync,
    _rate_proofs,
    _storage,
    _validity,
    envelopes,
    fees,
    headers,
    namespaces,
    policies,
    sidecars,
)
from luxrelay.testing.cases.case import VectorKind

KINDS: Final[dict[str, VectorKind]] = {
    "attributes": _attributes,
    "channel": _channel,
    "envelope": envelopes,
    "excerpt": _excerpts,
    "fee": fees,
    "header": headers,
    "kzg": _kzg,
    "multiplexing": _multiplexing,
    "namespace": namespaces,
    "owners": _owners,
    "pack": _packs,
    "policy": policies,
    "policy-sync": _policy_sync,
    "rateproof": _rate_proofs,
    "sidecar": sidecars,
    "storage": _storage,
    "validity": _validity,
}
"""Folder name to module."""
