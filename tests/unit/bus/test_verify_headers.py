"""A batch of headers gets the verdicts that each would get alone."""

from dataclasses import replace

import pytest

from luxrelay.bus import SignatureScheme, SigningKey, verify_header, verify_headers
from luxrelay.bus.crypto.bound import sign_header_bound
from luxrelay.bus.keys import ALGORITHMS
from luxrelay.errors import BusArgumentError
from luxrelay.testing import message_line

HEADER = next(message_line(1)).header
KEYS = [
    SigningKey.from_seed(scheme, bytes(range(1, 1 + ALGORITHMS[scheme].seed_bytes)))
    for scheme in SignatureScheme
]


def test_each_header_of_mixed_schemes_gets_its_own_verdict():
    signed = [key.sign_header(HEADER) for key in KEYS * 2]
    headers = [each for header in signed for each in (header, replace(header, seq=9))]

    assert verify_headers(iter(headers)) == [True, False] * len(signed)
    assert verify_headers([]) == []


@pytest.mark.parametrize("key", KEYS, ids=lambda key: key.scheme.name)
def test_a_malformed_key_or_signature_is_invalid(key):
    good = key.sign_header(HEADER)
    field, signature = good.sender_pub_key, good.signature
    bad = [
        *(replace(good, sender_pub_key=each) for each in (b"", field[:-1], field + b"\0")),
        replace(good, sender_pub_key=b"\x09" + field[1:]),
        *(replace(good, signature=each) for each in (b"", signature[:-1], signature + b"\0")),
    ]

    assert verify_headers([*bad, good]) == [False] * len(bad) + [True]
    assert not any(map(verify_header, bad))


@pytest.mark.parametrize("key", KEYS, ids=lambda key: key.scheme.name)
def test_a_bound_signature_is_valid_in_its_network_only(key):
    headers = [key.sign_header(HEADER), sign_header_bound(key, HEADER, "one")]

    assert verify_headers(headers) == [True, False]
    assert verify_headers(headers, "one") == [False, True]
    assert verify_headers(headers, "two") == [False, False]
    with pytest.raises(BusArgumentError, match="network name"):
        verify_headers(headers, "Not a name")
