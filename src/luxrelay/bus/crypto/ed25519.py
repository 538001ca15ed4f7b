"""Verifies Ed25519 signatures, with ``luxrelay-speedups`` if it is installed and libsodium if not.

Every Ed25519 verification of the package goes through `verify_batch`. The two backends give the
same verdict on every input; otherwise relays would disagree on which messages exist.
"""

import os
from collections.abc import Callable, Sequence
from functools import cache
from typing import Final

from nacl import bindings
from nacl.exceptions import CryptoError

type Signed = tuple[bytes, bytes, bytes]
"""Public key, message and signature."""
type VerifyBatch = Callable[[Sequence[Signed]], list[bool]]

SWITCH: Final = "LUXRELAY_SPEEDUPS"
"""The environment variable that selects libsodium when it is 0."""


def verify_batch(batch: Sequence[Signed]) -> list[bool]:
    """Return whether each signature is valid: canonical S, A and R, and no small order."""
    try:
        return backend()(batch)
    except TypeError:  # the speedups take only `bytes`, which cannot change while the GIL is free
        return libsodium(batch)


@cache
def backend() -> VerifyBatch:
    """Return the backend of this process."""
    try:
        return libsodium if switched_off() else speedups()
    except ImportError:
        return libsodium


def switched_off() -> bool:
    """Return whether the environment rules out the speedups."""
    return os.environ.get(SWITCH) == "0"


def speedups() -> VerifyBatch:
    """Return the backend of ``luxrelay-speedups``.

    Raises:
        ImportError: it is not installed, or does not load.
    """
    from luxrelay_speedups import verify_batch  # noqa: PLC0415  # optional

    verify: VerifyBatch = verify_batch
    return verify


def libsodium(batch: Sequence[Signed]) -> list[bool]:
    """Verify one signature after another; the GIL is released during each."""
    return [_libsodium(*signed) for signed in batch]


def is_cofactored() -> bool:
    """Return whether the installed libsodium ignores a small-order component of R.

    Version 1.0.20, in the wheels of PyNaCl 1.6.2, does not, but other builds of libsodium do.
    """
    public = "b862409fb5c4c4123df2abf7462b88f041ad36dd6864ce872fd5472be363c5b1"  # 7B
    r = "131604d01865fbedf9f662d25311c68a197cf286f2683724873a147fed6ada35"  # 5B + order 8
    s = "4bed99c6b24d958df61dc8761f8b228d27d5d99ba502ca6fa7cbc7acc035150e"  # 5 + 7h
    return _libsodium(bytes.fromhex(public), b"", bytes.fromhex(r + s))


def _libsodium(public: bytes, message: bytes, signature: bytes) -> bool:
    # The binding reads 32 bytes of any key, and takes signature and message joined.
    if len(public) != bindings.crypto_sign_PUBLICKEYBYTES:
        return False
    if len(signature) != bindings.crypto_sign_BYTES:
        return False
    try:
        bindings.crypto_sign_open(signature + message, public)
    except CryptoError, ValueError, TypeError:
        return False
    return True
