"""Publish each argument as an order: ``python publisher.py apples pears``."""

import sys

from luxrelay import Client

with Client(key="publisher.pem") as client:  # the relay of `luxrelay dev`; or Client(urls, token)
    for item in sys.argv[1:]:
        client.publish("/shop/1/orders", item)  # returns when the relay has it on disk
        print("stored", item)
