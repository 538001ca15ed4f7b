"""Writes and renews the certificates in a cluster's folder, and replaces their authority.

The folder's ``ca.pem`` lists the cluster's authorities, the newest last; there are two during a
replacement. Each holder of a certificate has a copy, in which an operator's own entries are kept.
Every file is replaced atomically, in an order that lets an interrupted command be repeated.
"""

import os
import secrets
import stat
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from luxrelay.base.os import fs
from luxrelay.base.os.files import make_folder, write_whole
from luxrelay.base.parsing.textfile import read_utf8
from luxrelay.errors import UsageError
from luxrelay.node.certificates.validity import (
    AUTHORITY_WARNING_DAYS,
    certificates_in,
    hosts_of,
    is_issuer,
)
from luxrelay.node.deployment.authority import Authority, Pem
from luxrelay.node.deployment.plan import (
    AUTHORITY_FILE,
    CERTIFICATE_FILE,
    CERTIFICATE_KEY_FILE,
    LOOPBACK,
    PlannedRelay,
)

AUTHORITY_KEY_FILE: Final = "ca.key"
OLD_KEY_FILE: Final = "ca.key.old"
_PEM_BYTES_MAX: Final = 1024 * 1024


@dataclass(frozen=True, slots=True)
class CertificateHolder:
    """A relay or Spark, with the files of its certificate."""

    name: str
    certificate: Path
    key: Path
    hosts: Sequence[str] = ()
    """What it serves as; none for a client."""

    @classmethod
    def relay(cls, place: PlannedRelay, home: Path) -> CertificateHolder:
        """Return the relay whose folder is ``home``."""
        # Loopback is for the admin listener, and for forwarded ports.
        hosts = place.host, *place.aliases, LOOPBACK
        return cls(place.name, home / CERTIFICATE_FILE, home / CERTIFICATE_KEY_FILE, hosts)

    @classmethod
    def spark(cls, folder: Path) -> CertificateHolder:
        """Return the client of the sync ports in a cluster's folder."""
        return cls("spark", folder / "spark" / "client.pem", folder / "spark" / "client.key")

    @property
    def authorities(self) -> Path:
        """The file of the authorities that it trusts."""
        return self.certificate.with_name(AUTHORITY_FILE)


@dataclass(frozen=True, slots=True)
class CertificateRenewal:
    """What `renew` has done."""

    ends: dict[str, datetime]
    """When each new certificate expires, by its holder."""
    foreign: list[CertificateHolder]
    """The holders whose certificate is of another authority, and was left as it is."""
    replaced: x509.Certificate | None
    """The authority's earlier certificate, if that was extended too."""


def create(folder: Path, holders: Iterable[CertificateHolder], now: datetime) -> None:
    """Write a new cluster's authority and certificates."""
    authority = Authority("LuxRelay cluster", now)
    write_whole(folder / AUTHORITY_FILE, authority.own.certificate)
    write_whole(folder / AUTHORITY_KEY_FILE, authority.own.key)
    for holder in holders:
        issue(folder, authority, holder)


def saved_authority(folder: Path, key: Path, now: datetime) -> Authority:
    """Return the authority of the folder whose key is in a file.

    Raises:
        UsageError: the key cannot be read, or is of none of the folder's authorities.

    """
    listed = _encoded(_authorities(folder))
    try:
        return Authority("", now, Pem(listed, read_utf8(key, _PEM_BYTES_MAX)))
    except (OSError, ValueError) as error:
        raise UsageError(
            f"a certificate cannot be signed: {getattr(error, 'strerror', error)}",
            where=str(key),
            hint=f"give the cluster's {AUTHORITY_KEY_FILE} with --ca-key; if it is lost, begin "
            "with `luxrelay cluster authority new`",
        ) from error


def issue(
    folder: Path, authority: Authority, holder: CertificateHolder, *, new_key: bool = False
) -> datetime:
    """Write a holder's files, and return when its certificate expires.

    It keeps the names that it has. It keeps its key too, because validators' proofs and
    `sync.validators` name that, and because one file can then be replaced atomically.
    """
    names = [x for each in _certificates(holder.certificate)[:1] for x in hosts_of(each)]
    hosts = list(dict.fromkeys([*holder.hosts, *names]))
    issued = authority.issue(holder.name, hosts, b"" if new_key else _read(holder.key))
    make_folder(holder.certificate.parent)
    _trust(holder.authorities, _authorities(folder))
    _replace(holder.key, issued.key)
    _replace(holder.certificate, issued.certificate)
    return certificates_in(issued.certificate)[0].not_valid_after_utc


