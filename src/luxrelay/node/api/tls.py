"""TLS of the node's own listeners: one rule for all of them.

TLS 1.2 and above, and of 1.2 only suites with forward secrecy and authenticated encryption: CBC
suites have leaked plaintext again and again (RFC 9325 §4.2). gRPC has the same rule built in:
its suites are ECDHE with GCM, its least version is 1.2.

Source: RFC 9325 §3.1, §4.2; docs/development/attacks.md.
"""

import os
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from luxrelay.base.os.files import read_bounded
from luxrelay.base.parsing.textfile import to_utf8
from luxrelay.errors import NodeError, SyncArgumentError
from luxrelay.node.core.config import GatewayConfig
from luxrelay.sync.rpc.tls import ServerTls

SUITES: Final = "ECDHE+AESGCM:ECDHE+CHACHA20"
"""Suites of TLS 1.2, in OpenSSL's notation; those of 1.3 are all of this kind."""
_PEM_BYTES_MAX: Final = 1024 * 1024


def server_context(certificate: str | Path, key: str | Path) -> ssl.SSLContext:
    """Return what a listener does its handshakes with.

    Args:
        certificate: PEM file of a certificate chain.
        key: PEM file of its private key.

    Raises:
        NodeError: ``node.config``: a file cannot be used.

    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(SUITES)
    context.options |= ssl.OP_NO_COMPRESSION | ssl.OP_NO_RENEGOTIATION
    try:
        with _as_utf8(certificate) as chain, _as_utf8(key) as private:
            # Without a password, OpenSSL would wait for one at the terminal.
            context.load_cert_chain(chain, private, password="")
    except (OSError, ssl.SSLError) as error:
        raise NodeError(
            f"cannot use the certificate: {error.strerror or error}",
            where=str(certificate),
            hint="give PEM files of a certificate chain and its private key, saved as UTF-8",
            code="node.config",
        ) from error
    return context


@contextmanager
def _as_utf8(path: str | Path) -> Iterator[str | Path]:
    """Yield the path of a PEM file as OpenSSL reads it, which takes neither bytes nor UTF-16."""
    saved = read_bounded(Path(path), _PEM_BYTES_MAX)
    pem = to_utf8(saved)
    if pem == saved or os.name != "posix":
        yield path
        return
    # A private key must not reach a temporary folder, and many Pythons lack `os.memfd_create`.
    read_end, write_end = os.pipe()

    def write() -> None:
        with os.fdopen(write_end, "wb") as pipe:
            pipe.write(pem)

    with os.fdopen(read_end, "rb") as rest:
        threading.Thread(target=write, daemon=True).start()  # a long chain exceeds a pipe's buffer
        try:
            yield f"/dev/fd/{read_end}"
        finally:
            rest.read(len(pem))  # ends the thread if OpenSSL has stopped early


@contextmanager
def naming_files(*files: Path | str | None) -> Iterator[None]:
    """Name the files where an error speaks of what they hold."""
    names = [str(file) for file in files if file]
    try:
        yield
    except SyncArgumentError as error:
        if any(name in error.where for name in names):
            raise
        where = ", ".join(names)
        raise SyncArgumentError(error.what, where=where, hint=error.hint) from error


@dataclass(frozen=True, slots=True)
class GatewayTls:
    """The gateway's certificate and key, as each kind of its listeners takes them."""

    http: ssl.SSLContext
    grpc: ServerTls | None
    """None without a gRPC listener."""


def gateway_tls_of(config: GatewayConfig) -> GatewayTls | None:
    """Return what the ports of the gateway show; None in the clear.

    Raises:
        LuxRelayError: a file cannot be read or is not what it should be; names it.

    """
    if not config.tls_certificate:
        return None
    files = Path(config.tls_certificate), Path(config.tls_key)
    context = server_context(*files)
    if not (config.grpc_listen or config.grpc_admin_listen):
        return GatewayTls(context, None)
    with naming_files(*files):
        return GatewayTls(context, ServerTls.from_files(*files))
