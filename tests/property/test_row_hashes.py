"""hashlib and luxrelay-speedups give the same digests for the rows of any table."""

import sys
from hashlib import sha256
from types import ModuleType

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from luxrelay.bus.crypto import row_hashes
from luxrelay.bus.crypto.ed25519 import SWITCH


@pytest.fixture(scope="module", params=["hashlib", "speedups"])
def hash_rows(request):
    if request.param == "hashlib":
        return row_hashes.with_hashlib
    module = pytest.importorskip("luxrelay_speedups")
    return getattr(module, "sha256_rows", None) or pytest.skip("the module is an older one")


@given(st.lists(st.tuples(st.binary(min_size=3, max_size=3), st.binary(), st.binary())))
@example([(b"abc", bytes(70_000), b"")] * 3)
def test_each_digest_is_that_of_a_rows_values_in_order(hash_rows, rows):
    even, first, second = ([row[at] for row in rows] for at in range(3))
    expected = b"".join(sha256(b"".join(row)).digest() for row in rows)
    assert hash_rows([(b"".join(even), 3), first, second]) == expected


def test_the_last_value_of_an_even_column_may_be_shorter(hash_rows):
    assert hash_rows([(b"abcde", 3)]) == sha256(b"abc").digest() + sha256(b"de").digest()


@pytest.mark.parametrize("other", [[b"a"], [b"a"] * 3, (b"abc", 1)])
def test_columns_of_different_lengths_are_refused(hash_rows, other):
    with pytest.raises(ValueError, match=r"differ in length|argument 2"):
        hash_rows([[b"a", b"b"], other])


@pytest.mark.parametrize(
    ("functions", "switch", "expected"),
    [
        ({"sha256_rows": len}, "1", len),
        ({"sha256_rows": len}, "0", row_hashes.with_hashlib),
        ({}, "1", row_hashes.with_hashlib),
        (None, "1", row_hashes.with_hashlib),
    ],
    ids=["installed", "switched off", "older", "absent"],
)
def test_the_module_is_used_if_it_has_the_function(monkeypatch, functions, switch, expected):
    module = ModuleType("luxrelay_speedups")
    vars(module).update(functions or {})
    monkeypatch.setitem(sys.modules, module.__name__, None if functions is None else module)
    monkeypatch.setenv(SWITCH, switch)
    assert row_hashes.backend.__wrapped__() is expected
