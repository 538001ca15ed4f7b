"""`CallerIdentity`: the verified identity behind a gRPC call.

A caller with a client certificate is identified by its key, any other by its address. The port is
ignored, so that all connections of an address share one budget. The exception is loopback, where
all local programs have the same address: there each connection is a peer.

Source: decisions P33, P34; 21-41.
"""

import ipaddress
import threading
from collections import OrderedDict
from collections.abc import Container
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import unquote

import grpc
from cryptography import x509

from luxrelay.base.limits.acceptor import place_of
from luxrelay.base.limits.certificates import PROOF_METADATA, key_fingerprint
from luxrelay.base.limits.cost import USER, Payer
from luxrelay.bus.crypto.vouching import TAG_TLS, TLS_PROOF_MAX, vouches, who_vouches

CHECKED_MAX: Final = 1_024
"""The most validator proofs whose result is cached."""
_UNKNOWN: Final = "unknown"
PASS_KEY: ContextVar[str] = ContextVar("luxrelay_pass_key", default="")
"""The key under which the current call is counted, on ports that take tokens; otherwise empty."""


@dataclass(frozen=True, slots=True)
class CallerIdentity:
    """The identity of a caller."""

    name: str
    """The peer's unique name: ``key:…``, an address, or address and port on loopback."""
    key: str
    """SHA-256 of its proven public key, hex; empty without a client certificate."""
    local: bool
    """Whether the caller connects over loopback."""
    host: str = field(default="", compare=False)
    """Its address without the port; empty if gRPC reports none."""
    share: str = field(default="", compare=False)
    """The key under which its long-lived streams are counted: its token, its key, or its address
    (IPv6: /64; address and port on loopback)."""
    payer: Payer = field(default=Payer("?"), compare=False)
    """The account that its work is charged to."""
    proof: bytes = field(default=b"", compare=False)
    """A validator's signature of its key, unchecked; `ProvenValidators` verifies it."""


def caller_of(context: grpc.ServicerContext) -> CallerIdentity:
    """Return the identity of a call's sender."""
    host, port = _place_of(context)
    try:
        local = ipaddress.ip_address(host).is_loopback
    except ValueError:
        local = False
    key = _proven_key(context)
    name = f"{host}:{port}" if local else host or _UNKNOWN
    name = f"key:{key}" if key else name
    share = PASS_KEY.get() or (name if key or local else network_of(host))
    payer = _payer_of(context, host, key)
    proof = _shown_proof(context) if key else b""
    return CallerIdentity(
        name=name, key=key, local=local, host=host, share=share, payer=payer, proof=proof
    )


def _payer_of(context: grpc.ServicerContext, host: str, key: str) -> Payer:
    """Return the account to charge: token, certificate, or else address, even with a peer id."""
    token = PASS_KEY.get()
    if token.startswith("token:"):
        return Payer(token, known=True)
    if token.startswith(USER):
        return Payer(token)
    if key:
        return Payer(f"key:{key}", known=True)
    return Payer.at(getattr(context, "remote_host", "") or host)


def host_of(context: grpc.ServicerContext) -> str:
    """Return the address that a call comes from, without the port."""
    return _place_of(context)[0]


def network_of(host: str) -> str:
    """Return the key under which an address is counted: itself, or its /64 for IPv6."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host or _UNKNOWN
    if isinstance(address, ipaddress.IPv4Address):
        return str(address)
    return str(address.ipv4_mapped or ipaddress.IPv6Address(int(address) >> 64 << 64))


def _place_of(context: grpc.ServicerContext) -> tuple[str, str]:
    peer = unquote(context.peer())
    if peer.startswith("unix:"):
        return place_of(peer.rpartition("/")[2])
    address, _, port = peer.partition(":")[2].rpartition(":")
    return address.strip("[]").partition("%")[0], port


def _proven_key(context: grpc.ServicerContext) -> str:
    """Return the fingerprint of the certificate that gRPC has verified, if there is one."""
    certificates = context.auth_context().get("x509_pem_cert")
    if not certificates:
        return ""
    return key_fingerprint(x509.load_pem_x509_certificate(bytes(certificates[0])))


def _shown_proof(context: grpc.ServicerContext) -> bytes:
    """Return the validator proof in the call's metadata, unchecked."""
    for name, value in context.invocation_metadata() or ():
        if name == PROOF_METADATA:
            return value if isinstance(value, bytes) and len(value) <= TLS_PROOF_MAX else b""
    return b""


class ProvenValidators:
    """Recognises validators: by a listed TLS key, or by a TLS key signed with a listed key.

    Each caller's proof is verified once; `CHECKED_MAX` results are cached.
    """

    def __init__(self, fingerprints: Container[str], keys: Container[bytes]) -> None:
        """Trust the TLS keys in ``fingerprints``, and those signed with one of ``keys``."""
        self._fingerprints = fingerprints
        self._keys = keys
        self._checked: OrderedDict[tuple[str, bytes], bool] = OrderedDict()
        self._lock = threading.Lock()

    def has(self, caller: CallerIdentity) -> bool:
        """Return True for a proven validator."""
        if not caller.key:
            return False
        if caller.key in self._fingerprints:
            return True
        if not caller.proof or who_vouches(caller.proof) not in self._keys:
            return False
        shown = caller.key, caller.proof
        with self._lock:
            if shown not in self._checked:
                subject = bytes.fromhex(caller.key)
                self._checked[shown] = vouches(caller.proof, TAG_TLS, subject, self._keys)
                while len(self._checked) > CHECKED_MAX:
                    self._checked.popitem(last=False)
            return self._checked[shown]
