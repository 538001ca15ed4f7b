"""What a copy merely claims of its original does not change the order for a stored message."""

import pytest
from tests.unit.node.core.seals.world import MIDNIGHT_MS, SHARED, sent

from luxrelay.bus import topic_namespace
from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.bus.records.pack import record_id
from luxrelay.bus.records.retry import originals_of
from luxrelay.node.erasure.preview import _Search
from luxrelay.node.store.erasure.search import ErasedMessage

TOPIC = topic_namespace(SHARED)
JOB = sent(1, 1, MIDNIGHT_MS)


def orders_for(target, *steps):
    search = _Search(OrderScope.MESSAGE, [target], MIDNIGHT_MS + 1000)
    for step in steps:
        step(search)
    return search.finished().orders


def claim_of(*content_ids):
    """Return the step for a retry that gives its originals a wrong slot and time."""
    texts = tuple(f"{x.hex()}:{'1' * 64}:{'2' * 40}:{'3' * 40}:7" for x in content_ids)
    retry = sent(2, 1, MIDNIGHT_MS, wrap(b"x", MessageEnvelope(retry=True, originals=texts)))
    found = ErasedMessage(retry.header, TOPIC, originals_of(retry.blob)[-1], TOPIC)
    return lambda search: search.take(found, retry.blob, 0)


@pytest.mark.parametrize("direction", [1, -1])
@pytest.mark.parametrize("as_record", [False, True])
def test_a_stored_header_dates_and_places_its_order(direction, as_record):
    header, target = JOB.header, JOB.header.content_id
    found = ErasedMessage(header, TOPIC, header, TOPIC)
    claim = claim_of(*[record_id(target, 0)] * as_record, target)
    steps = lambda search: search.take(found, JOB.blob, 0), claim

    assert orders_for(target, *steps[::direction]) == [
        Order(OrderScope.MESSAGE, target, header.timestamp, slot=header.message_id)
    ]


@pytest.mark.parametrize("direction", [1, -1])
def test_a_claim_does_not_date_the_record_of_a_stored_pack(direction):
    target = record_id(JOB.header.content_id, 0)
    found = ErasedMessage(JOB.header, TOPIC, JOB.header, TOPIC, rest=b"rest")
    steps = lambda search: search.take_records(found, {0: (b"x", b"")}), claim_of(target)

    assert orders_for(target, *steps[::direction]) == orders_for(target, steps[0])
