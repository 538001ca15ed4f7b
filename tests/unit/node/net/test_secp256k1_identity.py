"""libp2p accepts a peer whose identity is a secp256k1 key, without coincurve."""

import hashlib

import pytest
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature
from eth_keys import keys
from libp2p.crypto.serialization import deserialize_public_key
from libp2p.peer.id import ID

SECRET = keys.PrivateKey(b"\x07" * 32)
SERIALISED = b"\x08\x02\x12\x21" + SECRET.public_key.to_compressed_bytes()


def test_its_id_and_its_signatures_are_those_of_the_specification():
    key = deserialize_public_key(SERIALISED)
    signed = SECRET.sign_msg_hash(hashlib.sha256(b"hello").digest())
    good = encode_dss_signature(signed.r, signed.s)

    assert ID.from_pubkey(key).to_bytes() == b"\0\x25" + SERIALISED
    assert key.verify(b"hello", good)
    assert not key.verify(b"other", good)
    for bad in b"", good[:-1], good + b"\0", encode_dss_signature(2**256, signed.s):
        assert not key.verify(b"hello", bad)


def test_bytes_that_are_no_point_are_refused():
    with pytest.raises(ValueError, match="not a point"):
        deserialize_public_key(SERIALISED[:5] + bytes(32))
