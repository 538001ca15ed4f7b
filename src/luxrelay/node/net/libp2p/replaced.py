"""Replaces the two modules of libp2p that import a library without a wheel for Python 3.14.

libp2p imports both at its start, so it would not load without coincurve and miniupnpc. Stand-ins
for those libraries themselves would mislead other packages, which use coincurve if they find it.
"""

import sys
from importlib import import_module
from types import ModuleType
from typing import Final

_KEYS: Final = "Secp256k1PublicKey", "Secp256k1PrivateKey"


class _Secp256k1(ModuleType):
    """Loads the keys on first use, since their base classes are libp2p's."""

    def __getattr__(self, name: str) -> object:
        if name not in _KEYS:
            raise AttributeError(name)
        return getattr(import_module(f"{__package__}.secp256k1"), name)


class _Upnp(ModuleType):
    UpnpManager = None
    """libp2p calls it only for a host with ``enable_upnp``, which ours is not."""


def replace_modules() -> None:
    """Have libp2p find ours, unless it is loaded already; this imports nothing."""
    for module in _Secp256k1("libp2p.crypto.secp256k1"), _Upnp("libp2p.discovery.upnp.upnp"):
        sys.modules.setdefault(module.__name__, module)
