"""The guide on typed events works as it is printed."""

import re
from pathlib import Path

import pytest
from bare_relay import bare_relay

from luxrelay.archive import ingest
from luxrelay.archive.query.names import add_names

pytestmark = [pytest.mark.slow, pytest.mark.spark, pytest.mark.long]
PAGE = (Path(__file__).parents[3] / "docs/how-to/typed-events.md").read_text()
TOPIC = "/shop/1/orders"


def test_each_event_is_typed_or_kept_apart(spark, tmp_path):
    first, new_field, second_table = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    names = {"spark": spark.spark}

    def run(code):
        code = code.replace("127.0.0.1:9641", relay.address).replace("/data/", f"{tmp_path}/")
        exec(code, names)  # noqa: S102  the page's own program

    def table(name, *columns):
        rows = spark.spark.read.format("delta").load(str(tmp_path / name)).select(*columns)
        return sorted(map(tuple, rows.collect()))

    with bare_relay(tmp_path / "relay") as relay:
        relay.publish([TOPIC], 1, payload=b'{"order": "a", "cents": 100}')
        run(first)
        relay.publish([TOPIC], 2, payload=b'{"order": "b", "cents": 200, "coupon": "x"}')
        relay.publish([TOPIC], 3, payload=(changed := b'{"order": "c", "cents": 12.5}'))
        broken = [b"no JSON", b'{"order": "d"}', b'{"order": "e", "cents": "one"}']
        broken += [b'{"order": "f", "cents": 12.555}', b'{"order": "g", "cents": 1}{"order": "h"}']
        for seq, payload in enumerate(broken, 4):
            relay.publish([TOPIC], seq, payload=payload)
        ingest(spark, relays=[relay.address], out=tmp_path / "archive", derived=False)
        run(new_field)
    add_names(tmp_path / "archive", topics=[TOPIC])
    run(second_table)

    assert table("orders", "order", "cents", "coupon") == [("a", 100, None), ("b", 200, "x")]
    assert {bytes(x) for (x,) in table("orders-unparsed", "payload")} == {changed, *broken}
    assert table("orders-2", "order", "cents") == [("a", 100), ("b", 200), ("c", 12.5)]
    assert {bytes(x) for (x,) in table("orders-2-unparsed", "payload")} == {*broken}
