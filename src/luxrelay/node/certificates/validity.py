"""Which certificates of a relay's files count, until when, and whether new files are safe. No I/O.

*Decides* by dates, issuers, names and purposes. *Does not know* what clients and peers trust, so it
assumes that they trust what this relay trusts, and dial the names that its certificate has had.

A certificate is *needed* if it is the relay's own or has signed that. Others in a file count while
they are valid, because a peer may depend on them. Once they are not, they are leftovers, as after
the replacement of an authority, unless the file has nothing else.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID

from luxrelay.base.gate import is_loopback
from luxrelay.base.limits.certificates import key_fingerprint
from luxrelay.base.times import time_text

DAY_MS: Final = 86_400_000
WARNING_DAYS: Final = 28
AUTHORITY_WARNING_DAYS: Final = 90
"""Longer, because every application must be given the new certificate."""
_WARNING_SHARE: Final = 0.25
"""Neither is warned of before only this share of its lifetime is left. ACME clients renew at a
third or earlier, and their routine must cause no warning."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ValidityPeriod:
    """The validity period of one certificate, in Unix milliseconds."""

    subject: str
    key: str
    """The fingerprint of its key."""
    begins_ms: int
    ends_ms: int
    is_authority: bool
    """Whether it is in a file of trusted authorities."""
    is_needed: bool

    def holds(self, now_ms: int) -> bool:
        """Return whether the certificate is valid at that time."""
        return self.begins_ms <= now_ms <= self.ends_ms

    def days_left(self, now_ms: int) -> float:
        """Return the days until it expires; negative afterwards."""
        return (self.ends_ms - now_ms) / DAY_MS

    def share_left(self, now_ms: int) -> float:
        """Return the share of its lifetime that is left; negative after it."""
        return (self.ends_ms - now_ms) / max(1, self.ends_ms - self.begins_ms)

    def warning(self, now_ms: int) -> str:
        """Return what an operator should know, as the rest of a sentence; empty if nothing."""
        days = self.days_left(now_ms)
        if now_ms < self.begins_ms:
            return f"is not valid before {time_text(self.begins_ms)}"
        if days < 0:
            return f"expired at {time_text(self.ends_ms)}"
        soon = days < (AUTHORITY_WARNING_DAYS if self.is_authority else WARNING_DAYS)
        if soon and self.share_left(now_ms) < _WARNING_SHARE:
            return f"expires in {days:.1f} days, at {time_text(self.ends_ms)}"
        return ""


@dataclass(frozen=True, slots=True, kw_only=True)
class CertificateContents:
    """The validity periods, issuer and hosts of a relay's certificate and its authorities."""

    periods: Mapping[str, Sequence[ValidityPeriod]]
    """Maps the setting that names a file to the validity periods of its certificates."""
    issuer_in: frozenset[str]
    """The settings whose files have the issuer of the relay's certificate."""
    hosts: frozenset[str]
    """The names and addresses in the relay's certificate, without loopback."""

    @classmethod
    def of(
        cls, chains: Mapping[str, bytes], authorities: Mapping[str, bytes]
    ) -> CertificateContents:
        """Describe PEM files by their settings; all of ``chains`` are one file."""
        chain = certificates_in(min(chains.values(), default=b""))
        own = [
            _validity(each, needed=each == chain[0] or is_issuer(each, chain[0])) for each in chain
        ]
        periods = dict.fromkeys(chains, own)
        issuer_in = {*chains} if any(each.is_needed for each in own[1:]) else set()
        for setting, pem in authorities.items():
            periods[setting] = [
                _validity(each, needed=any(is_issuer(each, x) for x in chain), authority=True)
                for each in certificates_in(pem)
            ]
            if any(each.is_needed for each in periods[setting]):
                issuer_in.add(setting)
        hosts = frozenset(x for each in chain[:1] for x in hosts_of(each) if not is_loopback(x))
        return cls(periods=periods, issuer_in=frozenset(issuer_in), hosts=hosts)

    def counted(self, now_ms: int) -> dict[str, list[ValidityPeriod]]:
        """Return the certificates that count at that time, by setting."""
        return {name: _counted(each, now_ms) for name, each in self.periods.items() if each}

    def objection_to(self, new: CertificateContents, now_ms: int, dialled: str = "") -> str:
        """Return why handshakes that succeed with these files would fail with ``new``; or empty.

        ``dialled`` is the host by which peers reach the relay, if that is known.
        """
        broken = self._invalid(now_ms)
        for setting, each in new._invalid(now_ms).items():
            if setting not in broken:
                return f"the certificate {each.subject} in {setting} {each.warning(now_ms)}"
        if any(each.is_needed for each in broken.values()):
            return ""  # nothing is left to protect
        for setting in sorted(self.issuer_in - new.issuer_in):
            if self.periods[setting][0].is_authority or not new.issuer_in:
                return f"{setting} lacks the issuer of the relay's certificate"
        needed = {dialled} if any(_overlap(dialled, x) for x in self.hosts) else self.hosts
        if needed and not any(_overlap(a, b) for a in needed for b in new.hosts):
            return f"the certificate is not for {min(needed)}"
        return ""

    def _invalid(self, now_ms: int) -> dict[str, ValidityPeriod]:
        counted = self.counted(now_ms).items()
        return {setting: x for setting, each in counted for x in each if not x.holds(now_ms)}


