"""One honest relay is enough for a reader of a table, whatever the other one says."""

import pytest
from lying_table import LIES, lying_relay
from packed import signed_pack

from luxrelay import Client, connect
from luxrelay.bus import SigningKey, sender_address, topic_namespace
from luxrelay.bus.records.fields import encode_fields
from luxrelay.client import LaneSigner
from luxrelay.errors import ClientRemoteError

from .conftest import now_ms, started

pytestmark = pytest.mark.slow
TOPIC = "/freight/1/shipments"


def test_no_lie_changes_a_value_or_hides_a_key(node):
    node.tables = f'[[namespace]]\ncontent_topic = "{TOPIC}"\nkeep_latest = true\n'
    honest, key = started(node), SigningKey.generate()
    signer = LaneSigner(key, topic_namespace(TOPIC))

    def signed(time_ms, **values):
        rows = [(x or b"", encode_fields(key=k, deleted=x is None)) for k, x in values.items()]
        return signed_pack(signer, *rows, time_ms=time_ms)

    old = signed(now_ms(), changed=b"old", deleted=b"old")
    new = signed(now_ms(), changed=b"new", deleted=None, added=b"new")
    ahead = signed(now_ms() + 600_000, changed=b"too early")
    with honest.client() as raw:
        assert all(each.stored for each in raw.publish([old, new]))
    senders = [sender_address(key.public_field)]

    with lying_relay(honest.url, TOPIC, ["changed", "added"], [old, ahead]) as liar:
        for liar.lie in LIES:
            both = connect([liar.address, honest.url], honest.token, failover_s=0.5)
            with Client(both) as client, client.table(TOPIC, senders=senders) as table:
                client_says = {x: client.get(TOPIC, x, senders=senders) for x in table}
                for found in (table, client_says):
                    texts = {key: each.text for key, each in found.items()}
                    assert texts == {"changed": "new", "added": "new"}, liar.lie
                assert client.get(TOPIC, "deleted", senders=senders) is None, liar.lie

        liar.lie = "forges"
        with Client(liar.address, honest.token) as client, pytest.raises(ClientRemoteError):
            client.table(TOPIC)
