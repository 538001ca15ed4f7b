"""libsodium and luxrelay-speedups give the same verdict on every Ed25519 input.

The signatures are built from known scalars, so each has an expected verdict that neither backend
supplied. These tests therefore also fail when an upgrade of libsodium changes its rules.
"""

import hashlib
import itertools
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from hypothesis import given
from hypothesis import strategies as st
from nacl import bindings

from luxrelay.bus.crypto import ed25519

P = 2**255 - 19
L = 2**252 + 27742317777372353535851937790883648493
SIGN_BIT = 1 << 255


def encoded(number):
    return number.to_bytes(32, "little")


def number_of(data):
    return int.from_bytes(data, "little")


ORDER_8 = bytes.fromhex("26e8958fc2b227b045c3f489f2ef98f0d5dfac05d3c63339b13802886d53fc05")
TORSION = list(
    itertools.accumulate([ORDER_8] * 7, bindings.crypto_core_ed25519_add, initial=encoded(1))
)
"""The eight points of small order, as multiples of one of them."""


def point(scalar, torsion):
    """Return scalar * B + torsion * ORDER_8."""
    if scalar == 0:
        return TORSION[torsion]
    multiple = bindings.crypto_scalarmult_ed25519_base_noclamp(encoded(scalar))
    return bindings.crypto_core_ed25519_add(multiple, TORSION[torsion])


def encodings(canonical):
    """Return every encoding that a lenient decoder reads as the same point."""
    sign, y = divmod(number_of(canonical), SIGN_BIT)
    signs = (0, 1) if y in {1, P - 1} else (sign,)  # x is 0
    return [
        encoded(each + bit * SIGN_BIT) for each in (y, y + P) if each < SIGN_BIT for bit in signs
    ]


def sign(secret, public, nonce, r, message):
    """Return a key, message and signature, and the hash h of the equation."""
    h = number_of(hashlib.sha512(r + public + message).digest()) % L
    return (public, message, r + encoded((nonce + h * secret) % L)), h


def case(secret, key_torsion, nonce, r_torsion, message):
    """Return a signature with these small-order components, and whether it is valid."""
    signed, h = sign(secret, point(secret, key_torsion), nonce, point(nonce, r_torsion), message)
    return signed, secret != 0 and nonce != 0 and (r_torsion + h * key_torsion) % 8 == 0


def honest(rng):
    return case(rng.randrange(1, L), 0, rng.randrange(1, L), 0, rng.randbytes(32))[0]


@pytest.fixture(scope="module")
def speedups():
    return pytest.importorskip("luxrelay_speedups", exc_type=ModuleNotFoundError)


@pytest.fixture(scope="module", params=["libsodium", "speedups"])
def verify(request):
    if request.param == "libsodium":
        return ed25519.libsodium
    return request.getfixturevalue("speedups").verify_batch


def check(verify, cases):
    """Assert the verdicts singly and in a batch: a key takes another path once it recurs."""
    batch, expected = map(list, zip(*cases, strict=True))
    assert [verify([signed])[0] for signed in batch] == expected
    assert verify(batch * 3) == expected * 3


def test_wycheproof(verify, wycheproof):
    cases = [
        (
            tuple(map(bytes.fromhex, (group["publicKey"]["pk"], test["msg"], test["sig"]))),
            test["result"] == "valid",
        )
        for group in wycheproof("ed25519")
        for test in group["tests"]
    ]

    assert {valid for _, valid in cases} == {True, False}
    check(verify, cases)


def test_mixed_order_points_are_valid_only_when_the_equation_holds_without_the_cofactor(verify):
    rng = random.Random(1)
    pairs = list(itertools.product(range(8), repeat=2)) * 4
    cases = [
        case(rng.randrange(1, L), key, rng.randrange(1, L), r, rng.randbytes(32))
        for key, r in pairs
    ]

    accepted = {key for (key, _), (_, valid) in zip(pairs, cases, strict=True) if valid}
    assert accepted == set(range(8))
    check(verify, cases)


def satisfying(secret, public, key_torsion, nonce, r, r_torsion):  # noqa: PLR0917
    """Return a signature whose equation holds, found by trying messages."""
    for message in map(encoded, range(1000)):
        signed, h = sign(secret, public, nonce, r, message)
        if (r_torsion + h * key_torsion) % 8 == 0:
            return signed
    raise AssertionError("one message in eight should do")


SMALL_ORDER = [(torsion, each) for torsion in range(8) for each in encodings(TORSION[torsion])]


def test_a_small_order_key_is_invalid_in_every_encoding(verify):
    """Anyone can satisfy the equation of such a key."""
    forged = [satisfying(0, key, torsion, 5, point(5, 0), 0) for torsion, key in SMALL_ORDER]

    assert len(set(forged)) == 14
    check(verify, [(signed, False) for signed in forged])


def test_a_small_order_r_is_invalid_in_every_encoding(verify):
    key = point(7, 1)
    forged = [satisfying(7, key, 1, 0, r, torsion) for torsion, r in SMALL_ORDER]
    control = satisfying(7, key, 1, 5, point(5, 3), 3)

    check(verify, [*((signed, False) for signed in forged), (control, True)])


