"""`Client.subscribe(ordered=True)`: the validators' view, with a position file."""

import pytest

from luxrelay import Client, connect
from luxrelay.bus import Code, sender_address
from luxrelay.client import Refused, SubscriberConfig
from luxrelay.sync.messages import WireMessage

from .conftest import PARENT
from .test_ordered_view import Writer, bring

pytestmark = pytest.mark.slow


def test_it_does_not_wait_for_a_payload_that_the_relay_lacks(stand):
    writer = Writer()
    stand.ingest.history(PARENT, [WireMessage(writer.message(1).header, b"")])
    bring(stand, writer.message(2))
    with Client(connect(f"http://{stand.address}")) as client:
        subscriber = client.subscribe(PARENT, ordered=True)
        found = [subscriber.receive(30) for _ in range(2)]
    assert [(x.header.blob_len, x.payload) for x in found] == [(1, b""), (1, b"2")]


def test_it_stops_at_an_invalid_message_also_after_a_restart(stand, tmp_path):
    writer, events = Writer(), []
    bring(stand, writer.message(1), writer.message(2, ms=-5), writer.message(3, ms=1))
    options = {
        "ordered": True,
        "senders": [sender_address(writer.key.public_field)],
        "position": tmp_path / "position",
        "on_event": events.append,
        "config": SubscriberConfig(refill_s=0.05),
    }
    with Client(connect(f"http://{stand.address}")) as client:
        for expected in [1], []:
            seqs = []
            events.clear()
            with client.subscribe(PARENT, **options) as subscriber:
                for _ in range(300):
                    seqs += [x.header.seq for x in [subscriber.receive(0.2)] if x]
                    if refused := [x for x in events if isinstance(x, Refused)]:
                        break
                assert subscriber.receive(0.3) is None
            assert seqs == expected
            assert [(x.seq, x.code) for x in refused] == [(2, Code.TIMESTAMP_INVALID)]
