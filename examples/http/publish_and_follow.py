"""Sign and post a message with the low-level client, then follow the topic with `Client`."""

import os
import sys
import time

from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import Client, LaneSigner, RelayClient

topic, gateway, token = sys.argv[1], os.environ["GATEWAY"], os.environ["TOKEN"]
with RelayClient(gateway, token=token) as relay:
    signer = LaneSigner(SigningKey.generate(), topic_namespace(topic))
    signer.next_seq = relay.head(signer.namespace_id).latest_seq + 1
    (receipt,) = relay.publish([signer.sign(b"hello from Python", time.time_ns() // 1_000_000)])
    print("stored" if receipt.stored else receipt.reason)
with Client(gateway, token) as client:
    for message in client.subscribe(topic):
        print(message.header.seq, message.text)
        if message.header.namespace_id == signer.namespace_id:
            break
