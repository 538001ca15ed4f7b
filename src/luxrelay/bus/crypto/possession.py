"""Proof of possession of a key, with which a backend binds the key to one of its users.

The proof is ``senderPubKey.signature`` in hex. The signature is over SHA3-256 of a tag and a
statement, which names the site and the user, so that the proof is of no use to anybody else.
"""

from hashlib import sha3_256
from typing import Final

from luxrelay.bus.fees.fee import verify_digest
from luxrelay.bus.keys import SigningKey
from luxrelay.bus.policies.authorization import key_address

_TAG: Final = b"lux.key-possession.v1\0"


def _digest(statement: str) -> bytes:
    # Hashed first: a header's signature is over 106 bytes or more, and this input has 54.
    return sha3_256(_TAG + sha3_256(statement.encode(errors="replace")).digest()).digest()


def prove_key(key: SigningKey, statement: str) -> str:
    """Return a proof that the key's holder makes a statement, such as ``ann at example.org``."""
    return f"{key.public_field.hex()}.{key.sign(_digest(statement)).hex()}"


def proven_sender(proof: str, statement: str) -> str | None:
    """Return the address of the key that has proved a statement, in hex; None for a wrong proof."""
    try:
        field, signature = map(bytes.fromhex, proof.split("."))
    except ValueError:
        return None
    address = key_address(field)
    return (
        address.hex() if address and verify_digest(field, _digest(statement), signature) else None
    )