def renew(
    folder: Path,
    holders: Sequence[CertificateHolder],
    key: Path,
    now: datetime,
    *,
    new_keys: bool = False,
) -> CertificateRenewal:
    """Give each holder a new certificate, whatever the dates of the old one.

    The authority's own is extended once relays warn of it. It keeps its name and key, so whoever
    has the old one accepts the new certificates until that expires.

    Raises:
        UsageError: there is no authority, or its key cannot be used.
        OSError: a file cannot be read or written.

    """
    authority, ours = saved_authority(folder, key, now), _authorities(folder)
    foreign = [x for x in holders if _certificates(x.certificate) and not _is_signed(x, ours)]
    (own,) = certificates_in(authority.own.certificate)
    warned_from = own.not_valid_after_utc - timedelta(days=AUTHORITY_WARNING_DAYS)
    extends = not own.not_valid_before_utc <= now < warned_from
    if extends:
        _change_trust(folder, holders, add=certificates_in(authority.extended()), drop=[own])
    renewed = (each for each in holders if each not in foreign)
    ends = {each.name: issue(folder, authority, each, new_key=new_keys) for each in renewed}
    return CertificateRenewal(ends, foreign, own if extends else None)


def add_authority(folder: Path, holders: Sequence[CertificateHolder], now: datetime) -> None:
    """Have all trust a new authority beside the old, and sign with it from now on.

    Raises:
        UsageError: there is no authority, or a replacement has already begun.
        OSError: a file cannot be read or written.

    """
    *older, newest = _authorities(folder)
    key = folder / AUTHORITY_KEY_FILE
    if older and _is_key_of(_read(key), newest, now):
        hint = "go on with `luxrelay cluster renew`, then `luxrelay cluster authority retire`"
        raise UsageError("the cluster already has a new authority", where=str(key), hint=hint)
    # A name of its own, because some clients look an issuer up by nothing else.
    authority = Authority(f"LuxRelay cluster {now:%Y-%m-%d} {secrets.token_hex(4)}", now)
    _change_trust(folder, holders, add=certificates_in(authority.own.certificate))
    if old := _read(key):
        write_whole(folder / OLD_KEY_FILE, old)
    _replace(key, authority.own.key)


def retire_authorities(folder: Path, holders: Sequence[CertificateHolder]) -> None:
    """Have all trust only the newest of the cluster's authorities.

    Raises:
        UsageError: there is no other, or a certificate still depends on one.
        OSError: a file cannot be read or written.

    """
    older = _authorities(folder)[:-1]
    if not older:
        hint = "begin with `luxrelay cluster authority new`"
        raise UsageError("the cluster has only one authority", where=str(folder), hint=hint)
    if left := [each.name for each in holders if _is_signed(each, older)]:
        raise UsageError(
            f"the old authority has signed the certificates of {', '.join(left)}",
            hint="run `luxrelay cluster renew` first",
        )
    _change_trust(folder, holders, drop=older)


def _authorities(folder: Path) -> list[x509.Certificate]:
    if found := _certificates(folder / AUTHORITY_FILE):
        return found
    raise UsageError(
        "the cluster's certificate authority is not there",
        where=str(folder / AUTHORITY_FILE),
        hint="copy it from a relay's folder; a cluster without TLS has none",
    )


def _is_key_of(key: bytes, authority: x509.Certificate, now: datetime) -> bool:
    try:
        Authority("", now, Pem(_encoded([authority]), key))
    except ValueError:
        return False
    return True


def _is_signed(holder: CertificateHolder, authorities: Sequence[x509.Certificate]) -> bool:
    own = _certificates(holder.certificate)[:1]
    return any(is_issuer(authority, each) for each in own for authority in authorities)


def _change_trust(
    folder: Path,
    holders: Sequence[CertificateHolder],
    *,
    add: Sequence[x509.Certificate] = (),
    drop: Sequence[x509.Certificate] = (),
) -> None:
    copies = [each.authorities for each in holders if fs.exists(each.authorities)]
    for path in (*copies, folder / AUTHORITY_FILE):  # the folder's last: it says what is left to do
        _trust(path, add, drop)


def _trust(
    path: Path, add: Sequence[x509.Certificate], drop: Sequence[x509.Certificate] = ()
) -> None:
    before = _certificates(path)
    after = [each for each in dict.fromkeys([*before, *add]) if each not in drop]
    if after != before:
        _replace(path, _encoded(after))


def _encoded(certificates: Iterable[x509.Certificate]) -> bytes:
    return b"".join(each.public_bytes(Encoding.PEM) for each in certificates)


def _certificates(path: Path) -> list[x509.Certificate]:
    return certificates_in(_read(path))


def _read(path: Path) -> bytes:
    try:
        return read_utf8(path, _PEM_BYTES_MAX)
    except FileNotFoundError:
        return b""


def _replace(path: Path, data: bytes) -> None:
    """Write a file with the owner and mode that it has, so that a relay can still read it."""
    if not fs.exists(path):
        write_whole(path, data)
    elif _read(path) != data:
        target, before = path.resolve(), path.stat()
        write_whole(target, data, mode=stat.S_IMODE(before.st_mode))
        with suppress(PermissionError):  # only root may give a file away
            os.chown(target, before.st_uid, before.st_gid)
