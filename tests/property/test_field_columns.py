"""The cells of a pack say the same whether they are parsed together or one by one."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from luxrelay.bus.records import fields, pack
from luxrelay.bus.records.fields import decode_fields, encode_fields
from luxrelay.bus.records.pack import encode_attributes, new_pack
from luxrelay.client.core import message
from luxrelay.client.core.message import MessageSource

TEXTS = st.sampled_from(["a", "b", "é", "two words"])
VALID = st.builds(
    encode_fields,
    st.dictionaries(st.sampled_from("abc"), TEXTS | st.just("")),
    st.none() | TEXTS,
    st.none() | TEXTS,
) | st.builds(encode_fields, key=TEXTS, deleted=st.just(True))
PARTS = [b"", b"a", b"b", b"R", b"D", b"Rid", b"\xc3", b"a=b", b"luxrelay.key", b"R" + b"i" * 256]
ANY = st.lists(st.sampled_from([*PARTS, b"k" * 1025]), max_size=6).map(b"\0".join)
ODD = [
    b"R\0\0a\0x\0a\0y",
    b"R\0\0\0x",
    b"R\0\0a",
    b"R\0\0a=b\0x",
    b"R\0\0luxrelay.key\0x",
    b"D\0",
    b"S\0key",
    b"\0key",
    b"R\0\xc3",
    b"R\0" + b"k" * 1025,
    ("R" + "é" * 128 + "\0").encode(),
    b"R\0" + b"".join(b"\0n%d\0" % each for each in range(65)),
    encode_attributes({"old": "format"}),
]


def read(cells):
    source = MessageSource(None, new_pack(([b""] * len(cells), cells)), "", "")
    return [(x.attributes, x.id, x.key, x.deleted) for x in source.messages()]


def expected(cells):
    return [tuple(decode_fields(each)) for each in cells]


@settings(max_examples=200)
@given(st.lists(VALID, min_size=1, max_size=6), st.lists(ANY, max_size=1))
def test_any_cells_give_what_each_gives_alone(valid, others):
    cells = 10 * valid + others
    assert read(cells) == expected(cells)


@pytest.mark.parametrize("odd", ODD, ids=range(len(ODD)))
def test_an_odd_cell_changes_no_other(odd):
    usual = [encode_fields({"a": "1", "b": "2"}, "id", "key")] * 10
    assert read([*usual, odd, *usual]) == expected([*usual, odd, *usual])


def test_a_pack_parses_its_head_once_and_only_a_few_cells_alone(monkeypatch):
    layouts = [{"type": "order", "trace": "1"}, {"trace": "2"}, None]
    cells = [encode_fields(each, key="key") for each in layouts] * 300
    calls = []
    pack._recent_head.cache_clear()
    for module, name in (
        (message, "decode_fields"),
        (message, "id_and_key"),
        (pack, "read_envelope"),
    ):
        inner = getattr(module, name)
        monkeypatch.setattr(module, name, lambda x, f=inner: calls.append(f) or f(x))
    assert read(cells) == read(cells) == expected(cells)
    assert calls.count(fields.decode_fields) + calls.count(fields.id_and_key) < 30
    assert sum(each.__name__ == "read_envelope" for each in calls) == 1