def test_y_near_zero_or_beyond_the_field_is_invalid(verify):
    """Some are not on the curve, some are of small order, some are not canonical."""
    public, message, signature = honest(random.Random(2))
    ys = [*range(19), *range(P - 1, SIGN_BIT)]
    points = [encoded(y + bit) for y in ys for bit in (0, SIGN_BIT)]

    check(verify, [((each, message, signature), False) for each in points])
    check(verify, [((public, message, each + signature[32:]), False) for each in points])


def test_s_must_be_below_the_group_order(verify):
    public, message, signature = honest(random.Random(3))
    s = number_of(signature[32:])

    check(
        verify,
        [
            ((public, message, signature[:32] + encoded(each)), each == s)
            for each in (*range(s, 2**256, L), s + SIGN_BIT, 0, L - 1, L)
        ],
    )


def test_every_bit_of_key_and_signature_counts(verify):
    public, message, signature = honest(random.Random(4))
    whole = number_of(public + signature)
    flipped = [(whole ^ 1 << bit).to_bytes(96, "little") for bit in range(96 * 8)]

    assert not any(verify([(each[:32], message, each[32:]) for each in flipped]))


def test_a_wrong_length_is_invalid(verify):
    """Also where the bytes of signature and message, joined, are those of a valid one."""
    good = public, message, signature = honest(random.Random(5))
    bad = [
        (b"", message, signature),
        (public[:31], message, signature),
        (public + b"\0", message, signature),
        (public, message, b""),
        (public, message, signature + b"\0"),
        (public, signature[63:] + message, signature[:63]),
        (public, message[1:], signature + message[:1]),
    ]

    check(verify, [*((signed, False) for signed in bad), (good, True)])
    assert verify([]) == []


SCALARS = st.sampled_from([0, 1, 2**128 - 1, 2**128, L - 1]) | st.integers(0, L - 1)
TORSIONS = st.just(0) | st.integers(0, 7)
CASES = st.builds(case, SCALARS, TORSIONS, SCALARS, TORSIONS, st.binary(max_size=300))


@given(st.lists(CASES, min_size=1, max_size=8), st.randoms(use_true_random=False))
def test_a_verdict_does_not_depend_on_the_rest_of_the_batch(verify, cases, rng):
    check(verify, random.Random(rng.getrandbits(32)).choices(cases, k=rng.randint(1, 30)))


POINTS = st.sampled_from([each for _, each in SMALL_ORDER]) | st.binary(min_size=32, max_size=32)


@given(CASES, st.sets(st.sampled_from("ars")), POINTS, POINTS, POINTS)
def test_both_agree_when_parts_are_replaced(speedups, made, replaced, a, r, s):  # noqa: PLR0917
    (public, message, signature), _ = made
    a = a if "a" in replaced else public
    r = r if "r" in replaced else signature[:32]
    s = s if "s" in replaced else signature[32:]

    signed = a, message, r + s
    check(speedups.verify_batch, [(signed, *ed25519.libsodium([signed]))])


def test_the_key_cache_is_bounded(speedups):
    good = honest(random.Random(6))
    keys = itertools.accumulate(
        [point(1, 0)] * (speedups.KEYS_MAX + 64), bindings.crypto_core_ed25519_add
    )
    sizes = []
    for key in keys:
        speedups.verify_batch([(key, b"", b"")])
        sizes.append(speedups.cached_keys())

    assert max(sizes) == speedups.KEYS_MAX
    check(speedups.verify_batch, [(good, True)])


def test_threads_that_share_keys_get_the_same_verdicts(speedups):
    rng = random.Random(7)
    cases = [case(1 + row % 20, row % 2, rng.randrange(1, L), 0, b"m") for row in range(200)]
    batch, expected = map(list, zip(*cases, strict=True))

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(speedups.verify_batch, [batch] * 8)) == [expected] * 8


def test_another_thread_runs_during_a_batch(speedups):
    batch = [honest(random.Random(8))] * 64
    go, ran = threading.Event(), threading.Event()
    other = threading.Thread(target=lambda: go.wait(60) and ran.set())
    interval, deadline = sys.getswitchinterval(), time.monotonic() + 30
    sys.setswitchinterval(1000)  # now only a thread that releases the GIL lets another run
    try:
        other.start()
        go.set()
        while not ran.is_set() and time.monotonic() < deadline:
            speedups.verify_batch(batch)
        assert ran.is_set()
    finally:
        sys.setswitchinterval(interval)
        other.join()


@pytest.mark.parametrize("kind", [bytearray, memoryview])
def test_other_buffers_get_the_verdict_of_libsodium(kind):
    public, message, signature = honest(random.Random(9))
    batch = [
        (kind(public), message, signature),
        (public, kind(message), signature),
        (public, message, kind(signature)),
    ]

    assert ed25519.verify_batch(batch) == ed25519.libsodium(batch)
    assert ed25519.verify_batch(batch)[1]


def test_the_probe_of_doctor_fails_only_by_its_small_order_component(monkeypatch):
    asked = []
    monkeypatch.setattr(ed25519, "_libsodium", lambda *signed: asked.append(signed))

    ed25519.is_cofactored()

    assert asked == [case(7, 0, 5, 1, b"")[0]]
