"""A subscriber's queue is limited by records."""

from packed import signed_pack

from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.client import LaneSigner, SubscriberConfig
from luxrelay.client.core.subscriptions.event_queue import SubscriberQueue
from luxrelay.client.values import Message


def test_each_record_of_a_pack_takes_a_place():
    signer = LaneSigner(SigningKey.generate(), topic_namespace("/t"))
    queue = SubscriberQueue(SubscriberConfig(queue_max=500), lambda: None)
    states = []
    for _ in range(2):
        each = signed_pack(signer, *[b""] * 300)
        header = MsgHeader.decode(each.header)
        queue.put(
            Message(header=header, blob=each.blob, parent=each.parent, received_at=0, expires_at=0)
        )
        states.append(queue.is_full)
    queue.drop_first()

    assert [*states, queue.is_full] == [False, True, False]
