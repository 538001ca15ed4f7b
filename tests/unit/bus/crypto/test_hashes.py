"""Hash functions give the same values whatever is installed."""

import mmh3
from hypothesis import given
from hypothesis import strategies as st

from luxrelay.bus.crypto.hashes import murmur3, murmur3_in_python


@given(st.text(max_size=80))
def test_murmur3_in_python_equals_the_library(text: str) -> None:
    """For every length of the last block; and the library is used where it is."""
    assert murmur3_in_python(text) == mmh3.hash(text)
    assert murmur3 is mmh3.hash
