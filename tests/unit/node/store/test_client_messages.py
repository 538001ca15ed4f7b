"""Of a client's messages for one slot the first stays, whatever their content ids."""

import time
from concurrent.futures import ThreadPoolExecutor
from operator import attrgetter

import pytest

from luxrelay.bus import MsgHeader, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.node.store import IncomingMessage, PutOutcome, RelayStore, RelayStoreConfig
from luxrelay.node.store.messages import ClientMessage
from luxrelay.testing import signing_key

PARENT = topic_namespace("/chat/1/room")
NOW_MS = time.time_ns() // 1_000_000
STORED, DUPLICATE, LOST = PutOutcome.STORED, PutOutcome.DUPLICATE, PutOutcome.LOST_SLOT


@pytest.fixture
def store(tmp_path):
    with RelayStore.open(tmp_path / "store", RelayStoreConfig.small(), now_ms=NOW_MS) as opened:
        yield opened


def rivals(count):
    """Return headers of one sender for one slot; between relays each would displace the last."""
    signed = [LaneSigner(signing_key(1), PARENT).sign(b"%d" % n, NOW_MS) for n in range(count)]
    headers = [MsgHeader.decode(each.header) for each in signed]
    return sorted(headers, key=attrgetter("content_id"), reverse=True)


def put(store, *headers, kind=ClientMessage):
    messages = [kind(header=x, blob=None, parent=PARENT, received_at=NOW_MS) for x in headers]
    return store.put_many(messages, NOW_MS)


def test_of_many_at_once_one_is_first(store):
    headers = rivals(8)
    with ThreadPoolExecutor(len(headers)) as pool:
        outcomes = [each for (each,) in pool.map(lambda header: put(store, header), headers)]

    assert sorted(outcomes) == [STORED] + [LOST] * 7
    first = headers[outcomes.index(STORED)]
    assert store.slot_holders(first.namespace_id, 1) == {first.sender_pub_key: first.content_id}


def test_the_first_of_a_batch_stays_and_a_repetition_passes(store):
    one, other = rivals(2)

    assert put(store, one, other, one) == [STORED, LOST, DUPLICATE]
    assert put(store, other, one) == [LOST, DUPLICATE]
    assert store.stats().equivocations == 0
    assert put(store, other, kind=IncomingMessage) == [STORED]