def certificates_in(pem: bytes) -> list[x509.Certificate]:
    """Return the certificates of a PEM text; none if it cannot be parsed."""
    try:
        return x509.load_pem_x509_certificates(pem)
    except ValueError, x509.InvalidVersion:  # OpenSSL serves some that are refused here
        return []


def is_issuer(authority: x509.Certificate, certificate: x509.Certificate) -> bool:
    """Return whether the key of ``authority`` has signed a certificate."""
    try:
        certificate.verify_directly_issued_by(authority)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def hosts_of(certificate: x509.Certificate) -> list[str]:
    """Return the host names and IP addresses that a certificate is for."""
    with suppress(ValueError, x509.ExtensionNotFound, x509.DuplicateExtension):
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return [str(x.value).lower() for x in names if isinstance(x, x509.DNSName | x509.IPAddress)]
    return []


def unfitness(pem: bytes, *, as_client: bool, for_grpc: bool) -> str:
    """Return why the other side of a handshake would refuse a relay's certificate; or empty."""
    for certificate in certificates_in(pem)[:1]:
        with suppress(ValueError, UnsupportedAlgorithm):
            if for_grpc and not _grpc_verifies(certificate.public_key()):
                return "has a key that gRPC does not verify; use RSA, P-256 or P-384"
        with suppress(ValueError, x509.ExtensionNotFound, x509.DuplicateExtension):
            purposes = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
            if ExtendedKeyUsageOID.SERVER_AUTH not in purposes:
                return "lacks the purpose serverAuth"
            if as_client and ExtendedKeyUsageOID.CLIENT_AUTH not in purposes:
                return "lacks the purpose clientAuth, which peers demand of a relay that dials them"
        with suppress(ValueError, x509.ExtensionNotFound, x509.DuplicateExtension):
            usage = certificate.extensions.get_extension_for_class(x509.KeyUsage).value
            if as_client and not usage.digital_signature:
                return "lacks the key usage digitalSignature"
    return ""


def _grpc_verifies(key: object) -> bool:
    if isinstance(key, ec.EllipticCurvePublicKey):
        return isinstance(key.curve, ec.SECP256R1 | ec.SECP384R1)
    return isinstance(key, rsa.RSAPublicKey)


def _validity(
    certificate: x509.Certificate, *, needed: bool, authority: bool = False
) -> ValidityPeriod:
    try:
        subject, key = certificate.subject.rfc4514_string(), key_fingerprint(certificate)
    except ValueError, UnsupportedAlgorithm:  # one odd entry must not hide the rest of a bundle
        subject = key = f"{certificate.serial_number:x}"
    return ValidityPeriod(
        subject=repr(subject[:100]),
        key=key,
        begins_ms=round(1000 * certificate.not_valid_before_utc.timestamp()),
        ends_ms=round(1000 * certificate.not_valid_after_utc.timestamp()),
        is_authority=authority,
        is_needed=needed,
    )


def _counted(periods: Iterable[ValidityPeriod], now_ms: int) -> list[ValidityPeriod]:
    # Of several certificates for one key, as after an authority was extended, the best one serves.
    ranked = sorted(periods, key=lambda each: (each.holds(now_ms), each.ends_ms))
    best = list({(each.subject, each.key): each for each in ranked}.values())
    return [each for each in best if each.is_needed or each.holds(now_ms)] or ranked[-1:]


def _overlap(one: str, other: str) -> bool:
    """Return whether two names, of which either may be a wildcard, can mean the same host."""
    (label, _, domain), (other_label, _, other_domain) = one.partition("."), other.partition(".")
    return domain == other_domain and (label == other_label or "*" in (label, other_label))
