"""Publish three messages and read on from the last run: the program of the README."""

from luxrelay import Publisher, Subscriber, connect

relay = connect()  # the relay of `luxrelay dev`; or connect(url, token)

with Publisher("/shop/1/orders", "sender.pem", relay=relay) as publisher:
    for number in range(3):
        publisher.publish(f"order {number}")  # returns when it is on the relay's disk

with Subscriber("/shop/1/orders", position="orders.position", relay=relay) as subscriber:
    for message in subscriber:  # a second run goes on where this one ends
        print(message.header.seq, message.text)
        if message.text == "order 2":
            break
