"""A table can be copied while its keys are deleted, and no other lookup gets a deleted value."""

from collections.abc import Mapping

import pytest

from luxrelay.client.table_loops import ListedValues, call_site


class Shrinking(Mapping):
    """It loses all its keys at the first lookup."""

    def __init__(self):
        self.live, self.listed = {"a": 1, "b": 2}, ListedValues()

    def keys(self):
        return self.listed.keys(self.live, call_site())

    def __iter__(self):
        return self.listed.keys(self.live)

    def __len__(self):
        return len(self.live)

    def __getitem__(self, key):
        self.live.clear()
        if (value := self.listed.get(key, call_site())) is None:
            raise KeyError(key)
        return value


def test_a_copy_has_the_values_of_its_beginning():
    assert dict(Shrinking()) == {**Shrinking()} == {"a": 1, "b": 2}


def test_a_loop_skips_the_keys_that_are_gone_by_their_turn():
    table = Shrinking()
    assert {key: table[key] for key in table} == {"a": 1}


def test_a_later_lookup_of_a_listed_key_finds_it_gone():
    table = Shrinking()
    first, _ = table.keys()
    with pytest.raises(KeyError):
        table[first]
