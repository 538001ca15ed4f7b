"""Every kind of vectors by the name of its folder."""

from typing import Final

from luxrelay.testing.cases import (
    attributes,
    channel,
    encryption,
    envelopes,
    excerpts,
    fees,
    headers,
    kzg,
    multiplexing,
    namespaces,
    owners,
    packs,
    policies,
    policy_sync,
    rate_proofs,
    records,
    sidecars,
    storage,
    tables,
    validity,
)
from luxrelay.testing.cases.case import VectorKind

KINDS: Final[dict[str, VectorKind]] = {
    "attributes": attributes,
    "channel": channel,
    "encryption": encryption,
    "envelope": envelopes,
    "excerpt": excerpts,
    "records": records,
    "fee": fees,
    "header": headers,
    "kzg": kzg,
    "multiplexing": multiplexing,
    "namespace": namespaces,
    "owners": owners,
    "pack": packs,
    "policy": policies,
    "policy-sync": policy_sync,
    "rateproof": rate_proofs,
    "sidecar": sidecars,
    "storage": storage,
    "tables": tables,
    "validity": validity,
}
"""Folder name to module."""
