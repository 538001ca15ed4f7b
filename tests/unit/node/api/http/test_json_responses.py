"""JSON responses of the gateway are encoded in slices, with the result of one call."""

import json

import pytest

from luxrelay.node.api.http import exchange


@pytest.mark.parametrize("count", [0, 16, 17, 32, 1_000])
def test_a_page_is_the_same_json_and_no_call_encodes_much_of_it(count, monkeypatch):
    page = {'é"': None, "messages": [{"n": [n], "t": "]ü["} for n in range(count)], 7: True}
    real, sizes = exchange._encode, []

    def encode(value):
        sizes.append(len(text := real(value)))
        return text

    monkeypatch.setattr(exchange, "_encode", encode)
    whole = json.dumps(page, ensure_ascii=False, separators=(",", ":"))
    assert exchange.as_json(page).body == whole.encode() + b"\n"
    assert max(sizes) < 500
