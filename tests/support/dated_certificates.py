"""The certificates of a cluster's folder, signed again with other dates."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization


def redate(
    file: Path, authority_key: Path, *, ends_days: float, begins_days: float = -800, purposes=None
) -> None:
    """Replace a certificate by the same one with these dates, counted from now, and purposes."""
    key = serialization.load_pem_private_key(authority_key.read_bytes(), None)
    old, now = x509.load_pem_x509_certificate(file.read_bytes()), datetime.now(UTC)
    begins, ends = (now + timedelta(days=each) for each in (begins_days, ends_days))
    serial, extensions = x509.random_serial_number(), list(old.extensions)
    if purposes is not None:
        usage = x509.ExtendedKeyUsage(purposes)
        extensions = [x for x in extensions if x.oid != usage.oid]
        extensions.append(x509.Extension(usage.oid, critical=False, value=usage))
    new = x509.CertificateBuilder(
        old.issuer, old.subject, old.public_key(), serial, begins, ends, extensions
    )
    file.write_bytes(new.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
