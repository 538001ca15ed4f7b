"""OpenSSL, and coincurve where it is installed, sign and judge as Ethereum's library does."""

import hashlib

import pytest
from eth_keys import keys

from luxrelay.bus.crypto.secp256k1 import ORDER, backend, openssl
from luxrelay.errors import KeyFormatError

BOTH = (backend(), openssl())
DIGESTS = [hashlib.sha3_256(bytes([number])).digest() for number in range(16)]


@pytest.mark.parametrize("scalar", [1, 6, 2**200 + 1, ORDER - 1])
def test_keys_and_signatures_are_the_same_bytes(scalar: int) -> None:
    """Also over digests of 0 and above n."""
    (public, sign), (other, sign_other) = (each.key_pair(scalar.to_bytes(32)) for each in BOTH)
    theirs = keys.PrivateKey(scalar.to_bytes(32))

    assert public == other == theirs.public_key.to_compressed_bytes()
    assert {each.coordinates(public) for each in BOTH} == {theirs.public_key.to_bytes()}
    assert [*map(sign, DIGESTS)] == [theirs.sign_msg_hash(x).to_bytes()[:64] for x in DIGESTS]
    for digest in (*DIGESTS, bytes(32), b"\xff" * 32):
        assert sign(digest) == sign_other(digest)
        assert all(each.verifier(public)(digest, sign(digest)) for each in BOTH)


def test_both_refuse_the_same_signatures() -> None:
    """The high s, which OpenSSL itself accepts; numbers out of range; other lengths."""
    public, sign = BOTH[0].key_pair(DIGESTS[1])
    digest, good = DIGESTS[0], sign(DIGESTS[0])
    r, s = good[:32], good[32:]
    high = (ORDER - int.from_bytes(s)).to_bytes(32)
    wrong = (
        r + high,
        s + r,
        r + bytes(32),
        bytes(32) + s,
        ORDER.to_bytes(32) + s,
        r + b"\0" + s,
        r,
    )

    for verify in (each.verifier(public) for each in BOTH):
        assert not any(verify(digest, signature) for signature in wrong)
        assert not any(verify(other, good) for other in (DIGESTS[2], digest[:31], digest + b"\0"))


def test_both_refuse_the_same_keys() -> None:
    """No point, an X beyond the field whose remainder is one, the uncompressed form."""
    prime = 2**256 - 2**32 - 977
    uncompressed = b"\x04" + BOTH[0].coordinates(b"\x02" + (1).to_bytes(32))
    for public in (b"", b"\x02" + bytes(32), b"\x02" + (prime + 1).to_bytes(32), uncompressed):
        for each in BOTH:
            for parse in (each.verifier, each.coordinates):
                with pytest.raises(KeyFormatError):
                    parse(public)
