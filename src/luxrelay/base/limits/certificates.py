"""The identity that a caller proves with a TLS client certificate."""

import hashlib
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

PROOF_METADATA: Final = "luxrelay-validator-proof-bin"
"""The metadata key for a validator's signature of the caller's TLS key."""


def key_fingerprint(certificate: x509.Certificate) -> str:
    """Return SHA-256 of the certificate's public key (SubjectPublicKeyInfo, DER), hex."""
    key = certificate.public_key()
    spki = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(spki).hexdigest()
