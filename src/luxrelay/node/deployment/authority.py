"""A private certificate authority for the relays of one operator."""

from collections.abc import Sequence
from datetime import datetime, timedelta
from ipaddress import ip_address
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

CERTIFICATE_DAYS: Final = 825
"""The longest validity that Apple's systems accept of a server's certificate."""
_AUTHORITY_DAYS: Final = 3650
_USAGES: Final = (
    "digital_signature",
    "content_commitment",
    "key_encipherment",
    "data_encipherment",
    "key_agreement",
    "key_cert_sign",
    "crl_sign",
    "encipher_only",
    "decipher_only",
)
_Key = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey


class Pem(NamedTuple):
    """A certificate and its private key."""

    certificate: bytes
    key: bytes


class Authority:
    """Signs certificates that serve a relay as a server and as a client of its peers."""

    def __init__(self, name: str, now: datetime, saved: Pem | None = None) -> None:
        """Make a new authority, or load the one of the ``saved`` certificates that has its key.

        Raises:
            ValueError: ``saved`` has no such certificate.

        """
        self._now = now
        self._key: _Key
        if saved is None:
            self._name, self._key = _name(name), ec.generate_private_key(ec.SECP256R1())
            self.own = Pem(self.extended(), _encoded(self._key))
        else:
            certificate, self._key = _loaded(saved)
            self._name = certificate.subject
            self.own = Pem(certificate.public_bytes(Encoding.PEM), saved.key)

    def extended(self) -> bytes:
        """Return a certificate of the authority itself that is valid from now on."""
        return self._signed(
            self._builder(self._name, self._key, _AUTHORITY_DAYS)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_usage("key_cert_sign", "crl_sign"), critical=True)
        )

    def issue(self, name: str, hosts: Sequence[str], key: bytes = b"") -> Pem:
        """Return a certificate for host names and IP addresses; without any, for a client only.

        It is for the PEM private ``key`` if TLS can use that, and otherwise for a new one.
        """
        private = _usable(key)
        if private is None:
            private = ec.generate_private_key(ec.SECP256R1())
            key = _encoded(private)
        purposes = [ExtendedKeyUsageOID.SERVER_AUTH] if hosts else []
        purposes.append(ExtendedKeyUsageOID.CLIENT_AUTH)
        builder = (
            self._builder(_name(name), private, CERTIFICATE_DAYS)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_usage("digital_signature"), critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        )
        if hosts:
            names = x509.SubjectAlternativeName(map(_host, hosts))
            builder = builder.add_extension(names, critical=False)
        return Pem(self._signed(builder), key)

    def _builder(self, subject: x509.Name, key: _Key, days: int) -> x509.CertificateBuilder:
        # Python 3.13 and later refuse a chain without the key identifiers.
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        own = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
        begins = self._now - timedelta(days=1)  # for machines whose clocks are behind
        return (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(begins)
            .not_valid_after(begins + timedelta(days=days - 1))
            .add_extension(own, critical=False)
            .add_extension(issuer, critical=False)
        )

    def _signed(self, builder: x509.CertificateBuilder) -> bytes:
        return builder.sign(self._key, hashes.SHA256()).public_bytes(Encoding.PEM)


def _loaded(saved: Pem) -> tuple[x509.Certificate, _Key]:
    key = _usable(saved.key)
    if key is None:
        raise ValueError("it is not an elliptic-curve or RSA key in PEM, without a passphrase")
    for certificate in reversed(x509.load_pem_x509_certificates(saved.certificate)):
        if certificate.public_key() == key.public_key():
            return certificate, key
    raise ValueError("it is not the key of the authority's certificate")


def _usable(pem: bytes) -> _Key | None:
    try:
        key = load_pem_private_key(pem, None)
    except TypeError, ValueError, UnsupportedAlgorithm:
        return None
    return key if isinstance(key, _Key) else None


def _encoded(key: _Key) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _usage(*allowed: str) -> x509.KeyUsage:
    return x509.KeyUsage(**{each: each in allowed for each in _USAGES})


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)
